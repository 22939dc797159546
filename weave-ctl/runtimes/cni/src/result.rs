//! The result of a successful CNI ADD. `AddResult` formats it for each version of the
//! specification. `ExpectedInterface` parses such a result when the runtime passes it back for
//! CHECK.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Serialize as _;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Map, Value, json};

use super::config::Route;
use super::version::CniVersion;

/// Network interface of a container, and its end on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResultInterface {
    /// Name of the host end.
    pub host_end: String,
    /// Name in the container.
    pub name: String,
    /// Ethernet address in the container.
    pub mac: String,
    /// Path of the container's network namespace.
    pub netns: String,
}

/// Address of a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResultAddress {
    pub address: IpNetwork,
    pub gateway: Option<IpAddr>,
}

/// Result of ADD.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AddResult {
    /// `None` if only an address was requested.
    pub interface: Option<ResultInterface>,
    pub addresses: Vec<ResultAddress>,
    pub routes: Vec<Route>,
    /// Copied from the configuration.
    pub dns: Map<String, Value>,
    /// Result of the plugins before this one in the chain, which this result extends; `Null` if
    /// there are none.
    pub previous: Value,
}

impl AddResult {
    /// Formats the result for a runtime.
    #[must_use]
    pub fn to_json(&self, version: CniVersion) -> String {
        let dns = match self.previous["dns"].as_object() {
            Some(previous) if self.dns.is_empty() => previous,
            _ => &self.dns,
        };

        let mut object = json!({"cniVersion": version.text(), "dns": dns});
        if version < CniVersion::V0_3_0 {
            self.add_by_family(&mut object);
        } else {
            self.add_lists(&mut object, version);
        }

        to_pretty_json(&object)
    }

    /// Adds `ip4` and `ip6`, the form before version 0.3.0.
    fn add_by_family(&self, object: &mut Value) {
        for (key, is_ipv4) in [("ip4", true), ("ip6", false)] {
            let mut addresses = self.addresses.iter();
            let Some(found) = addresses.find(|found| found.address.is_ipv4() == is_ipv4) else {
                continue;
            };

            object[key] = address("ip", found);
            let routes: Vec<Value> = self
                .routes
                .iter()
                .filter(|route| route.dst.is_ipv4() == is_ipv4)
                .map(route)
                .collect();
            if !routes.is_empty() {
                object[key]["routes"] = routes.into();
            }
        }
    }

    fn add_lists(&self, object: &mut Value, version: CniVersion) {
        // Only report interfaces after version 0.3.0. Weave Net reported none, and some runtimes
        // expect none in a result of that version.
        let interface = if version > CniVersion::V0_3_0 {
            self.interface.as_ref()
        } else {
            None
        };

        let [mut interfaces, mut ips, mut routes] =
            ["interfaces", "ips", "routes"].map(|key| list(&self.previous, key));
        if let Some(interface) = interface {
            interfaces.extend([
                json!({"name": interface.host_end}),
                json!({"name": interface.name, "mac": interface.mac, "sandbox": interface.netns}),
            ]);
        }

        for found in &self.addresses {
            let mut ip = address("address", found);
            if version < CniVersion::V1_0_0 {
                ip["version"] = if found.address.is_ipv4() { "4" } else { "6" }.into();
            }
            if interface.is_some() {
                // Position of the container's interface in `interfaces`.
                ip["interface"] = (interfaces.len() - 1).into();
            }
            ips.push(ip);
        }
        routes.extend(self.routes.iter().map(route));

        for (key, list) in [("interfaces", interfaces), ("ips", ips), ("routes", routes)] {
            if !list.is_empty() {
                object[key] = list.into();
            }
        }
    }
}

/// Returns a list in a result; an empty one if it is missing.
fn list(result: &Value, key: &str) -> Vec<Value> {
    result[key].as_array().cloned().unwrap_or_default()
}

/// Returns the networks under `key` in a list of objects, skipping those that are missing or
/// invalid.
fn networks(objects: &[Value], key: &str) -> Vec<IpNetwork> {
    objects
        .iter()
        .filter_map(|object| object[key].as_str()?.parse().ok())
        .collect()
}

/// Returns an object with the address under `key`, and its gateway.
fn address(key: &str, found: &ResultAddress) -> Value {
    match found.gateway {
        Some(gateway) => json!({key: found.address.to_string(), "gateway": gateway}),
        None => json!({key: found.address.to_string()}),
    }
}

fn route(route: &Route) -> Value {
    match route.gw {
        Some(gateway) => json!({"dst": route.dst.to_string(), "gw": gateway.to_string()}),
        None => json!({"dst": route.dst.to_string()}),
    }
}

