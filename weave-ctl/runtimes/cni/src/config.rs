//! The network configuration that a CNI runtime passes to the plugin as JSON (control.md 5.3).
//! `Config` contains both the user's settings and the fields that the runtime adds for each call.
//! A `null` is treated like a missing value, except that a `null` list of attachments is empty.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use weave_types::address::Cidr;
use weave_types::network::{self, GatewayChoice, Network, NetworkName, NetworkSpec};

use crate::error::{CniError, CniErrorCode};

/// Configuration of one plugin, with the fields that runtimes add to it.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Config {
    pub(crate) cni_version: Option<String>,
    /// Name of the network.
    pub(crate) name: Option<String>,
    /// Named network of weave that containers join, instead of the default network.
    pub(crate) network: Option<String>,
    /// Whether the named network's containers are cut off from everything outside that network.
    pub(crate) internal: Option<bool>,
    /// MTU of the container's interface, in bytes; 0 or nothing for the MTU of the bridge.
    pub mtu: Option<u32>,
    /// Whether a container can reach itself through the address of a service.
    pub hairpin_mode: Option<bool>,
    pub(crate) is_gateway: Option<bool>,
    pub(crate) ip_masq: Option<bool>,
    pub ipam: Option<Ipam>,
    /// DNS settings, which are copied to the result unchanged.
    pub dns: Option<Map<String, Value>>,
    pub(crate) runtime_config: Option<RuntimeConfig>,
    pub(crate) args: Option<Args>,
    /// For CHECK and DEL, the result of the earlier ADD. For ADD, the result of the previous
    /// plugins in the chain.
    pub prev_result: Option<Value>,
    /// Attachments that exist, for GC; `None` if the runtime has sent no list.
    #[serde(
        rename = "cni.dev/valid-attachments",
        default,
        deserialize_with = "list"
    )]
    pub(crate) valid_attachments: Option<Vec<ValidAttachment>>,
    /// The same list as `valid_attachments`, under the name that the CNI specification first used.
    /// libcni 1.2.3 and later send both.
    #[serde(rename = "cni.dev/attachments", default, deserialize_with = "list")]
    pub(crate) attachments: Option<Vec<ValidAttachment>>,
}

impl Config {
    /// Returns `ipam.subnet`.
    pub(crate) fn subnet(&self) -> Result<Option<Cidr>, CniError> {
        self.ipam
            .as_ref()
            .and_then(|ipam| ipam.subnet.as_deref())
            .filter(|text| !text.is_empty())
            .map(Cidr::parse_subnet)
            .transpose()
            .map_err(|error| CniErrorCode::Config.error(format!("ipam.subnet: {error}")))
    }

    /// Returns the named network that containers join; `None` for the default network.
    pub(crate) fn network_spec(&self) -> Result<Option<NetworkSpec>, CniError> {
        match self.network.as_deref() {
            None | Some(network::DEFAULT) if self.internal == Some(true) => {
                Err(CniErrorCode::Config
                    .error("only a named network can be internal: add the option \"network\""))
            }
            None | Some(network::DEFAULT) => Ok(None),
            Some(name) => Ok(Some(NetworkSpec {
                name: name
                    .parse::<NetworkName>()
                    .map_err(|error| CniErrorCode::Config.error(error))?,
                subnet: self.subnet()?,
                internal: self.internal,
                gateway: GatewayChoice::Automatic,
            })),
        }
    }

    /// Adopts the subnet of a named network. If the network is internal, also removes all routes,
    /// so that containers get no default route.
    pub(crate) fn adapt_to(&mut self, network: &Network) {
        let ipam = self.ipam.get_or_insert_default();
        ipam.subnet = Some(network.subnet.to_string());
        if network.internal {
            ipam.routes = Some(Vec::new());
        }
    }

    /// Returns the attachments that GC must keep; `None` if the runtime has sent no list.
    #[must_use]
    pub fn valid_attachments(&self) -> Option<&[ValidAttachment]> {
        self.valid_attachments
            .as_deref()
            .or(self.attachments.as_deref())
    }

