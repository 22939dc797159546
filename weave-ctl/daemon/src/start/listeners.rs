//! Listening sockets: the mesh, the HTTP interfaces and WeaveDNS.

use std::path::Path;

use anyhow::Context;
use tokio::net::TcpListener;
use weave_api::http::{CONTROL_SOCKET, Guard, Listener};
use weave_dns::answer::LocalDomain;
use weave_dns::server::{Config, Listen, PORT, Server};
use weave_handle::NodeHandle;
use weave_mesh::transport;

use crate::options::LaunchOptions;

/// Listening sockets of the mesh and the HTTP APIs.
pub(super) struct Listeners {
    pub(super) mesh: TcpListener,
    /// Control, status and metrics.
    pub(super) http: [Vec<Listener>; 3],
}

impl Listeners {
    pub(super) async fn open(options: &LaunchOptions) -> anyhow::Result<Self> {
        let mesh = transport::listen(options.host, options.port).with_context(|| {
        format!(
            "cannot listen for peers on TCP port {}: is another weave running on this host? Choose another \
             port with --port",
            options.port
        )
    })?;
        let guard = Guard {
            bridge: options.bridge.clone(),
            ranges: options.ipam.iter().flat_map(|ipam| ipam.ranges()).collect(),
        };
        let guarded = |all: Vec<Listener>| all.into_iter().map(|one| one.guarded(guard.clone())).collect();
        let mut control = Listener::bind_all(&options.http_addr).await?;
        // Unix socket for users in the group that owns it, in addition to root.
        let socket = options.paths.run_dir.join(CONTROL_SOCKET);
        let is_given = |address: &str| Path::new(address.trim()) == socket;
        if !control.is_empty() && !options.http_addr.split(',').any(is_given) {
            match Listener::bind(&socket.to_string_lossy()).await {
                Ok(listener) => control.extend(listener),
                Err(error) => tracing::warn!("{error}"),
            }
        }
        let http = [
            guarded(control),
            guarded(Listener::bind_all(&options.status_addr).await?),
            // Not guarded: metrics are often read by a Prometheus in a container.
            Listener::bind_all(&options.metrics_addr).await?,
        ];
        for (what, address) in [("control", &options.http_addr), ("status", &options.status_addr)] {
            if !address.is_empty() {
                tracing::info!("Listening for HTTP {what} messages on {address}");
            }
        }
        Ok(Self { mesh, http })
    }
}

/// Starts the DNS server, unless WeaveDNS is disabled. The host tells it the addresses that containers can reach.
pub(super) fn start_dns(options: &LaunchOptions, node: &NodeHandle) -> anyhow::Result<Option<Server>> {
    let Some(dns) = &options.dns else { return Ok(None) };
    let config = Config {
        local: LocalDomain::new(&dns.domain, dns.ttl)?,
        listen: dns.listen.map_or(Listen::Follow(PORT), Listen::At),
        fallback_timeout: dns.fallback_timeout,
        resolv_conf: dns.resolv_conf.clone(),
        upstream_port: PORT,
    };
    // Queries may arrive before the node runs.
    node.zone().write().gaps = weave_dns::gaps::Gaps::Everything;
    node.zone().write().awaits_docker = !options.docker_api.is_empty();
    let started = Server::start(config, node.zone().clone());
    started.map(Some).context("Unable to start dns server")
}
