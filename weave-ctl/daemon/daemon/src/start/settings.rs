//! Builds the configuration of each part of the daemon from the launch options.

use std::sync::Arc;

use futures_util::FutureExt as _;
use weave_compat::http::{ControlRouteState, DnsAddress, HasEnded};
use weave_config::Mtu;
use weave_membership::passwords::Passwords;
use weave_membership::roster::SecretKey;
use weave_node::{AddressConfig, HostKey};
use weave_node_handle::NodeHandle;
use weave_node_handle::peer_names::ParsedPeers;
use weave_types::name::PeerName;

use super::saved_state::InitialPeers;
use crate::options::LaunchOptions;

/// Returns the settings of the reconciler, which manages this host's kernel state.
pub(super) fn host(
    options: &LaunchOptions,
    name: PeerName,
    is_encrypted: bool,
) -> weave_reconciler::Config {
    weave_reconciler::Config {
        name,
        options: Arc::clone(&options.config),
        uses_docker: options.docker_api.is_some(),
        is_kubernetes: options.kubernetes.is_some(),
        has_host_key: options.host_key == Some(true),
        mtu: match options.config.mtu {
            Mtu::Auto => None,
            Mtu::Bytes(bytes) => Some(bytes.into()),
        },
        range: options.ipam.as_ref().map(|ipam| ipam.range),
        ipv6: options.ipv6(),
        traffic: options.traffic(),
        dns_redirect: options.dns.as_ref().and_then(|dns| dns.redirected_port),
        udp_port_user: None,
        is_encrypted,
        has_new_password: options.has_new_password,
        policy: options.policy.clone(),
        paths: options.paths.clone(),
    }
}

/// Returns the settings of the node.
pub(super) fn node(
    options: &LaunchOptions,
    initial: &InitialPeers,
    passwords: Option<Passwords>,
    host_key: HostKey,
    paths: &weave_paths::Config,
) -> weave_node::Config {
    // The node advertises only IP addresses. Host names in the option are used only in join tokens.
    let advertised = ParsedPeers::new(&options.config.advertise_address, options.config.port).known;

    // On Kubernetes, the list of nodes decides who may connect.
    let is_protected = passwords.is_some()
        || matches!(host_key, HostKey::Saved(_))
        || options.kubernetes.is_some();

    weave_node::Config {
        refuses_strangers: !is_protected && !options.admits_strangers,
        nickname: options.nickname.clone(),
        is_name_given: options.name.is_some(),
        discovery: !options.config.no_discovery,
        advertised: advertised.iter().map(|peer| peer.addr).collect(),
        conn_limit: options.config.conn_limit as usize,
        full_mesh_limit: options.config.full_mesh_limit as usize,
        targets: initial.targets.clone(),
        passwords,
        host_key,
        node_key: options.kubernetes.is_some().then(SecretKey::generate),
        addresses: options.ipam.as_ref().map(|ipam| AddressConfig {
            range: ipam.range,
            default_subnet: ipam.default_subnet,
            init: ipam.init.clone(),
        }),
        ipv6: options.ipv6(),
        domain: options.dns.as_ref().map(|dns| dns.domain.clone()),
        policy: weave_node::policy::Config {
            is_kubernetes: options.policy.kubernetes,
            inherited: weave_reconciler::policy::inherited_rules(&options.paths.bpf_dir),
            ipv6: options.ipv6(),
        },
        paths: paths.clone(),
        seed: rand::random(),
        secrets: weave_mesh::secrets::SecretSource::System,
    }
}

/// Returns the state of the HTTP routes that the node answers.
pub(super) fn control(
    options: &LaunchOptions,
    node: &NodeHandle,
    dns: Option<weave_dns_server::server::DnsServerHandle>,
) -> ControlRouteState {
    let docker = options.docker_api.clone();
    let has_ended: HasEnded = Arc::new(move |id| {
        let docker = docker.clone();
        let id = id.to_owned();
        async move {
            match docker {
                Some(docker) => weave_docker::has_ended(&docker, &id).await,
                None => false,
            }
        }
        .boxed()
    });

    ControlRouteState {
        node: node.clone(),
        port: options.config.port,
        default_subnet: options.ipam.as_ref().map(|ipam| ipam.default_subnet),
        domain: options.dns.as_ref().map(|dns| dns.domain.clone()),
        dns_lookup_address: dns
            .clone()
            .map(|server| -> DnsAddress { Arc::new(move || server.lookup_address()) }),
        dns_address: dns.map(|server| -> DnsAddress { Arc::new(move || server.address()) }),
        has_ended,
    }
}