    /// Returns a configuration that has only these labels.
    pub(crate) fn with_labels(labels: impl Iterator<Item = (String, String)>) -> Self {
        let labels = labels.map(|(key, value)| Label { key, value });
        let cni = Some(CniArgs {
            labels: Some(labels.collect()),
            ..CniArgs::default()
        });
        Self {
            args: Some(Args { cni }),
            ..Self::default()
        }
    }

    /// Returns the labels in `args.cni.labels` (CNI's CONVENTIONS.md), for network policy.
    #[must_use]
    pub fn labels(&self) -> BTreeMap<String, String> {
        let labels = self
            .args
            .as_ref()
            .and_then(|args| args.cni.as_ref()?.labels.clone());
        labels
            .into_iter()
            .flatten()
            .map(|label| (label.key, label.value))
            .collect()
    }
}

/// Reads a list of attachments. `null` counts as an empty list, because Go writes empty lists that
/// way.
fn list<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    Ok(Some(Option::deserialize(from)?.unwrap_or_default()))
}

/// Settings of address allocation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub struct Ipam {
    /// Plugin that allocates addresses; weave itself by default.
    #[serde(rename = "type")]
    pub(crate) kind: Option<String>,
    /// Subnet to allocate from, instead of the default subnet.
    pub subnet: Option<String>,
    pub gateway: Option<IpAddr>,
    /// Routes of the container. If missing, the container gets a default route.
    pub routes: Option<Vec<Route>>,
}

/// Route of the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct Route {
    pub dst: IpNetwork,
    /// Next hop; the gateway if missing.
    pub gw: Option<IpAddr>,
}

/// Values of the capabilities that the configuration declares.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct RuntimeConfig {
    pub(crate) ips: Option<Vec<String>>,
    pub(crate) mac: Option<String>,
    pub(crate) bandwidth: Option<Bandwidth>,
    #[serde(rename = "io.kubernetes.cri.pod-annotations")]
    pub(crate) annotations: Option<BTreeMap<String, String>>,
}

/// Value of the capability `bandwidth`: rates in bits per second, bursts in bits. containerd
/// capitalises the keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Bandwidth {
    #[serde(alias = "IngressRate")]
    ingress_rate: Option<u64>,
    #[serde(alias = "IngressBurst")]
    ingress_burst: Option<u64>,
    #[serde(alias = "EgressRate")]
    egress_rate: Option<u64>,
    #[serde(alias = "EgressBurst")]
    egress_burst: Option<u64>,
}

impl Config {
    /// Returns the rate in bits per second and the burst in bytes, of traffic to the container and
    /// from it. A value that is not set is 0.
    #[must_use]
    pub fn bandwidth(&self) -> [(u64, u64); 2] {
        let runtime = self.runtime_config.as_ref();
        let given = runtime
            .and_then(|runtime| runtime.bandwidth)
            .unwrap_or_default();

        // Kubernetes has no setting for bursts, and its runtimes pass a huge placeholder instead.
        // Ignore it, or hundreds of megabytes could exceed the limit.
        [
            (given.ingress_rate, given.ingress_burst),
            (given.egress_rate, given.egress_burst),
        ]
        .map(|(rate, burst)| {
            let burst = burst.filter(|bits| *bits < i32::MAX as u64);
            (rate.unwrap_or(0), burst.unwrap_or(0) / 8)
        })
    }
}

/// Field `args` of the configuration: labels, and an older way than [`RuntimeConfig`] to choose
/// addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Args {
    pub(crate) cni: Option<CniArgs>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
struct Label {
    key: String,
    value: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct CniArgs {
    labels: Option<Vec<Label>>,
    pub(crate) ips: Option<Vec<String>>,
    pub(crate) mac: Option<String>,
}

/// Interface that a runtime still knows.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct ValidAttachment {
    #[serde(rename = "containerID")]
    pub(crate) container: String,
    pub(crate) ifname: String,
}
