//! Listening sockets: the mesh, the HTTP interfaces and WeaveDNS.
//!
//! An unprivileged user can bind one of the daemon's ports first, and that must not keep the daemon
//! from starting. `Listeners` therefore contains futures that resolve once their port is free, and
//! `PortConflicts` records which ports are still occupied.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::watch;
use weave_dns_server::answer::LocalDomain;
use weave_dns_server::server::{Config, DnsListenMode, DnsServer, PORT, REDIRECTED_PORT};
use weave_firewall::dns_redirect;
use weave_http::{CONTROL_SOCKET, HttpGuard, Listener};
use weave_netlink::{NetError, Netlink};
use weave_node_handle::NodeHandle;
use weave_sockets::{SocketClaim, SocketKey, ports};
use weave_transport as transport;

use crate::options::LaunchOptions;
use crate::standby::host_dns::{DnsHandover, release_dns_port};

/// Interval between attempts to get a port that another user occupies.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Ports for WeaveDNS if its preferred one is occupied. They are above the kernel's default range
/// of ephemeral ports.
const SPARE_DNS_PORTS: RangeInclusive<u16> = 61_000..=u16::MAX;

/// A future that yields a listener: at once if its port is free, otherwise after the process that
/// occupies the port has closed it.
pub(super) type Pending<T> = BoxFuture<'static, T>;

/// Ports of the daemon that unprivileged users occupy. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct PortConflicts(watch::Sender<BTreeSet<String>>);

impl PortConflicts {
    /// Returns a sentence for each conflict.
    pub(crate) fn describe(&self) -> BTreeSet<String> {
        self.0.borrow().clone()
    }

    fn add(&self, text: String) {
        tracing::warn!(error = %text, "port conflict");
        self.0.send_if_modified(|all| all.insert(text));
    }

    /// Returns the user who occupies sleeve's UDP port, and records that conflict.
    pub(super) fn check_udp(&self, port: u16) -> Option<u32> {
        let uid = ports::unprivileged_udp_user(port).unwrap_or_else(|error| {
            tracing::warn!(%error, port, "cannot tell who occupies the UDP port");
            None
        })?;
        self.add(format!(
            "a process of user {uid} occupied UDP port {port} when weave started, so sleeve uses TCP. \
             Find it with 'ss -uap sport = {port}', stop it, and run 'weave restart'"
        ));
        Some(uid)
    }

    /// Opens a listener with `bind`, or keeps trying if an unprivileged user occupies the TCP port
    /// of `address`.
    async fn open<T, Bound>(
        &self,
        address: &str,
        bind: impl Fn() -> Bound + Send + 'static,
    ) -> io::Result<Pending<T>>
    where
        T: Send + 'static,
        Bound: Future<Output = io::Result<T>> + Send,
    {
        match bind().await {
            Err(error) if ports::is_tcp_conflict_with_user(address, &error) => {}
            bound => return Ok(std::future::ready(bound?).boxed()),
        }

        let text = format!(
            "another user's process occupies TCP {address}. Find it with 'ss -tap' and stop it; weave then listens there"
        );
        self.add(text.clone());

        let conflicts = self.0.clone();
        Ok(Box::pin(async move {
            loop {
                tokio::time::sleep(RETRY_INTERVAL).await;
                if let Ok(listener) = bind().await {
                    conflicts.send_if_modified(|all| all.remove(&text));
                    return listener;
                }
            }
        }))
    }

    /// Opens HTTP listeners on a comma-separated list of addresses.
    async fn open_http(
        &self,
        addresses: &str,
        guard: Option<&HttpGuard>,
    ) -> anyhow::Result<Vec<Pending<Listener>>> {
        let mut listeners = Vec::new();
        for address in addresses
            .split(',')
            .map(str::trim)
            .filter(|address| !address.is_empty())
        {
            let owned = address.to_owned();
            let guard = guard.cloned();
            listeners.push(
                self.open(address, move || bind_http(owned.clone(), guard.clone()))
                    .await?,
            );
        }
        Ok(listeners)
    }
}

async fn bind_http(address: String, guard: Option<HttpGuard>) -> io::Result<Listener> {
    let listener = Listener::bind(&address)
        .await
        .map_err(|error| io::Error::new(error.source.kind(), error.to_string()))?
        .ok_or(io::ErrorKind::InvalidInput)?;
    Ok(match guard {
        Some(guard) => listener.guarded(guard),
        None => listener,
    })
}

async fn bind_reader(run_dir: &Path) -> io::Result<Listener> {
    let socket = run_dir.join(weave_api::http::READER_SOCKET);
    socket.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    bind_http(socket.display().to_string(), None).await
}

