//! Result of a successful CNI ADD, in the form of each version of the specification.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::Serialize as _;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Map, Value, json};

use super::config::Route;
use super::version::Version;

/// Network interface of a container, and its end on the host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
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
pub struct Address {
    pub address: IpNetwork,
    pub gateway: Option<IpAddr>,
}

/// Result of ADD.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct AddResult {
    /// `None` if only an address was requested.
    pub interface: Option<Interface>,
    pub addresses: Vec<Address>,
    pub routes: Vec<Route>,
    /// Copied from the configuration.
    pub dns: Map<String, Value>,
    /// Result of the plugins before this one in the chain, which this result extends; `Null` if there are none.
    pub previous: Value,
}

impl AddResult {
    /// Formats the result for a runtime.
    #[must_use]
    pub fn to_json(&self, version: Version) -> String {
        let mut object = Map::new();
        object.insert("cniVersion".to_owned(), version.text().into());
        if version < Version::V0_3_0 {
            self.add_by_family(&mut object);
        } else {
            self.add_lists(&mut object, version);
        }
        let dns = self.previous["dns"].as_object().filter(|_| self.dns.is_empty());
        object.insert("dns".to_owned(), dns.unwrap_or(&self.dns).clone().into());
        to_pretty_json(&Value::Object(object))
    }

    /// Adds `ip4` and `ip6`, the form before version 0.3.0.
    fn add_by_family(&self, object: &mut Map<String, Value>) {
        for (key, is_ipv4) in [("ip4", true), ("ip6", false)] {
            let mut addresses = self.addresses.iter();
            let Some(found) = addresses.find(|found| found.address.is_ipv4() == is_ipv4) else {
                continue;
            };
            let mut family = address(found);
            family.insert("ip".to_owned(), found.address.to_string().into());
            let routes = self.routes.iter().filter(|route| route.dst.is_ipv4() == is_ipv4);
            let routes: Vec<Value> = routes.map(route).collect();
            if !routes.is_empty() {
                family.insert("routes".to_owned(), routes.into());
            }
            object.insert(key.to_owned(), family.into());
        }
    }

    fn add_lists(&self, object: &mut Map<String, Value>, version: Version) {
        // Weave Net reported no interfaces, and some runtimes expect none in a result of version 0.3.0.
        let interface = self.interface.as_ref().filter(|_| version > Version::V0_3_0);
        let [mut interfaces, mut ips, mut routes] =
            ["interfaces", "ips", "routes"].map(|key| list(&self.previous, key));
        if let Some(interface) = interface {
            interfaces.extend([
                json!({"name": interface.host_end}),
                json!({"name": interface.name, "mac": interface.mac, "sandbox": interface.netns}),
            ]);
        }
        let ip = |found: &Address| {
            let mut ip = address(found);
            ip.insert("address".to_owned(), found.address.to_string().into());
            if version < Version::V1_0_0 {
                let family = if found.address.is_ipv4() { "4" } else { "6" };
                ip.insert("version".to_owned(), family.into());
            }
            if interface.is_some() {
                // Position of the container's interface in `interfaces`.
                ip.insert("interface".to_owned(), (interfaces.len() - 1).into());
            }
            Value::Object(ip)
        };
        ips.extend(self.addresses.iter().map(ip));
        routes.extend(self.routes.iter().map(route));
        for (key, list) in [("interfaces", interfaces), ("ips", ips), ("routes", routes)] {
            if !list.is_empty() {
                object.insert(key.to_owned(), list.into());
            }
        }
    }
}

/// Returns a list in a result; an empty one if it is missing.
fn list(result: &Value, key: &str) -> Vec<Value> {
    result[key].as_array().cloned().unwrap_or_default()
}

fn address(found: &Address) -> Map<String, Value> {
    let gateway = found
        .gateway
        .map(|gateway| ("gateway".to_owned(), gateway.to_string().into()));
    gateway.into_iter().collect()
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
    let mut serializer = Serializer::with_formatter(&mut text, PrettyFormatter::with_indent(b"    "));
    // Writing to memory does not fail.
    let _ = value.serialize(&mut serializer);
    text.push(b'\n');
    String::from_utf8(text).unwrap_or_default()
}

/// Address and interface that a runtime reports for CHECK, from an earlier result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Expected {
    pub addresses: Vec<IpNetwork>,
    /// Destinations of routes.
    pub routes: Vec<IpNetwork>,
    /// Ethernet address.
    pub mac: Option<String>,
}

impl Expected {
    /// Reads what concerns the interface `ifname` from a result of version 0.3.0 or later.
    #[must_use]
    pub fn from_result(result: &Value, ifname: &str) -> Self {
        let interfaces = list(result, "interfaces");
        let is_own = |interface: &Value| {
            let sandbox = interface.get("sandbox").and_then(Value::as_str);
            interface.get("name").and_then(Value::as_str) == Some(ifname)
                && sandbox.is_some_and(|s| !s.is_empty())
        };
        let own = interfaces.iter().position(is_own);
        let is_on_other_interface = |ip: &Value| {
            let interface = ip.get("interface").and_then(Value::as_u64);
            interface.is_some_and(|index| usize::try_from(index).ok() != own)
        };
        let ips = list(result, "ips")
            .into_iter()
            .filter(|ip| !is_on_other_interface(ip));
        let mac = own.and_then(|own| interfaces.get(own)?.get("mac")?.as_str().map(str::to_owned));
        Self {
            addresses: ips
                .filter_map(|ip| ip.get("address")?.as_str()?.parse().ok())
                .collect(),
            routes: list(result, "routes")
                .iter()
                .filter_map(|route| route["dst"].as_str()?.parse().ok())
                .collect(),
            mac,
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn result() -> AddResult {
        let gateway: Option<IpAddr> = "10.32.0.1".parse().ok();
        let address = |text: &str, gateway| Address {
            address: text.parse().unwrap(),
            gateway,
        };
        AddResult {
            interface: Some(Interface {
                host_end: "vethweplabc".to_owned(),
                name: "eth0".to_owned(),
                mac: "02:00:00:00:00:01".to_owned(),
                netns: "/run/netns/a".to_owned(),
            }),
            addresses: vec![address("10.32.0.5/12", gateway), address("fd00::5/64", None)],
            routes: vec![Route {
                dst: "0.0.0.0/0".parse().unwrap(),
                gw: gateway,
            }],
            ..AddResult::default()
        }
    }

    fn json_of(version: Version) -> Value {
        serde_json::from_str(&result().to_json(version)).unwrap()
    }

    #[test]
    fn the_first_versions_have_one_address_per_family() {
        assert_eq!(
            json_of(Version::V0_2_0),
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
        let old = json_of(Version::V0_3_0);
        assert_eq!(
            (&old["interfaces"], &old["ips"][0]),
            (
                &Value::Null,
                &json!({"version": "4", "address": "10.32.0.5/12", "gateway": "10.32.0.1"})
            )
        );
        let middle = json_of(Version::V0_4_0);
        assert_eq!(
            middle["ips"][1],
            json!({"version": "6", "address": "fd00::5/64", "interface": 1})
        );
        let new = json_of(Version::V1_1_0);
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
        let mut result = json_of(Version::V1_0_0);
        let expected = Expected::from_result(&result, "eth0");
        assert_eq!(expected.addresses.len(), 2);
        assert_eq!(expected.mac.as_deref(), Some("02:00:00:00:00:01"));
        result["ips"][0]["interface"] = 0.into();
        assert_eq!(Expected::from_result(&result, "eth0").addresses.len(), 1);
        assert_eq!(Expected::from_result(&json!([1]), "eth0"), Expected::default());
    }
}
