//! Requests from netavark, which calls plugins for podman 5
//! (<https://github.com/containers/netavark>, plugin-API.md).
//!
//! `parse` answers `info` and `create` directly, and translates `setup` and `teardown` into the
//! equivalent `CniRequest`, so that the rest of the crate handles both kinds of runtime alike.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::{Map, Value, json};
use weave_types::network::{DEFAULT, NetworkName};

use super::call::PluginCall;
use super::config::{Config, Ipam};
use super::error::{CniError, CniErrorCode};
use super::interface_id::InterfaceId;
use super::request::{ChosenAddress, CniCommand, CniRequest, PodIdentity};
use super::result::{AddResult, to_pretty_json};
use super::version::CniVersion;

/// Version of the interface between netavark and its plugins.
const API_VERSION: &str = "1.0.0";
/// Prefix of the network options that assign a label to all containers on the network.
const LABEL: &str = "label.";
/// Name of the option that selects which weave network the containers of a podman network join.
const NETWORK: &str = "network";

/// Call from netavark.
#[derive(Debug, Clone, PartialEq)]
pub enum NetavarkCall {
    /// Answered at once with this text.
    Answer(String),
    /// Request to attach or detach a container.
    Request(Box<CniRequest>),
}

#[derive(Deserialize)]
struct NetavarkInput {
    container_id: String,
    #[serde(default)]
    container_name: String,
    port_mappings: Option<Vec<Value>>,
    network: NetavarkNetwork,
    network_options: NetworkOptions,
}

#[derive(Deserialize)]
struct NetavarkNetwork {
    name: String,
    internal: Option<bool>,
    /// Options of `podman network create -o`. Netavark passes the labels of neither networks nor
    /// containers.
    options: Option<BTreeMap<String, String>>,
    subnets: Option<Vec<NetavarkSubnet>>,
}

/// Subnet of a podman network. Its gateway is ignored, because podman always chooses the subnet's
/// first address, which weave's bridge may not have.
#[derive(Deserialize)]
struct NetavarkSubnet {
    subnet: String,
}

#[derive(Deserialize)]
struct NetworkOptions {
    interface_name: String,
    aliases: Option<Vec<String>>,
    static_ips: Option<Vec<IpAddr>>,
    static_mac: Option<String>,
}

/// Parses a call; `None` if it does not come from netavark. `version` is weave's version, which the
/// command `info` reports.
///
/// # Errors
/// If the command is unknown, its input is invalid, or it asks for something that weave does not
/// support.
#[must_use]
pub fn parse(call: &PluginCall<'_>, version: &str) -> Option<Result<NetavarkCall, CniError>> {
    let parsed = match call.variable("NETAVARK_COMMAND") {
        "" => return None,
        "info" => Ok(NetavarkCall::Answer(to_pretty_json(&json!({
            "version": version,
            "api_version": API_VERSION,
        })))),
        "create" => create(call.input).map(NetavarkCall::Answer),
        "setup" => request(call, CniCommand::Add).map(|r| NetavarkCall::Request(Box::new(r))),
        "teardown" => request(call, CniCommand::Del).map(|r| NetavarkCall::Request(Box::new(r))),
        other => Err(CniErrorCode::Environment.error(format!("unknown command: {other}"))),
    };

    Some(parsed)
}

fn decode_error(error: &serde_json::Error) -> CniError {
    CniErrorCode::Decode.error(format!("invalid request from netavark: {error}"))
}

/// Checks the configuration of a new network, and returns it with podman's own address allocation
/// and DNS turned off. Podman stores the result.
fn create(input: &[u8]) -> Result<String, CniError> {
    let mut network: Map<String, Value> =
        serde_json::from_slice(input).map_err(|e| decode_error(&e))?;
    let subnets = network
        .get("subnets")
        .and_then(Value::as_array)
        .map_or(&[][..], Vec::as_slice);
    let has_ipv6 = subnets.iter().any(|subnet| {
        subnet["subnet"]
            .as_str()
            .is_some_and(|text| text.contains(':'))
    });
    if subnets.len() > 1 || has_ipv6 {
        let text = "a network of weave has one subnet at most, of IPv4; containers get IPv6 addresses with it";
        return Err(CniErrorCode::Config.error(text));
    }

    let options = complete_options(serde_json::from_slice(input).map_err(|e| decode_error(&e))?)?;
    network.insert("options".to_owned(), json!(options));
    // Turn podman's address allocation off, or it would choose the same addresses on every host.
    network.insert("ipam_options".to_owned(), json!({"driver": "none"}));
    // Podman's name server does not serve networks of plugins; `setup` names WeaveDNS instead.
    network.insert("dns_enabled".to_owned(), false.into());

    Ok(to_pretty_json(&network.into()))
}

