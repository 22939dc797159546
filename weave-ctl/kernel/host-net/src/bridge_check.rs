//! Detects changes that other programs have made to the bridge and its ports.
//!
//! These are pure functions. Each takes the state of a device and returns a description of its
//! fault, such as "was down", which the caller logs after the name of the device.

use weave_netlink::link::Link;

use crate::bridge::{BridgeConfig, MIN_PORT_MTU, PortFlags};
use crate::ipv6;

/// The fault reported for a device that does not exist.
pub(crate) const MISSING: &str = "was gone";
/// The fault reported for a port that has been removed from the weave bridge.
const NOT_IN_BRIDGE: &str = "was not in the bridge";

/// Returns the description of the first fault whose condition is true.
pub(crate) fn first_fault(faults: &[(bool, &'static str)]) -> Option<&'static str> {
    faults
        .iter()
        .find(|(applies, _)| *applies)
        .map(|(_, fault)| *fault)
}

/// Returns the first fault of the bridge, if any.
#[must_use]
pub fn bridge_fault(wanted: &BridgeConfig, found: Option<&Link>) -> Option<&'static str> {
    let Some(found) = found else {
        return Some(MISSING);
    };

    first_fault(&[
        (!found.up, "was down"),
        (found.mtu != wanted.mtu, "had the wrong MTU"),
        (
            found.mac != Some(wanted.mac),
            "had the wrong Ethernet address",
        ),
        (
            found.restricts_flooding,
            "had STP or multicast snooping enabled",
        ),
        (
            ipv6::stored_range(found) != wanted.ipv6,
            "had lost the range of IPv6 addresses",
        ),
    ])
}

/// Returns the first fault of a bridge port, if any. `flags` contains the expected options of an
/// overlay port, and is `None` for the port of a container.
#[must_use]
pub fn port_fault(
    found: Option<&Link>,
    bridge: &Link,
    flags: Option<PortFlags>,
) -> Option<&'static str> {
    let Some(found) = found else {
        return Some(MISSING);
    };

    // For a container's port, accept any MTU down to the bridge's. Weave Net created its ports
    // with that MTU, and it is sufficient.
    let min_mtu = flags.map_or(bridge.mtu, |_| MIN_PORT_MTU);
    let port = found.port.unwrap_or_default();
    let has_wrong_options = flags.is_some_and(|flags| {
        port.isolated != flags.isolated
            || !port.learning
            || port.floods_unicast != flags.flood
            || port.floods_multicast != flags.flood
            || port.floods_broadcast != flags.flood
    });

    first_fault(&[
        (found.master != Some(bridge.index), NOT_IN_BRIDGE),
        (!found.up, "was down"),
        (found.mtu < min_mtu, "had the wrong MTU"),
        (found.running && !port.forwarding, "was blocked"),
        (has_wrong_options, "had the wrong port options"),
    ])
}

#[cfg(test)]
#[allow(clippy::unwrap_used, clippy::disallowed_methods)]
mod tests {
    use super::*;
    use crate::bridge::{self, add_overlay_port, replug_container_port};
    use weave_net_testkit::{ip, new_host};

    #[tokio::test]
    #[ignore = "needs root"]
    async fn each_fault_is_detected_and_repaired() {
        let nl = new_host().await;
        let config = BridgeConfig {
            name: "weave".to_owned(),
            mac: [0x7a, 0, 0, 0, 0, 1],
            mtu: 1376,
            ipv6: None,
        };
        assert_eq!(bridge_fault(&config, None), Some(MISSING));

        for (change, fault) in [
            ("link show", None),
            ("link set weave down", Some("was down")),
            ("link set weave mtu 1000", Some("had the wrong MTU")),
            (
                "link set weave address 02:00:00:00:00:09",
                Some("had the wrong Ethernet address"),
            ),
            (
                "link set weave type bridge mcast_snooping 1",
                Some("had STP or multicast snooping enabled"),
            ),
        ] {
            bridge::ensure(&nl, &config).await.unwrap();
            ip(nl.ns(), change).await;
            let found = nl.find_link("weave").await.unwrap();
            assert_eq!(bridge_fault(&config, found.as_ref()), fault, "{change}");
        }

        let bridge = bridge::ensure(&nl, &config).await.unwrap();
        assert_eq!(bridge_fault(&config, Some(&bridge)), None);

        ip(nl.ns(), "link add a0 type veth peer name b0").await;
        ip(nl.ns(), "link set b0 up").await;
        let flags = PortFlags {
            isolated: true,
            flood: false,
        };

        for (change, container, overlay) in [
            ("link show", None, None),
            (
                "link set a0 nomaster",
                Some(NOT_IN_BRIDGE),
                Some(NOT_IN_BRIDGE),
            ),
            ("link set a0 down", Some("was down"), Some("was down")),
            (
                "link set a0 mtu 1000",
                Some("had the wrong MTU"),
                Some("had the wrong MTU"),
            ),
            (
                "link set a0 type bridge_slave isolated off",
                None,
                Some("had the wrong port options"),
            ),
        ] {
            let link = nl.link("a0").await.unwrap();
            add_overlay_port(&nl, &link, &bridge, flags).await.unwrap();
            ip(nl.ns(), change).await;
            let found = nl.link("a0").await.unwrap();
            assert_eq!(
                port_fault(Some(&found), &bridge, None),
                container,
                "{change}"
            );
            assert_eq!(
                port_fault(Some(&found), &bridge, Some(flags)),
                overlay,
                "{change}"
            );

            replug_container_port(&nl, &found, &bridge, true)
                .await
                .unwrap();
            ip(nl.ns(), "link set a0 up").await;
            let found = nl.link("a0").await.unwrap();
            assert_eq!(
                port_fault(Some(&found), &bridge, None),
                None,
                "after {change}"
            );
            assert!(found.port.unwrap().hairpin);
        }

        assert_eq!(port_fault(None, &bridge, None), Some(MISSING));

        let blocked = Link {
            master: Some(bridge.index),
            mtu: bridge.mtu,
            up: true,
            running: true,
            ..Link::default()
        };
        assert_eq!(
            port_fault(Some(&blocked), &bridge, None),
            Some("was blocked")
        );

        // A port without a carrier never forwards, so that doesn't count as a fault.
        let idle = Link {
            running: false,
            ..blocked
        };
        assert_eq!(port_fault(Some(&idle), &bridge, None), None);
    }
}
