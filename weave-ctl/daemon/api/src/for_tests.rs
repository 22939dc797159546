//! A real node for tests of the HTTP interface and its clients. It has no host and no peers, and
//! its saves succeed at once.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use axum::Router;
use futures_util::FutureExt as _;
use weave_api_types::Report;
use weave_compat::http::{ControlRouteState, ReportSource, StatusSource};
use weave_ipam::mode::InitMode;
use weave_node::{
    AddressConfig, Config, Node, NodeInput, NodeOutput, PeerIdentity, SavedNodeState, Time,
};
use weave_node_handle::NodeInbox;
use weave_paths::mtu::Mtu;
use weave_types::name::PeerName;

use crate::http::{HealthState, control_router};

/// ID of a container that Docker reports as ended.
pub const ENDED: &str = "ended";

/// Returns the settings of a single host that owns 10.32.0.0/12.
#[must_use]
pub fn config() -> Config {
    let name = PeerName::from_u64(1).unwrap();
    let range = "10.32.0.0/12".parse().unwrap();
    Config {
        nickname: "host1".to_owned(),
        is_name_given: true,
        advertised: Vec::new(),
        discovery: true,
        conn_limit: 0,
        refuses_strangers: false,
        full_mesh_limit: usize::MAX,
        targets: weave_node::PeersToDial::default(),
        passwords: None,
        host_key: Default::default(),
        node_key: None,
        addresses: Some(AddressConfig {
            range,
            default_subnet: range,
            init: InitMode::Seed(vec![name]),
        }),
        ipv6: None,
        domain: Some("weave.local.".to_owned()),
        policy: weave_node::policy::Config::default(),
        paths: weave_paths::Config {
            name,
            port: 6783,
            is_encrypted: false,
            no_fastdp: None,
            has_sleeve: true,
            rekey_after: Duration::from_secs(3600),
            has_aes: false,
            is_open_vswitch: false,
            trusted_subnets: Default::default(),
            mtu: Mtu::fixed(1376),
            inherited: BTreeMap::new(),
        },
        seed: 1,
        secrets: weave_mesh::secrets::SecretSource::System,
    }
}

/// Returns the settings of a host without address allocation and WeaveDNS.
#[must_use]
pub fn bare_config() -> Config {
    Config {
        addresses: None,
        domain: None,
        ..config()
    }
}

/// Starts a node, which runs as long as the result or a clone of it exists.
#[must_use]
pub fn start(config: Config) -> ControlRouteState {
    let (node, inbox) = weave_node_handle::channel();
    let control = ControlRouteState {
        node,
        port: config.paths.port,
        default_subnet: config
            .addresses
            .as_ref()
            .map(|addresses| addresses.default_subnet),
        domain: config.domain.clone(),
        dns_lookup_address: Some(Arc::new(|| "172.17.0.1:53".parse().unwrap())),
        dns_address: Some(Arc::new(|| "172.17.0.1:53".parse().unwrap())),
        has_ended: Arc::new(|id| std::future::ready(id == ENDED).boxed()),
    };

    tokio::spawn(run(config, inbox));
    control
}

async fn run(config: Config, mut inbox: NodeInbox) {
    let started = Instant::now();
    let time = || Time {
        since_boot: Duration::ZERO,
        now: started.elapsed(),
        unix_ms: 1_700_000_000_000,
    };
    let saved = SavedNodeState {
        identity: PeerIdentity::new(config.paths.name),
        addresses: None,
        values: BTreeMap::new(),
    };
    let mut node = Node::new(time(), config, saved).unwrap();

    loop {
        node.flush(time());
        let outputs = node.take_outputs();
        let wait = if outputs.is_empty() {
            Duration::from_millis(20)
        } else {
            Duration::ZERO
        };

        for output in outputs {
            match output {
                NodeOutput::Answer(id, result) => inbox.answer(id, result),
                NodeOutput::Save(_) => node.handle(time(), NodeInput::Saved(Ok(()))),
                NodeOutput::FindAttached => node.handle(time(), NodeInput::Attached(Vec::new())),
                _ => {}
            }
        }

        match tokio::time::timeout(wait, inbox.next()).await {
            Ok(Some(input)) => node.handle(time(), input),
            Ok(None) => return,
            Err(_) => {}
        }
    }
}

/// Returns a source of status that always has this report.
#[must_use]
pub fn recorded(report: Report) -> HealthState {
    healthy(Arc::new(move |_| {
        std::future::ready(Ok(report.clone())).boxed()
    }))
}

fn healthy(report: ReportSource) -> HealthState {
    let is_ready = Arc::new(AtomicBool::new(true));
    HealthState {
        status: StatusSource { report, is_ready },
        joined: tokio::sync::watch::channel(Ok(())).1,
    }
}

/// Returns the control routes of a node, with its own report.
pub fn router(control: &ControlRouteState) -> Router {
    let node = control.node.clone();
    let report = move |detail| {
        let node = node.clone();
        async move { Ok(node.report(detail).await?.report) }.boxed()
    };
    control_router(control.clone(), healthy(Arc::new(report)))
}

/// Returns the control routes of a new node, with a recorded report.
pub fn router_with(report: Report) -> Router {
    control_router(start(config()), recorded(report))
}