/// Returns the options of a new podman network, after filling in the weave network that it maps to.
/// By default that has the same name. But a podman network with labels only exists to label its
/// containers for network policy, so those stay on the default network.
fn complete_options(network: NetavarkNetwork) -> Result<BTreeMap<String, String>, CniError> {
    let mut options = network.options.unwrap_or_default();
    let has_labels = options.keys().any(|key| key.starts_with(LABEL));
    let implied = if has_labels {
        DEFAULT.to_owned()
    } else {
        network.name
    };

    let name = options.entry(NETWORK.to_owned()).or_insert(implied);
    if name.as_str() != DEFAULT {
        name.parse::<NetworkName>()
            .map_err(|error| CniErrorCode::Config.error(error))?;
    }

    Ok(options)
}

fn request(call: &PluginCall<'_>, command: CniCommand) -> Result<CniRequest, CniError> {
    let input: NetavarkInput = serde_json::from_slice(call.input).map_err(|e| decode_error(&e))?;
    let is_internal = input.network.internal == Some(true);

    // Weave can't publish ports. Netavark passes them to all of a container's networks, so tolerate
    // them on an internal network, where they don't apply.
    if command == CniCommand::Add
        && !is_internal
        && input.port_mappings.is_some_and(|ports| !ports.is_empty())
    {
        let text = "ports of containers in networks of weave cannot be published; create the network with \
                    --internal, and connect the container to a network of podman as well";
        return Err(CniErrorCode::Unsupported.error(text));
    }

    let subnet = input.network.subnets.into_iter().flatten().next();
    let ipam = Ipam {
        subnet: subnet.map(|subnet| subnet.subnet),
        // An internal network has no default route.
        routes: is_internal.then(Vec::new),
        ..Ipam::default()
    };

    let options = input.network.options.unwrap_or_default();
    let network = options
        .get(NETWORK)
        .filter(|name| name.as_str() != DEFAULT)
        .cloned();
    let labels = options
        .into_iter()
        .filter_map(|(key, value)| Some((key.strip_prefix(LABEL)?.to_owned(), value)));
    let addresses = input.network_options.static_ips.into_iter().flatten();

    Ok(CniRequest {
        command,
        attachment: InterfaceId {
            network: input.network.name,
            container: input.container_id,
            ifname: input.network_options.interface_name,
        },
        netns: call.variable("NETAVARK_NETNS").to_owned(),
        only_address: false,
        addresses: addresses
            .map(|ip| ChosenAddress { ip, prefix: None })
            .collect(),
        mac: input.network_options.static_mac,
        pod: PodIdentity {
            name: Some(input.container_name).filter(|name| !name.is_empty()),
            ..PodIdentity::default()
        },
        aliases: input.network_options.aliases.unwrap_or_default(),
        version: CniVersion::V1_1_0,
        config: Config {
            ipam: Some(ipam),
            internal: network.is_some().then_some(is_internal),
            network,
            ..Config::with_labels(labels)
        },
    })
}

/// Formats the result of `setup`. `dns` is the address and the domain of WeaveDNS, for the
/// container's `resolv.conf`.
#[must_use]
pub fn status_block(result: &AddResult, dns: Option<(IpAddr, &str)>) -> String {
    let mut interfaces = Map::new();
    if let Some(interface) = &result.interface {
        let subnets: Vec<Value> = result
            .addresses
            .iter()
            .map(|found| json!({"ipnet": found.address.to_string(), "gateway": found.gateway}))
            .collect();
        let status = json!({"mac_address": interface.mac, "subnets": subnets});
        interfaces.insert(interface.name.clone(), status);
    }

    let (servers, domains): (Vec<_>, Vec<_>) = dns.into_iter().unzip();
    to_pretty_json(
        &json!({"dns_search_domains": domains, "dns_server_ips": servers, "interfaces": interfaces}),
    )
}

