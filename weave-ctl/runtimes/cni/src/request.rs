//! Parses a call from a CNI runtime into a `CniRequest` (control.md 5.2). The command and the
//! container come from environment variables, and the network configuration from standard input.
//! Options that weave doesn't support are refused here.

use std::net::IpAddr;

use super::call::PluginCall;
use super::config::Config;
use super::error::{CniError, CniErrorCode};
use super::interface_id::InterfaceId;
use super::version::CniVersion;

/// Annotation with which a Kubernetes pod requests specific addresses.
pub(crate) const ANNOTATION: &str = "weave.works/ip";

/// Operation that a runtime requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CniCommand {
    Add,
    Del,
    Check,
    Gc,
    Status,
}

/// Address that a user has chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ChosenAddress {
    pub ip: IpAddr,
    /// Prefix length, if given.
    pub prefix: Option<u8>,
}

/// Pod as the runtime describes it. podman gives its container's name, and no UID.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PodIdentity {
    pub namespace: Option<String>,
    pub name: Option<String>,
    pub uid: Option<String>,
}

impl PodIdentity {
    /// Reads the pod from `CNI_ARGS`. An empty value counts as a missing one.
    fn from_args(args: &str) -> Self {
        let given = |name| {
            argument(args, name)
                .filter(|value| !value.is_empty())
                .map(str::to_owned)
        };

        Self {
            namespace: given("K8S_POD_NAMESPACE"),
            name: given("K8S_POD_NAME"),
            uid: given("K8S_POD_UID"),
        }
    }
}

/// Parsed request.
#[derive(Debug, Clone, PartialEq)]
pub struct CniRequest {
    pub command: CniCommand,
    /// Interface to change; without container and interface for GC and STATUS.
    pub attachment: InterfaceId,
    /// Path of the container's network namespace; may be empty for DEL.
    pub netns: String,
    /// Whether only an address is requested (`weave-ipam`).
    pub only_address: bool,
    /// Addresses chosen by the user. If the list is empty, weave allocates an address.
    pub addresses: Vec<ChosenAddress>,
    /// Ethernet address chosen by the user.
    pub mac: Option<String>,
    pub pod: PodIdentity,
    /// Further names of the container on this network.
    pub aliases: Vec<String>,
    pub version: CniVersion,
    pub config: Config,
}

impl CniRequest {
    /// Returns the addresses that the author of the pod has asked for; `None` if the pod has no
    /// [`ANNOTATION`].
    pub(crate) fn annotated(&self) -> Option<Result<Vec<ChosenAddress>, CniError>> {
        let annotations = self.config.runtime_config.as_ref()?.annotations.as_ref()?;
        Some(parse_addresses(&split(annotations.get(ANNOTATION)?)))
    }

    /// Parses a call.
    ///
    /// # Errors
    /// The error for the runtime, with the version in which to format it.
    pub fn parse(call: &PluginCall<'_>) -> Result<Self, (CniError, CniVersion)> {
        let command = command(call).map_err(|error| (error, CniVersion::default()))?;
        let config = read_config(command, call.input).map_err(|error| {
            let text = format!("failed to load netconf: {error}");
            (CniErrorCode::Decode.error(text), CniVersion::default())
        })?;

        let text = config.cni_version.clone().unwrap_or_default();
        let Some(version) = CniVersion::parse(&text) else {
            return Err((incompatible_version_error(&text), CniVersion::default()));
        };

        Self::new(call, command, config, version).map_err(|error| (error, version))
    }

    fn new(
        call: &PluginCall<'_>,
        command: CniCommand,
        config: Config,
        version: CniVersion,
    ) -> Result<Self, CniError> {
        let only_address = call.variable("WEAVE_PROGRAM").ends_with("weave-ipam");
        // Don't check the options for `weave-ipam`: they belong to the plugin that calls it, so
        // weave doesn't have to support them.
        if !only_address {
            check_options(&config)?;
        }

        let network = config.name.clone().unwrap_or_default();
        if network.contains([':', '/']) {
            let text = format!("invalid network name {network:?}: ':' and '/' are not allowed");
            return Err(CniErrorCode::Config.error(text));
        }

        let attachment = InterfaceId {
            network,
            container: call.variable("CNI_CONTAINERID").to_owned(),
            ifname: call.variable("CNI_IFNAME").to_owned(),
        };
        if attachment.container.contains([':', '/']) || attachment.ifname.contains([':', '/']) {
            let text = "CNI_CONTAINERID and CNI_IFNAME must not contain ':' or '/'";
            return Err(CniErrorCode::Environment.error(text));
        }

        let args = match command {
            CniCommand::Del => "",
            _ => call.variable("CNI_ARGS"),
        };
        Ok(Self {
            command,
            attachment,
            netns: call.variable("CNI_NETNS").to_owned(),
            only_address,
            addresses: chosen_addresses(&config, args)?,
            mac: chosen_mac(&config, args),
            pod: PodIdentity::from_args(args),
            aliases: Vec::new(),
            version,
            config,
        })
    }
}

