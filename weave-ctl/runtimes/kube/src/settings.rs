//! Environment variables of the DaemonSet's container, with the names and defaults of Weave Net (control.md 5.6).

use std::path::Path;

use anyhow::{Context as _, Result};
use weave_types::address::IpNetwork;

/// Directory at which Weave Net's manifest mounts the data directory.
const WEAVE_NET_DATA_DIR: &str = "/weavedb";
/// Listen addresses for metrics: those of Weave Net's daemon and of its policy controller.
const METRICS: &str = "0.0.0.0:6782,0.0.0.0:6781";

/// Settings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// Name of this node (`HOSTNAME`).
    pub node: String,
    /// Whether network policies are enforced (`EXPECT_NPC`).
    pub policies: bool,
    /// Arguments of `weave expose` (`WEAVE_EXPOSE_IP`).
    pub expose: Vec<String>,
    /// Peers to use instead of the nodes (`KUBE_PEERS`).
    pub(crate) peers: Option<Vec<String>>,
    /// Addresses of the peers that are not nodes (`WEAVE_EXTERNAL_PEERS`).
    pub(crate) external_peers: Vec<IpNetwork>,
    /// Method of the first division of the address range (`IPALLOC_INIT`).
    pub(crate) init: Option<String>,
    /// Whether the traffic of pods is encrypted even if the password was not given (`WEAVE_ENCRYPT`).
    pub encrypts: Option<bool>,
    /// Name of the Secret from which `WEAVE_PASSWORD` comes (`WEAVE_PASSWORD_SECRET`).
    pub password_secret: Option<String>,
    /// Data directory, if `DB_PREFIX` names one other than the default.
    pub data_dir: Option<String>,
    /// Options of `weave launch` that do not depend on the state of the cluster.
    pub flags: Vec<String>,
}

impl Settings {
    /// Reads the environment of this process.
    ///
    /// # Errors
    /// If the name of the node is missing, or an address is invalid.
    pub fn from_env() -> Result<Self> {
        Self::from_lookup(|name| std::env::var(name).ok())
    }

    pub(crate) fn from_lookup(lookup: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let set = |name: &str| lookup(name).filter(|value| !value.trim().is_empty());
        let split_args =
            |name: &str| Some(set(name)?.split_whitespace().map(str::to_owned).collect());
        let switch = |name: &str| set(name).map(|value| !["0", "false"].contains(&value.trim()));
        // Weave Net turns these off only with `0`. A cluster that has `EXPECT_NPC=false` therefore enforces its policies.
        let is_on = |name: &str| lookup(name).is_none_or(|value| value != "0");
        let node = set("HOSTNAME").context("set the variable HOSTNAME to the name of this node")?;
        let policies = is_on("EXPECT_NPC");
        let mut flags: Vec<String> = split_args("EXTRA_ARGS").unwrap_or_default();
        flags.extend(
            ["--foreground", "--kubernetes", "--no-dns", "--docker-api="].map(str::to_owned),
        );
        flags.push(format!("--nickname={node}"));
        flags.push(format!("--no-masq-local={}", is_on("NO_MASQ_LOCAL")));
        flags.extend(switch("WEAVE_IP_ANNOTATION").map(|on| format!("--ip-annotation={on}")));
        for (flag, variable, default) in [
            ("ipalloc-range", "IPALLOC_RANGE", None),
            // Pods of a cluster without IPv6 must not get an IPv6 default route.
            ("ipalloc-range6", "IPALLOC_RANGE6", Some("none")),
            ("conn-limit", "CONN_LIMIT", None),
            ("metrics-addr", "WEAVE_METRICS_ADDR", Some(METRICS)),
            ("status-addr", "WEAVE_STATUS_ADDR", Some("")),
        ] {
            let value = set(variable).or(default.map(str::to_owned));
            flags.extend(value.map(|value| format!("--{flag}={value}")));
        }
        let directory = |prefix: String| Some(Path::new(&prefix).parent()?.display().to_string());
        let network = |word: &str| {
            let parsed = word.parse::<IpNetwork>();
            parsed.with_context(|| {
                format!("WEAVE_EXTERNAL_PEERS takes addresses and subnets, not '{word}'")
            })
        };
        let external_peers = set("WEAVE_EXTERNAL_PEERS").unwrap_or_default();
        Ok(Self {
            external_peers: external_peers
                .split_whitespace()
                .map(network)
                .collect::<Result<_>>()?,
            node,
            policies,
            expose: split_args("WEAVE_EXPOSE_IP").unwrap_or_default(),
            peers: split_args("KUBE_PEERS"),
            init: set("IPALLOC_INIT"),
            encrypts: switch("WEAVE_ENCRYPT"),
            password_secret: set("WEAVE_PASSWORD_SECRET"),
            data_dir: set("DB_PREFIX")
                .and_then(directory)
                .filter(|dir| dir != WEAVE_NET_DATA_DIR),
            flags,
        })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// Returns the settings of the node `n1`.
    pub(crate) fn settings(variables: &[(&str, &str)]) -> Settings {
        let all = [variables, &[("HOSTNAME", "n1")]].concat();
        Settings::from_lookup(|name| Some(all.iter().find(|(key, _)| *key == name)?.1.to_owned()))
            .unwrap()
    }

    #[test]
    fn variables_of_weave_net_become_options() {
        let given = settings(&[
            ("EXTRA_ARGS", "--log-level  debug"),
            ("IPALLOC_RANGE", "10.9.0.0/16"),
            ("CONN_LIMIT", "30"),
            ("NO_MASQ_LOCAL", "0"),
            ("EXPECT_NPC", "0"),
            ("WEAVE_METRICS_ADDR", ":9000"),
            ("WEAVE_EXPOSE_IP", "net:default 10.8.0.1/24"),
            ("DB_PREFIX", "/data/weave-net"),
        ]);
        assert_eq!(
            given.flags.join(" "),
            "--log-level debug --foreground --kubernetes --no-dns --docker-api= --nickname=n1 --no-masq-local=false \
             --ipalloc-range=10.9.0.0/16 --ipalloc-range6=none --conn-limit=30 --metrics-addr=:9000 --status-addr="
        );
        assert_eq!((given.policies, given.expose.len()), (false, 2));
        assert_eq!(given.data_dir.as_deref(), Some("/data"));
        let defaults = settings(&[("DB_PREFIX", "/weavedb/weave-net"), ("KUBE_PEERS", " ")]);
        assert_eq!(
            (defaults.policies, defaults.data_dir, defaults.peers),
            (true, None, None)
        );
        assert!(Settings::from_lookup(|_| None).is_err());
        assert!(settings(&[("EXPECT_NPC", "false")]).policies);
    }
}