/// Listening sockets of the mesh and the HTTP APIs.
pub(super) struct Listeners {
    pub(super) mesh: Pending<(TcpListener, SocketClaim)>,
    /// HTTP listeners, in this order: control API, status API, metrics, and the socket for
    /// `kubectl weave`.
    pub(super) http: [Vec<Pending<Listener>>; 4],
}

impl Listeners {
    pub(super) async fn open(
        options: &LaunchOptions,
        conflicts: &PortConflicts,
    ) -> anyhow::Result<Self> {
        let weave_config::Config { host, port, .. } = *options.config;
        let address = SocketAddr::new(host.unwrap_or(Ipv6Addr::UNSPECIFIED.into()), port);
        let bind_mesh = move || async move {
            let (listener, claim) = weave_sockets::open(SocketKey::Tcp(address), || {
                transport::listen(host, port)?.into_std()
            })?;
            Ok((TcpListener::from_std(listener)?, claim))
        };
        let mesh = conflicts.open(&address.to_string(), bind_mesh).await.with_context(|| {
            format!(
                "cannot listen for peers on TCP port {port}: is another weave running on this host? Choose another \
                 port with --port"
            )
        })?;

        let guard = HttpGuard {
            bridge: options.config.weave_bridge.clone(),
            ranges: options.ipam.iter().flat_map(|ipam| ipam.ranges()).collect(),
        };
        let mut control = conflicts
            .open_http(&options.config.http_addr, Some(&guard))
            .await?;

        // Commands prefer this socket, which only root and the group that owns it can open.
        let socket = options.paths.run_dir.join(CONTROL_SOCKET);
        let is_given = options
            .config
            .http_addr
            .split(',')
            .any(|address| Path::new(address.trim()) == socket);
        if !control.is_empty() && !is_given {
            match bind_http(socket.display().to_string(), None).await {
                Ok(listener) => control.push(std::future::ready(listener).boxed()),
                Err(error) => tracing::warn!(%error, "cannot open the control socket"),
            }
        }

        let mut reader = Vec::new();
        if options.kubernetes.is_some() {
            match bind_reader(&options.paths.run_dir).await {
                Ok(listener) => reader.push(std::future::ready(listener).boxed()),
                Err(error) => tracing::warn!(%error, "cannot open the socket for 'kubectl weave'"),
            }
        }

        let http = [
            control,
            conflicts
                .open_http(&options.config.status_addr, Some(&guard))
                .await?,
            // The guard would refuse requests from containers, and Prometheus often runs in one, so
            // the metrics listener has none.
            conflicts
                .open_http(&options.config.metrics_addr, None)
                .await?,
            reader,
        ];

        for (what, address) in [
            ("control", &options.config.http_addr),
            ("status", &options.config.status_addr),
        ] {
            if !address.is_empty() {
                tracing::info!("Listening for HTTP {what} messages on {address}");
            }
        }

        Ok(Self { mesh, http })
    }
}

/// Starts the DNS server, unless WeaveDNS is disabled. The reconciler later tells the server which
/// of this host's addresses containers can reach.
pub(super) fn start_dns(
    options: &LaunchOptions,
    node: &NodeHandle,
) -> anyhow::Result<Option<DnsServer>> {
    let has_fallback = options.dns.is_some() && options.standby && options.docker_api.is_some();
    if !has_fallback {
        release_dns_port(&options.paths.run_dir);
    }
    let Some(dns) = &options.dns else {
        return Ok(None);
    };

    let config = Config {
        local: LocalDomain::new(&dns.domain, dns.ttl)?,
        listen: match dns.listen {
            Some(address) => DnsListenMode::At(address),
            None => dns
                .redirected_port
                .map_or(DnsListenMode::Follow(PORT), DnsListenMode::Redirected),
        },
        fallback_timeout: dns.fallback_timeout,
        resolv_conf: dns.resolv_conf.clone(),
        upstream_port: PORT,
        awaits_policy: weave_reconciler::policy::inherited_rules(&options.paths.bpf_dir).is_some(),
    };

    // Queries may arrive before the node has filled the zone, so mark the zone as incomplete.
    node.zone().write().gaps = weave_names::gaps::ZoneGaps::Everything;
    node.zone().write().awaits_docker = options.docker_api.is_some();
    let started = DnsServer::start(config.clone(), node.zone().clone());
    let server = started.context("Unable to start dns server")?;

    if has_fallback && let Some(docker) = options.docker_api.clone() {
        let run_dir = options.paths.run_dir.clone();
        server.handle().observe(config, move |settings| {
            let docker = docker.clone();
            DnsHandover { docker, settings }.write(&run_dir);
        });
    }
    Ok(Some(server))
}

