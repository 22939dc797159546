//! Rewrites Docker's response to an inspection, so that it shows the address on the weave network
//! (control.md 4.3, "inspect"). No I/O.

use serde::Deserialize;
use weave_containers::ContainerId;
use weave_types::address::Ipv6Network;

use super::ProxyFailure;
use super::object::RawJsonObject;

/// First address of a container on the weave network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ContainerAddress {
    /// MAC address, as `xx:xx:xx:xx:xx:xx`.
    pub mac: String,
    /// IPv4 address without prefix length.
    pub address: String,
    pub prefix_len: u8,
    /// IPv6 address with its prefix length.
    pub ipv6: Option<Ipv6Network>,
}

/// Kind of the inspected object.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InspectTarget {
    /// `/containers/ID/json`: the response describes the container.
    Container,
    /// `/exec/ID/json`: the response has the container in its field `Container`.
    Exec,
}

const CONTAINER: &str = "Container";
const NETWORK_SETTINGS: &str = "NetworkSettings";

impl InspectTarget {
    fn container(self, response: &RawJsonObject) -> Result<Option<RawJsonObject>, ProxyFailure> {
        Ok(match self {
            Self::Container => Some(response.clone()),
            Self::Exec => response.object(CONTAINER)?,
        })
    }

    /// Returns the container's ID and the PID of its main process, which is 0 if it isn't running.
    pub(crate) fn process(
        self,
        response: &RawJsonObject,
    ) -> Result<Option<(ContainerId, u32)>, ProxyFailure> {
        #[derive(Deserialize)]
        #[serde(rename_all = "PascalCase")]
        struct ProcessIdState {
            #[serde(default)]
            pid: u32,
        }

        let Some(container) = self.container(response)? else {
            return Ok(None);
        };
        let Some(state) = container.raw("State") else {
            return Ok(None);
        };

        let state: ProcessIdState = serde_json::from_str(state.get())?;
        // Note that the PID that Docker reports may belong to an earlier run of the container.
        Ok(Some((ContainerId::new(container.text("Id")?), state.pid)))
    }

    /// Returns the response with the address filled in, or `None` if it describes no container.
    pub(crate) fn rewrite(
        self,
        mut response: RawJsonObject,
        address: &ContainerAddress,
    ) -> Result<Option<RawJsonObject>, ProxyFailure> {
        let Some(mut container) = self.container(&response)? else {
            return Ok(None);
        };

        let mut network = container.object(NETWORK_SETTINGS)?.unwrap_or_default();
        network.set("MacAddress", &address.mac)?;
        network.set("IPAddress", &address.address)?;
        network.set("IPPrefixLen", &address.prefix_len)?;
        if let Some(ipv6) = address.ipv6 {
            network.set("GlobalIPv6Address", &ipv6.ip())?;
            network.set("GlobalIPv6PrefixLen", &ipv6.prefix())?;
        }
        container.set(NETWORK_SETTINGS, &network)?;

        if self == Self::Container {
            return Ok(Some(container));
        }
        response.set(CONTAINER, &container)?;
        Ok(Some(response))
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const WHOLE: &str = r#"{"Id":"abc","State":{"Pid":4711},"NetworkSettings":{"IPAddress":"172.17.0.2","IPPrefixLen":16,"MacAddress":"02:42:ac:11:00:02","Networks":{"bridge":{"IPPrefixLen":16}}},"Size":12345678901234567890}"#;

    fn address() -> ContainerAddress {
        ContainerAddress {
            mac: "02:00:00:00:00:01".to_owned(),
            address: "10.32.0.1".to_owned(),
            prefix_len: 12,
            ipv6: Some("fd77::1/64".parse().unwrap()),
        }
    }

    #[test]
    fn address_is_filled_in_and_all_else_stays() {
        let expected = r#"{"Id":"abc","State":{"Pid":4711},"NetworkSettings":{"IPAddress":"10.32.0.1","IPPrefixLen":12,"MacAddress":"02:00:00:00:00:01","Networks":{"bridge":{"IPPrefixLen":16}},"GlobalIPv6Address":"fd77::1","GlobalIPv6PrefixLen":64},"Size":12345678901234567890}"#;
        let exec = |inside: &str| format!(r#"{{"ID":"e","ExitCode":null,"Container":{inside}}}"#);

        for (inspected, sent, expected) in [
            (
                InspectTarget::Container,
                WHOLE.to_owned(),
                expected.to_owned(),
            ),
            (InspectTarget::Exec, exec(WHOLE), exec(expected)),
        ] {
            let response = RawJsonObject::parse(sent.as_bytes()).unwrap().unwrap();
            assert_eq!(
                inspected.process(&response).unwrap(),
                Some((ContainerId::new("abc"), 4711))
            );

            let got = inspected.rewrite(response, &address()).unwrap().unwrap();
            assert_eq!(serde_json::to_string(&got).unwrap(), expected);
        }

        let exec = RawJsonObject::parse(br#"{"ID":"e","Pid":7}"#)
            .unwrap()
            .unwrap();
        assert_eq!(InspectTarget::Exec.process(&exec).unwrap(), None);
        assert!(
            InspectTarget::Exec
                .rewrite(exec, &address())
                .unwrap()
                .is_none()
        );
    }
}
