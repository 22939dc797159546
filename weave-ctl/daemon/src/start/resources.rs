//! Second phase of the start: opens sockets and creates overlays. Checks come first; changes to the host are undone
//! if a later step fails.

use std::path::Path;

use anyhow::Context;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use weave_api::http::{CONTROL_SOCKET, Guard, Listener};
use weave_dns::server::Server;
use weave_dns::zone::SharedZone;
use weave_mesh::transport;
use weave_net::firewall::mesh_ports;
use weave_net::{Netlink, bridge, ipv6};
use weave_types::name::{PeerName, ShortId};

use crate::event::{Event, Events};
use crate::mtu::Mtu;
use crate::options::{LaunchOptions, Mtu as MtuOption};
use crate::overlays::Overlays;
use crate::port_rules::PortRules;
use crate::{dns, endpoints};

/// Listening sockets of the mesh and the HTTP APIs.
pub(super) struct Listeners {
    pub(super) mesh: TcpListener,
    /// Control, status and metrics.
    pub(super) http: [Vec<Listener>; 3],
}

/// Results of the first steps, which leave nothing on the host to undo except firewall rules.
struct Preflight {
    listeners: Listeners,
    docker: weave_docker::service::Prepared,
    mtu: Mtu,
}

/// Sockets, overlays and servers that the daemon uses.
pub(super) struct Resources {
    pub(super) port_rules: PortRules,
    pub(super) listeners: Listeners,
    pub(super) docker: weave_docker::service::Prepared,
    pub(super) mtu: Mtu,
    pub(super) events: (Events, mpsc::Receiver<Event>),
    pub(super) overlays: Overlays,
    pub(super) zone: SharedZone,
    pub(super) dns: Option<Server>,
}

impl Resources {
    /// Opens all resources. If that fails on a host without a weave bridge, the host is left as it was.
    pub(super) async fn open(
        options: &mut LaunchOptions,
        nl: &Netlink,
        local: (PeerName, ShortId),
        has_bridge: bool,
        is_encrypted: bool,
    ) -> anyhow::Result<Self> {
        // Installed before any port is opened.
        let port_rules = PortRules::install(nl, options, is_encrypted).await;
        let preflight = match Preflight::new(options, nl, is_encrypted).await {
            Ok(preflight) => preflight,
            Err(error) => {
                if !has_bridge {
                    remove_port_rules(nl).await;
                }
                return Err(error);
            }
        };
        check_ipv6(options, nl, &preflight.mtu).await;
        match Self::create(options, nl, local, port_rules, preflight).await {
            Err(error) if !has_bridge => {
                undo_start(options, nl).await;
                Err(error)
            }
            created => created,
        }
    }

    async fn create(
        options: &LaunchOptions,
        nl: &Netlink,
        local: (PeerName, ShortId),
        port_rules: PortRules,
        mut preflight: Preflight,
    ) -> anyhow::Result<Self> {
        let events = Events::new();
        let overlays = Overlays::make(options, nl, &events.0, local, preflight.mtu.bytes).await?;
        let zone = SharedZone::default();
        let dns = dns::start(options, nl, zone.clone()).await?;
        // This is the last step that can fail, because it ends the standby process, which has answered Docker so far.
        preflight.docker.listen()?;
        Ok(Self {
            port_rules,
            listeners: preflight.listeners,
            docker: preflight.docker,
            mtu: preflight.mtu,
            events,
            overlays,
            zone,
            dns,
        })
    }
}

impl Preflight {
    async fn new(options: &LaunchOptions, nl: &Netlink, is_encrypted: bool) -> anyhow::Result<Self> {
        let listeners = listen(options).await?;
        let docker = weave_docker::service::Prepared::new(endpoints::docker_settings(options)).await?;
        let mtu = match options.mtu {
            MtuOption::Bytes(bytes) => Mtu::fixed(bytes.into()),
            MtuOption::Auto => Mtu::auto(nl, &options.bridge, is_encrypted).await?,
        };
        Ok(Self {
            listeners,
            docker,
            mtu,
        })
    }
}

/// Turns the IPv6 addresses of containers off if the kernel or the MTU does not allow them.
async fn check_ipv6(options: &mut LaunchOptions, nl: &Netlink, mtu: &Mtu) {
    let problem = if options.ipv6().is_none() {
        return;
    } else if !ipv6::is_supported(nl.ns()).await {
        "the kernel of this host does not support IPv6".to_owned()
    } else if mtu.bytes < ipv6::MIN_MTU {
        let (bytes, reason) = (mtu.bytes, &mtu.reason);
        format!(
            "they need an MTU of {} bytes, and it is {bytes} ({reason})",
            ipv6::MIN_MTU
        )
    } else {
        return;
    };
    tracing::warn!("containers get no IPv6 addresses: {problem}");
    if let Some(ipam) = &mut options.ipam {
        ipam.ipv6 = None;
    }
}

async fn listen(options: &LaunchOptions) -> anyhow::Result<Listeners> {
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
    let guarded = |listeners: Vec<Listener>| -> Vec<Listener> {
        let guarded = listeners
            .into_iter()
            .map(|listener| listener.guarded(guard.clone()));
        guarded.collect()
    };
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
    Ok(Listeners { mesh, http })
}

/// Removes the bridge, firewall rules and BPF state after a failed first start. State files stay, as they contain the
/// peer name.
async fn undo_start(options: &LaunchOptions, nl: &Netlink) {
    if let Err(error) = bridge::delete_all(nl, &options.bridge).await {
        tracing::warn!("{error}");
    }
    remove_port_rules(nl).await;
    let pins = &options.paths.bpf_dir;
    match std::fs::remove_dir_all(pins) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!("cannot remove {}: {error}", pins.display());
        }
        _ => {}
    }
}

async fn remove_port_rules(nl: &Netlink) {
    if let Err(error) = mesh_ports::clear(nl.ns()).await {
        tracing::warn!("{error}");
    }
}
