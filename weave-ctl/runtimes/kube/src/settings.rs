//! Environment variables of the DaemonSet's container, with the names and defaults of Weave Net
//! (control.md 5.6).

use std::path::Path;

use anyhow::{Context as _, Result};
use weave_types::address::IpNetwork;

/// Directory at which Weave Net's manifest mounts the data directory.
const WEAVE_NET_DATA_DIR: &str = "/weavedb";
/// Listen addresses for metrics, on the ports of Weave Net's daemon and of its policy controller.
const METRICS: &str = "127.0.0.1:6782,127.0.0.1:6781";

/// Settings of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubeSettings {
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
    /// How the address range is initially divided among the peers (`IPALLOC_INIT`).
    pub(crate) init: Option<String>,
    /// Whether to encrypt pod traffic, whatever the Secret says (`WEAVE_ENCRYPT`).
    pub encrypts: Option<bool>,
    /// Name of the Secret from which `WEAVE_PASSWORD` comes (`WEAVE_PASSWORD_SECRET`).
    pub password_secret: Option<String>,
    /// Data directory, if `DB_PREFIX` names one other than the default.
    pub data_dir: Option<String>,
    /// Options of `weave launch` that do not depend on the state of the cluster.
    pub flags: Vec<String>,
}

impl KubeSettings {
    /// Reads the environment of this process.
    ///
    /// # Errors
    /// If the name of the node is missing, or an address is invalid.
    pub fn from_env() -> Result<Self> {
        Self::from_lookup(|name| std::env::var(name).ok())
    }

    pub(crate) fn from_lookup(lookup: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let variables = Variables(lookup);
        let node = variables
            .text("HOSTNAME")
            .context("set the variable HOSTNAME to the name of this node")?;
        let policies = variables.is_on("EXPECT_NPC");
        let flags = variables.launch_flags(&node);
        let external_peers = variables.text("WEAVE_EXTERNAL_PEERS").unwrap_or_default();

        Ok(Self {
            external_peers: external_peers
                .split_whitespace()
                .map(parse_external_peer)
                .collect::<Result<_>>()?,
            node,
            policies,
            expose: variables.words("WEAVE_EXPOSE_IP").unwrap_or_default(),
            peers: variables.words("KUBE_PEERS"),
            init: variables.text("IPALLOC_INIT"),
            encrypts: variables.switch("WEAVE_ENCRYPT"),
            password_secret: variables.text("WEAVE_PASSWORD_SECRET"),
            data_dir: variables
                .text("DB_PREFIX")
                .and_then(|prefix| Some(Path::new(&prefix).parent()?.display().to_string()))
                .filter(|dir| dir != WEAVE_NET_DATA_DIR),
            flags,
        })
    }
}

/// Environment variables, which a function looks up by name.
struct Variables<F>(F);

impl<F: Fn(&str) -> Option<String>> Variables<F> {
    /// Returns the value of a variable, unless it is unset or blank.
    fn text(&self, name: &str) -> Option<String> {
        (self.0)(name).filter(|value| !value.trim().is_empty())
    }

    fn words(&self, name: &str) -> Option<Vec<String>> {
        Some(
            self.text(name)?
                .split_whitespace()
                .map(str::to_owned)
                .collect(),
        )
    }

    /// Returns a switch that `0` or `false` turns off, or `None` if it is not set.
    fn switch(&self, name: &str) -> Option<bool> {
        self.text(name)
            .map(|value| !["0", "false"].contains(&value.trim()))
    }

    /// Reads a switch the way Weave Net does, where only `0` turns it off. A cluster with
    /// `EXPECT_NPC=false` therefore still enforces its policies.
    fn is_on(&self, name: &str) -> bool {
        (self.0)(name).is_none_or(|value| value != "0")
    }

    /// Returns the options of `weave launch` for the node with this name.
    fn launch_flags(&self, node: &str) -> Vec<String> {
        let mut flags = self.words("EXTRA_ARGS").unwrap_or_default();
        flags.extend(
            ["--foreground", "--kubernetes", "--no-dns", "--docker-api="].map(str::to_owned),
        );
        flags.push(format!("--nickname={node}"));
        flags.push(format!("--no-masq-local={}", self.is_on("NO_MASQ_LOCAL")));
        flags.extend(
            self.switch("WEAVE_IP_ANNOTATION")
                .map(|on| format!("--ip-annotation={on}")),
        );

        for (flag, variable, default) in [
            ("ipalloc-range", "IPALLOC_RANGE", None),
            // IPv6 is off by default, because pods of a cluster without IPv6 must not get an IPv6
            // default route.
            ("ipalloc-range6", "IPALLOC_RANGE6", Some("none")),
            ("conn-limit", "CONN_LIMIT", None),
            ("metrics-addr", "WEAVE_METRICS_ADDR", Some(METRICS)),
            ("status-addr", "WEAVE_STATUS_ADDR", Some("")),
        ] {
            let value = self.text(variable).or(default.map(str::to_owned));
            flags.extend(value.map(|value| format!("--{flag}={value}")));
        }

        flags
    }
}

fn parse_external_peer(word: &str) -> Result<IpNetwork> {
    word.parse::<IpNetwork>()
        .with_context(|| format!("WEAVE_EXTERNAL_PEERS takes addresses and subnets, not '{word}'"))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
pub(crate) mod tests {
    use super::*;

    /// Returns the settings of the node `n1`.
    pub(crate) fn settings(variables: &[(&str, &str)]) -> KubeSettings {
        let all = [variables, &[("HOSTNAME", "n1")]].concat();
        KubeSettings::from_lookup(|name| {
            Some(all.iter().find(|(key, _)| *key == name)?.1.to_owned())
        })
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

        assert!(KubeSettings::from_lookup(|_| None).is_err());
        assert!(settings(&[("EXPECT_NPC", "false")]).policies);
    }
}