/// Moves WeaveDNS from port 53 to another port, to which the firewall redirects queries. Does
/// nothing if the user has chosen a listen address. Only hosts with a host key do this, because
/// they need not behave like Weave Net.
pub(super) async fn leave_dns_port_free(options: &mut LaunchOptions, nl: &Netlink) {
    let traffic = options.traffic();
    let Some(dns) = options.dns.as_mut().filter(|dns| dns.listen.is_none()) else {
        return;
    };

    let support = dns_redirect::check_support(nl.ns(), &traffic, REDIRECTED_PORT).await;
    if let Err(error) = &support
        && !is_transient(error)
    {
        tracing::warn!(
            %error, "WeaveDNS binds port {PORT}. To leave it free, install nftables and the kernel module nft_socket"
        );
        return;
    }

    dns.redirected_port = Some(choose_dns_port(REDIRECTED_PORT));
    // The previous daemon may have listened on port 53 and passed its sockets on. Close them, or
    // they would receive queries that nobody reads.
    weave_sockets::release(
        |key, _| matches!(key, SocketKey::Tcp(address) | SocketKey::Udp(address, _) if address.port() == PORT),
    );
    if let Err(error) = support {
        tracing::warn!(%error, "WeaveDNS may get no queries for port {PORT} until nft works again");
    }
}

/// Returns whether `nft` timed out or ran out of resources. Such a failure does not mean that the
/// host cannot redirect DNS queries.
fn is_transient(error: &NetError) -> bool {
    let NetError::Kernel { source, .. } = error else {
        return false;
    };
    let is_out_of_resources = matches!(
        source.raw_os_error(),
        Some(libc::EAGAIN | libc::ENOMEM | libc::EMFILE | libc::ENFILE)
    );
    is_out_of_resources || source.kind() == io::ErrorKind::TimedOut
}

/// Returns the first port that is free for both UDP and TCP, starting with `preferred`. A port
/// whose sockets were inherited from the previous daemon counts as free.
fn choose_dns_port(preferred: u16) -> u16 {
    let inherited = weave_sockets::snapshot();
    std::iter::once(preferred)
        .chain(SPARE_DNS_PORTS)
        .find(|port| {
            let own = SocketAddr::from((Ipv4Addr::LOCALHOST, *port));
            let any = SocketAddr::from((Ipv4Addr::UNSPECIFIED, *port));
            let has_udp = inherited.contains_key(&SocketKey::Udp(own, 0))
                || std::net::UdpSocket::bind(any).is_ok();
            let has_tcp = inherited.contains_key(&SocketKey::Tcp(own))
                || std::net::TcpListener::bind(any).is_ok();
            has_udp && has_tcp
        })
        .unwrap_or(preferred)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_hanging_nft_is_no_reason_to_bind_port_53() {
        let failure = |source: io::Error| NetError::Kernel {
            action: String::new(),
            source,
        };

        assert!(is_transient(&failure(io::ErrorKind::TimedOut.into())));
        assert!(is_transient(&failure(io::Error::from_raw_os_error(
            libc::EAGAIN
        ))));
        assert!(!is_transient(&failure(io::Error::other("refused"))));
        assert!(!is_transient(&NetError::NoProgram("nft")));
    }

    #[test]
    fn dns_avoids_an_occupied_port() {
        let udp = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();

        for occupied in [udp.local_addr().unwrap(), tcp.local_addr().unwrap()] {
            let chosen = choose_dns_port(occupied.port());
            assert_ne!(chosen, occupied.port());
            assert!(SPARE_DNS_PORTS.contains(&chosen));
        }
    }

    #[tokio::test]
    async fn every_address_of_a_list_gets_a_listener() {
        let dir = tempfile::tempdir().unwrap();
        let socket = dir.path().join("s");
        let conflicts = PortConflicts::default();
        let list = format!("127.0.0.1:0, ,{}", socket.display());

        let listeners = conflicts.open_http(&list, None).await.unwrap();

        assert_eq!(listeners.len(), 2);
        assert_eq!(
            socket.metadata().unwrap().permissions().mode() & 0o777,
            0o660
        );

        drop(listeners);
        assert!(!socket.exists());

        assert!(conflicts.open_http("", None).await.unwrap().is_empty());
        assert!(
            conflicts
                .open_http("127.0.0.1:0,/no/such/directory/s", None)
                .await
                .is_err()
        );
    }
}