/// Formats an error. Netavark ignores the code; the plugin program reads it.
#[must_use]
pub fn error(error: &CniError) -> String {
    to_pretty_json(&json!({"error": error.msg, "code": error.code as u32}))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse_command(command: &str, input: &str) -> Result<NetavarkCall, CniError> {
        let body = format!("NETAVARK_COMMAND={command}\0NETAVARK_NETNS=/run/netns/a\0\0{input}");
        parse(&PluginCall::parse(body.as_bytes()).unwrap(), "3.0.0").unwrap()
    }

    /// From netavark's documentation, shortened.
    const SETUP: &str = r#"{
        "container_id": "752947ff", "container_name": "testctr", "port_mappings": null,
        "network": {"dns_enabled": false, "driver": "weave", "id": "2f25", "internal": false, "ipv6_enabled": false,
            "name": "example1", "options": null, "ipam_options": {"driver": "host-local"},
            "subnets": [{"gateway": "10.33.0.1", "lease_range": null, "subnet": "10.33.0.0/16"}]},
        "network_options": {"aliases": ["752947ff"], "interface_name": "eth0", "static_ips": ["10.33.0.50"],
            "static_mac": "aa:bb:cc:dd:aa:00"}
    }"#;

    #[test]
    fn requests_are_translated() {
        let Ok(NetavarkCall::Request(request)) = parse_command("setup", SETUP) else {
            unreachable!("no request")
        };

        assert_eq!(request.attachment.to_string(), "cni:example1:752947ff:eth0");
        assert_eq!(
            (request.command, request.netns.as_str()),
            (CniCommand::Add, "/run/netns/a")
        );
        assert_eq!(
            request.config.ipam.unwrap().subnet.as_deref(),
            Some("10.33.0.0/16")
        );
        assert_eq!(request.addresses.len(), 1);
        assert_eq!(request.mac.as_deref(), Some("aa:bb:cc:dd:aa:00"));
    }

    #[test]
    fn information_and_networks_are_answered_at_once() {
        let Ok(NetavarkCall::Answer(info)) = parse_command("info", "") else {
            unreachable!("no answer")
        };
        let info: Value = serde_json::from_str(&info).unwrap();
        assert_eq!(info, json!({"version": "3.0.0", "api_version": "1.0.0"}));

        assert!(matches!(
            parse_command("create", r#"{"name": "a"}"#),
            Ok(NetavarkCall::Answer(_))
        ));
        assert!(parse_command("create", r#"{"subnets": [{}, {}]}"#).is_err());
        assert!(parse_command("setup", "{}").is_err() && parse_command("dance", "").is_err());
    }

    #[test]
    fn a_network_of_podman_is_the_named_network_with_its_name() {
        for (name, options, expected) in [
            ("shop", json!(null), Some("shop")),
            ("weave", json!(null), None),
            ("more", json!({"network": "weave"}), None),
            ("db", json!({"label.app": "db"}), None),
            (
                "db",
                json!({"label.app": "db", "network": "shop"}),
                Some("shop"),
            ),
        ] {
            let given = json!({"name": name, "internal": true, "options": options});
            let created = create(given.to_string().as_bytes()).unwrap();
            let mut input: Value = serde_json::from_str(SETUP).unwrap();
            input["network"] = serde_json::from_str(&created).unwrap();

            let Ok(NetavarkCall::Request(request)) = parse_command("setup", &input.to_string())
            else {
                unreachable!("no request")
            };

            let spec = request.config.network_spec().unwrap();
            assert_eq!(
                spec.as_ref().map(|spec| spec.name.as_str()),
                expected,
                "{given}"
            );
            assert!(spec.is_none_or(|spec| spec.internal == Some(true)));
        }
    }

    #[test]
    fn ports_are_refused() {
        let input = SETUP.replace("\"port_mappings\": null", "\"port_mappings\": [{}]");
        assert!(
            parse_command("setup", &input)
                .unwrap_err()
                .msg
                .contains("published")
        );
        assert!(parse_command("teardown", &input).is_ok());
    }
}
