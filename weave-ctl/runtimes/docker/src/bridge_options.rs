//! Options of Docker's bridge driver that weave's networks cannot honour. A network with one is
//! refused, because its containers would otherwise behave differently than on a bridge.

use serde::{Deserialize, Serialize};

use crate::network_records::{MTU, TRUSTED_INTERFACES};

/// Common prefix of most options of the bridge driver.
const PREFIX: &str = "com.docker.network.bridge.";
/// The driver's other options.
const OTHERS: [&str; 4] = [
    MTU,
    "com.docker.network.container_iface_prefix",
    "com.docker.network.host_ipv4",
    "com.docker.network.host_ipv6",
];

/// Option that a named network cannot have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum UnsupportedOption {
    #[error(
        "weave does not enforce its option {PREFIX}enable_icc. Replace that with a network policy \
         (docs/reference/policy.md)"
    )]
    NoCommunication,
    /// The option, as `NAME` or `NAME=VALUE`, which leaves the bridge without an address.
    #[error("weave needs the gateway's address on Docker's bridge. Remove the option {0}")]
    NoGateway(String),
    /// The option, as `NAME=VALUE`, which lets other machines send to the containers' addresses.
    #[error(
        "the outside reaches a named network only through ports that are published at the host's address. Remove the \
         option {0}"
    )]
    DirectRouting(String),
}

/// Checks the options of a named network's bridge, which may trust only `weave_bridge`.
///
/// # Errors
/// The first option that weave cannot honour.
pub fn check<'a>(
    options: impl IntoIterator<Item = (&'a String, &'a String)>,
    weave_bridge: Option<&str>,
) -> Result<(), UnsupportedOption> {
    for (full_name, value) in options {
        let Some(name) = full_name.strip_prefix(PREFIX) else {
            continue;
        };
        let flag = weave_types::boolean(value);
        let option = format!("{name}={value}");

        return Err(match (name, value.as_str()) {
            ("enable_icc", _) if flag == Some(false) => UnsupportedOption::NoCommunication,
            ("inhibit_ipv4", _) if flag == Some(true) => UnsupportedOption::NoGateway(name.into()),
            ("gateway_mode_ipv4" | "gateway_mode_ipv6", mode) => match mode {
                "" | "nat" => continue,
                // weave finds the bridge by its IPv4 address.
                "isolated" if name == "gateway_mode_ipv6" => continue,
                "isolated" => UnsupportedOption::NoGateway(option),
                _ => UnsupportedOption::DirectRouting(option),
            },
            (_, names) if full_name == TRUSTED_INTERFACES => {
                let mut names = names.split(':').filter(|name| !name.is_empty());
                if names.all(|name| Some(name) == weave_bridge) {
                    continue;
                }
                UnsupportedOption::DirectRouting(option)
            }
            _ => continue,
        });
    }

    Ok(())
}

/// Returns whether an option belongs to the bridge driver, and so has no effect with weave's own
/// network drivers.
pub(crate) fn is_of_bridge(name: &str) -> bool {
    name.starts_with(PREFIX) || OTHERS.contains(&name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_without_their_effect_are_refused() {
        for (name, value, is_accepted) in [
            ("enable_icc", "true", true),
            ("enable_icc", "0", false),
            ("inhibit_ipv4", "false", true),
            ("inhibit_ipv4", "true", false),
            ("gateway_mode_ipv4", "nat", true),
            ("gateway_mode_ipv4", "nat-unprotected", false),
            ("gateway_mode_ipv4", "isolated", false),
            ("gateway_mode_ipv6", "isolated", true),
            ("gateway_mode_ipv6", "routed", false),
            ("trusted_host_interfaces", "weave", true),
            ("trusted_host_interfaces", "eth0:weave", false),
            ("enable_ip_masquerade", "false", true),
            ("name", "shop", true),
        ] {
            let option = (&format!("{PREFIX}{name}"), &value.to_owned());

            let checked = check([option], Some("weave"));
            assert_eq!(checked.is_ok(), is_accepted, "{name}={value}");
        }
    }
}