/// Formats JSON like the plugins of the CNI project: with four spaces and a final newline.
pub(crate) fn to_pretty_json(value: &Value) -> String {
    let mut text = Vec::new();
    let mut serializer =
        Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b"    "));
    #[expect(
        clippy::let_underscore_must_use,
        reason = "writing to memory does not fail"
    )]
    let _ = value.serialize(&mut serializer);
    text.push(b'\n');
    String::from_utf8_lossy(&text).into_owned()
}

/// Address and interface that a runtime reports for CHECK, from an earlier result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExpectedInterface {
    pub addresses: Vec<IpNetwork>,
    /// Destinations of routes.
    pub routes: Vec<IpNetwork>,
    /// Ethernet address.
    pub mac: Option<String>,
}

impl ExpectedInterface {
    /// Extracts the details of the interface `ifname` from a result of version 0.3.0 or later.
    #[must_use]
    pub fn from_result(result: &Value, ifname: &str) -> Self {
        let interfaces = list(result, "interfaces");
        let own = interfaces.iter().position(|interface| {
            interface["name"] == ifname
                && interface["sandbox"]
                    .as_str()
                    .is_some_and(|path| !path.is_empty())
        });

        let mut ips = list(result, "ips");
        ips.retain(|ip| {
            ip["interface"]
                .as_u64()
                .is_none_or(|index| usize::try_from(index).ok() == own)
        });

        Self {
            addresses: networks(&ips, "address"),
            routes: networks(&list(result, "routes"), "dst"),
            mac: own.and_then(|own| interfaces.get(own)?["mac"].as_str().map(str::to_owned)),
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn result() -> AddResult {
        let gateway: Option<IpAddr> = "10.32.0.1".parse().ok();
        let address = |text: &str, gateway| ResultAddress {
            address: text.parse().unwrap(),
            gateway,
        };

        AddResult {
            interface: Some(ResultInterface {
                host_end: "vethweplabc".to_owned(),
                name: "eth0".to_owned(),
                mac: "02:00:00:00:00:01".to_owned(),
                netns: "/run/netns/a".to_owned(),
            }),
            addresses: vec![
                address("10.32.0.5/12", gateway),
                address("fd00::5/64", None),
            ],
            routes: vec![Route {
                dst: "0.0.0.0/0".parse().unwrap(),
                gw: gateway,
            }],
            ..AddResult::default()
        }
    }

    fn json_of(version: CniVersion) -> Value {
        serde_json::from_str(&result().to_json(version)).unwrap()
    }

    #[test]
    fn the_first_versions_have_one_address_per_family() {
        assert_eq!(
            json_of(CniVersion::V0_2_0),
            json!({
                "cniVersion": "0.2.0",
                "ip4": {
                    "ip": "10.32.0.5/12",
                    "gateway": "10.32.0.1",
                    "routes": [{"dst": "0.0.0.0/0", "gw": "10.32.0.1"}],
                },
                "ip6": {"ip": "fd00::5/64"},
                "dns": {},
            })
        );
    }

    #[test]
    fn later_versions_have_lists() {
        let old = json_of(CniVersion::V0_3_0);
        assert_eq!(
            (&old["interfaces"], &old["ips"][0]),
            (
                &Value::Null,
                &json!({"version": "4", "address": "10.32.0.5/12", "gateway": "10.32.0.1"})
            )
        );

        let middle = json_of(CniVersion::V0_4_0);
        assert_eq!(
            middle["ips"][1],
            json!({"version": "6", "address": "fd00::5/64", "interface": 1})
        );

        let new = json_of(CniVersion::V1_1_0);
        assert_eq!(
            new["interfaces"],
            json!([
                {"name": "vethweplabc"},
                {"name": "eth0", "mac": "02:00:00:00:00:01", "sandbox": "/run/netns/a"},
            ])
        );
        assert_eq!(
            new["ips"][0],
            json!({"address": "10.32.0.5/12", "gateway": "10.32.0.1", "interface": 1})
        );
    }

    #[test]
    fn results_are_read_back_for_check() {
        let mut result = json_of(CniVersion::V1_0_0);
        let expected = ExpectedInterface::from_result(&result, "eth0");
        assert_eq!(expected.addresses.len(), 2);
        assert_eq!(expected.mac.as_deref(), Some("02:00:00:00:00:01"));

        result["ips"][0]["interface"] = 0.into();
        assert_eq!(
            ExpectedInterface::from_result(&result, "eth0")
                .addresses
                .len(),
            1
        );
        assert_eq!(
            ExpectedInterface::from_result(&json!([1]), "eth0"),
            ExpectedInterface::default()
        );
    }
}