/// Parses the configuration. DEL reads only the name and the version: runtimes send it after a
/// refused ADD, with the same invalid options, and cannot remove the pod until it succeeds.
fn read_config(command: CniCommand, input: &[u8]) -> serde_json::Result<Config> {
    if command != CniCommand::Del {
        return serde_json::from_slice(input);
    }
    let mut fields: serde_json::Map<_, _> = serde_json::from_slice(input)?;
    fields.retain(|key, _| key == "name" || key == "cniVersion");
    serde_json::from_value(fields.into())
}

/// Returns the command of a call, after a check that all its variables are set.
fn command(call: &PluginCall<'_>) -> Result<CniCommand, CniError> {
    let (command, needed): (_, &[&str]) = match call.variable("CNI_COMMAND") {
        "ADD" => (
            CniCommand::Add,
            &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"],
        ),
        "DEL" => (CniCommand::Del, &["CNI_CONTAINERID", "CNI_IFNAME"]),
        "CHECK" => (
            CniCommand::Check,
            &["CNI_CONTAINERID", "CNI_NETNS", "CNI_IFNAME"],
        ),
        "GC" => (CniCommand::Gc, &[]),
        "STATUS" => (CniCommand::Status, &[]),
        other => {
            return Err(CniErrorCode::Environment.error(format!("unknown CNI_COMMAND: {other}")));
        }
    };

    let mut missing = needed.to_vec();
    missing.retain(|name| call.variable(name).is_empty());
    if missing.is_empty() {
        return Ok(command);
    }

    let text = format!("required env variables missing: {}", missing.join(", "));
    Err(CniErrorCode::Environment.error(text))
}

fn incompatible_version_error(version: &str) -> CniError {
    let supported = CniVersion::ALL.map(|(_, text)| format!("{text:?}"));
    CniError {
        code: CniErrorCode::IncompatibleVersion,
        msg: "incompatible CNI versions".to_owned(),
        details: format!(
            "config is {version:?}, plugin supports [{}]",
            supported.join(" ")
        ),
    }
}

fn check_options(config: &Config) -> Result<(), CniError> {
    if config.is_gateway == Some(true) {
        return Err(CniErrorCode::Unsupported.error("Gateway functionality not supported"));
    }
    if config.ip_masq == Some(true) {
        return Err(CniErrorCode::Unsupported.error("IP Masquerading functionality not supported"));
    }

    let ipam = config.ipam.as_ref().and_then(|ipam| ipam.kind.as_deref());
    match ipam {
        None | Some("" | "weave-ipam") => Ok(()),
        Some(kind) => {
            let text = format!(
                "ipam.type {kind:?} is not supported: weave allocates the addresses itself; remove the option, and set \
                 ipam.subnet for another subnet"
            );
            Err(CniErrorCode::Unsupported.error(text))
        }
    }
}

/// Returns the value of a variable in `CNI_ARGS`, which has the form `NAME=VALUE;NAME=VALUE`.
fn argument<'a>(args: &'a str, name: &str) -> Option<&'a str> {
    let mut pairs = args.split(';').filter_map(|pair| pair.split_once('='));
    pairs.find(|(key, _)| *key == name).map(|(_, value)| value)
}

/// Returns the addresses that the user has chosen. The first of these sources that has any is used:
/// the capability `ips`, the variable `CNI_ARGS`, and the configuration's `args`.
fn chosen_addresses(config: &Config, args: &str) -> Result<Vec<ChosenAddress>, CniError> {
    let texts = config
        .runtime_config
        .as_ref()
        .and_then(|runtime| runtime.ips.clone())
        .filter(|ips| !ips.is_empty())
        .or_else(|| argument(args, "IP").map(split))
        .or_else(|| config.args.as_ref()?.cni.as_ref()?.ips.clone());

    parse_addresses(&texts.unwrap_or_default())
}

fn split(text: &str) -> Vec<String> {
    text.split([',', ' ']).map(str::to_owned).collect()
}

fn parse_addresses(texts: &[String]) -> Result<Vec<ChosenAddress>, CniError> {
    let given = texts.iter().filter(|text| !text.is_empty());
    given.map(|text| chosen_address(text)).collect()
}

fn chosen_address(text: &str) -> Result<ChosenAddress, CniError> {
    parse_chosen_address(text)
        .ok_or_else(|| CniErrorCode::Config.error(format!("invalid IP address {text:?}")))
}

/// Parses `ADDRESS` or `ADDRESS/LENGTH`.
fn parse_chosen_address(text: &str) -> Option<ChosenAddress> {
    let (ip, prefix) = text.split_once('/').unzip();
    let ip: IpAddr = ip.unwrap_or(text).parse().ok()?;
    let prefix: Option<u8> = prefix.map(str::parse).transpose().ok()?;

    let longest = if ip.is_ipv4() { 32 } else { 128 };
    let is_valid = prefix.is_none_or(|prefix| prefix <= longest);
    is_valid.then_some(ChosenAddress { ip, prefix })
}

fn chosen_mac(config: &Config, args: &str) -> Option<String> {
    config
        .runtime_config
        .as_ref()
        .and_then(|runtime| runtime.mac.clone())
        .filter(|mac| !mac.is_empty())
        .or_else(|| argument(args, "MAC").map(str::to_owned))
        .or_else(|| config.args.as_ref()?.cni.as_ref()?.mac.clone())
        .filter(|mac| !mac.is_empty())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn parse(variables: &str, config: &str) -> Result<CniRequest, CniError> {
        let variables = variables.replace(' ', "\0");
        let body = format!("{variables}\0\0{config}");
        CniRequest::parse(&PluginCall::parse(body.as_bytes()).unwrap()).map_err(|(error, _)| error)
    }

    const ADD: &str = "CNI_COMMAND=ADD CNI_CONTAINERID=abc CNI_NETNS=/run/netns/a CNI_IFNAME=eth0";

    #[test]
    fn a_minimal_request() {
        let request = parse(
            ADD,
            r#"{"name": "weave", "type": "weave-net", "ipam": null}"#,
        )
        .unwrap();

        assert_eq!(request.attachment.to_string(), "cni:weave:abc:eth0");
        assert_eq!(
            (request.version, request.netns.as_str()),
            (CniVersion::V0_1_0, "/run/netns/a")
        );
        assert!(request.addresses.is_empty() && request.mac.is_none() && !request.only_address);
    }

    #[test]
    fn errors_tell_what_is_wrong() {
        for (variables, config, code, text) in [
            (
                "CNI_COMMAND=EAT",
                "{}",
                CniErrorCode::Environment,
                "unknown CNI_COMMAND: EAT",
            ),
            (
                "CNI_COMMAND=ADD CNI_IFNAME=eth0",
                "{}",
                CniErrorCode::Environment,
                "required env variables missing: CNI_CONTAINERID, CNI_NETNS",
            ),
            (
                ADD,
                r#"{"cniVersion": "9.0.0"}"#,
                CniErrorCode::IncompatibleVersion,
                "incompatible CNI versions",
            ),
            (
                ADD,
                r#"{"isGateway": true}"#,
                CniErrorCode::Unsupported,
                "Gateway functionality not supported",
            ),
            (
                ADD,
                r#"{"name": "a:b"}"#,
                CniErrorCode::Config,
                "invalid network name",
            ),
            (ADD, "{", CniErrorCode::Decode, "failed to load netconf"),
            (
                ADD,
                r#"{"ipam": {"type": "dhcp"}}"#,
                CniErrorCode::Unsupported,
                "ipam.type \"dhcp\"",
            ),
            (
                ADD,
                r#"{"runtimeConfig": {"ips": ["10.32.0.256"]}}"#,
                CniErrorCode::Config,
                "invalid IP address \"10.32.0.256\"",
            ),
        ] {
            let error = parse(variables, config).unwrap_err();
            assert!(
                error.code == code && error.msg.starts_with(text),
                "{error:?}"
            );
        }
    }

    #[test]
    fn addresses_are_chosen_in_several_places() {
        let ips = |variables: &str, config: &str| -> Vec<String> {
            let request = parse(variables, config).unwrap();
            let text = |chosen: &ChosenAddress| match chosen.prefix {
                Some(prefix) => format!("{}/{prefix}", chosen.ip),
                None => chosen.ip.to_string(),
            };
            request.addresses.iter().map(text).collect()
        };
        let args = format!("{ADD} CNI_ARGS=IgnoreUnknown=1;IP=10.32.0.9;MAC=02:00:00:00:00:01");
        let capability = r#"{"runtimeConfig": {"ips": ["10.32.0.7/12", "fd00::7"], "mac": "02:00:00:00:00:02"}}"#;
        let annotation = r#"{"runtimeConfig": {"ips": [], "io.kubernetes.cri.pod-annotations": {"weave.works/ip": "10.32.0.8"}}}"#;

        assert_eq!(ips(&args, capability), ["10.32.0.7/12", "fd00::7"]);
        assert_eq!(ips(&args, "{}"), ["10.32.0.9"]);
        assert!(ips(ADD, annotation).is_empty());
        assert_eq!(
            parse(ADD, annotation)
                .unwrap()
                .annotated()
                .unwrap()
                .unwrap()
                .len(),
            1
        );
        assert_eq!(
            ips(ADD, r#"{"args": {"cni": {"ips": ["10.32.0.6"]}}}"#),
            ["10.32.0.6"]
        );

        let mac = |variables: &str, config: &str| parse(variables, config).unwrap().mac;
        assert_eq!(mac(&args, capability).as_deref(), Some("02:00:00:00:00:02"));
        assert_eq!(mac(&args, "{}").as_deref(), Some("02:00:00:00:00:01"));
    }
}
