//! Upstream DNS servers from resolv.conf(5), read again every few seconds (control.md 2.4).
//!
//! `ResolvConf` keeps the current servers and search domains. It leaves out the addresses of
//! WeaveDNS itself, so that a query is never forwarded in a loop.

use std::fs::File;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weave_names::search::SearchList;

use crate::other_servers;

/// Interval between two checks of the file.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of bytes read from the file.
const MAX_BYTES: u64 = 64 * 1024;

/// Returns the name servers listed in `text`, in order, without those that `is_own` recognises as
/// this server. The crate resolv-conf would drop `fe80::1%br-lan`, for the hyphen in its scope.
pub(crate) fn parse(text: &str, port: u16, is_own: impl Fn(IpAddr) -> bool) -> Vec<SocketAddr> {
    let mut servers = Vec::new();
    for line in text.lines() {
        let mut fields = line.split_whitespace();
        if fields.next() != Some("nameserver") {
            continue;
        }
        let server = fields.next().and_then(|field| server(field, port));
        if let Some(server) = server.filter(|s| !is_own(s.ip()) && !servers.contains(s)) {
            servers.push(server);
        }
    }

    servers
}

/// Parses the address of a name server; a link-local one is followed by `%` and its interface.
fn server(text: &str, port: u16) -> Option<SocketAddr> {
    if let Some((address, interface)) = text.split_once('%') {
        let address: Ipv6Addr = address.parse().ok()?;
        let number = interface.parse();
        let scope = number
            .or_else(|_| nix::net::if_::if_nametoindex(interface))
            .ok()?;
        return Some(SocketAddrV6::new(address, port, 0, scope).into());
    }

    Some(SocketAddr::new(text.parse().ok()?, port))
}

/// Upstream servers and the state of the file that lists them.
#[derive(Debug)]
pub(crate) struct ResolvConf {
    path: Option<PathBuf>,
    port: u16,
    own: Vec<IpAddr>,
    redirected: Vec<Ipv4Addr>,
    servers: Vec<SocketAddr>,
    pub(crate) search: SearchList,
    last_check: Option<Instant>,
}

impl ResolvConf {
    /// Takes the servers from the file at `path`, which is read on first use. Without a path there
    /// are no servers.
    pub(crate) fn new(path: Option<PathBuf>, port: u16) -> Self {
        Self {
            path,
            port,
            own: Vec::new(),
            redirected: Vec::new(),
            servers: Vec::new(),
            search: SearchList::default(),
            last_check: None,
        }
    }

    /// Uses fixed servers.
    pub(crate) fn fixed(servers: Vec<SocketAddr>) -> Self {
        Self {
            servers,
            ..Self::new(None, 0)
        }
    }

    /// Sets the addresses of this server, which must not query itself. 0.0.0.0 means all
    /// addresses of this host.
    pub(crate) fn set_own_addresses(&mut self, own: Vec<IpAddr>) {
        if own != self.own {
            self.own = own;
            self.last_check = None;
        }
    }

    /// Sets the addresses at which the firewall redirects port 53 to this server. They count as
    /// this server's own only while no other server listens there.
    pub(crate) fn set_redirected_addresses(&mut self, redirected: Vec<Ipv4Addr>) {
        if redirected != self.redirected {
            self.redirected = redirected;
            self.last_check = None;
        }
    }

    /// Returns the current servers in the order of the file, and whether they have changed since
    /// the last call. While the file cannot be read, the last known servers stay in use.
    pub(crate) fn servers(&mut self, now: Instant) -> (&[SocketAddr], bool) {
        let is_fresh = self
            .last_check
            .is_some_and(|at| now.saturating_duration_since(at) < CHECK_INTERVAL);
        let mut changed = false;
        if !is_fresh {
            self.last_check = Some(now);
            changed = self.reload();
        }
        (&self.servers, changed)
    }

    fn reload(&mut self) -> bool {
        let Some(text) = self.path.as_deref().and_then(read) else {
            return false;
        };

        let own = match self.addresses_of_this_server() {
            Ok(own) => own,
            Err(error) => {
                tracing::warn!(%error, "cannot tell which upstream DNS servers are WeaveDNS itself");
                return false;
            }
        };
        let is_wildcard = self.own.iter().any(IpAddr::is_unspecified);
        let servers = parse(&text, self.port, |ip| {
            own.contains(&ip) || (is_wildcard && ip.is_loopback())
        });

        let changed = servers != self.servers;
        self.servers = servers;
        self.search = SearchList::parse(&text);
        changed
    }

    /// Returns the addresses at which a query reaches this server. The firewall doesn't redirect
    /// an address at which another server listens.
    fn addresses_of_this_server(&self) -> io::Result<Vec<IpAddr>> {
        let mut own = self.own.clone();
        if own.iter().any(IpAddr::is_unspecified) {
            own.extend(host_addresses()?);
        }
        for &ip in &self.redirected {
            if !other_servers::listen_at(ip)? {
                own.push(ip.into());
            }
        }
        Ok(own)
    }
}

/// Reads up to `MAX_BYTES` of a regular file. Returns `None` for anything else, because reading a
/// pipe could block.
fn read(path: &Path) -> Option<String> {
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns all addresses of this host.
fn host_addresses() -> io::Result<Vec<IpAddr>> {
    let addresses = nix::ifaddrs::getifaddrs()?.filter_map(|interface| {
        let address = interface.address?;
        let v4 = address.as_sockaddr_in().map(|a| IpAddr::V4(a.ip()));
        v4.or_else(|| address.as_sockaddr_in6().map(|a| IpAddr::V6(a.ip())))
    });
    Ok(addresses.collect())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;

    fn texts(servers: &[SocketAddr]) -> Vec<String> {
        servers.iter().map(|s| s.ip().to_string()).collect()
    }

    #[test]
    fn name_servers_are_parsed() {
        let text = "# nameserver 192.0.2.9\nsearch a b\n nameserver\t192.0.2.1 # first\nnameserver\nnameserver x\n\
                    nameserver 172.17.0.1\nnameserver ::1\nnameserver fe80::1%1\nnameserver 192.0.2.1\n\
                    nameservers 192.0.2.8\noptions rotate";
        let own: IpAddr = "172.17.0.1".parse().unwrap();

        let servers = parse(text, 53, |ip| ip == own);
        assert_eq!(texts(&servers), ["192.0.2.1", "::1", "fe80::1"]);
        assert!(matches!(servers[2], SocketAddr::V6(v6) if v6.scope_id() == 1));
    }

    #[test]
    fn changes_of_the_file_are_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let mut resolv = ResolvConf::new(Some(path.clone()), 53);
        resolv.set_own_addresses(vec!["172.17.0.1".parse().unwrap()]);
        let start = Instant::now();
        let later = |checks: u32| start + checks * CHECK_INTERVAL;

        assert_eq!(resolv.servers(start), (&[][..], false), "no file");

        std::fs::write(&path, "nameserver 192.0.2.1\nnameserver 172.17.0.1\n").unwrap();
        assert!(
            resolv.servers(start).0.is_empty(),
            "the file is not read before the interval has passed"
        );
        let (servers, changed) = resolv.servers(later(1));
        assert_eq!(
            (texts(servers), changed),
            (vec!["192.0.2.1".to_owned()], true)
        );

        let new = dir.path().join("new");
        std::fs::write(&new, "nameserver 192.0.2.2\nnameserver 172.17.0.1\n").unwrap();
        std::fs::rename(&new, &path).unwrap();
        let (servers, changed) = resolv.servers(later(2));
        assert_eq!(
            (texts(servers), changed),
            (vec!["192.0.2.2".to_owned()], true)
        );

        std::fs::remove_file(&path).unwrap();
        let (servers, changed) = resolv.servers(later(3));
        assert_eq!(
            (texts(servers), changed),
            (vec!["192.0.2.2".to_owned()], false)
        );

        std::fs::write(&path, "").unwrap();
        assert_eq!(
            resolv.servers(later(4)),
            (&[][..], true),
            "an empty file has no servers"
        );
    }

    #[test]
    fn own_addresses_are_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        std::fs::write(&path, "nameserver 127.0.0.53\nnameserver 192.0.2.1\n").unwrap();
        let mut resolv = ResolvConf::new(Some(path), 53);

        for (own, servers) in [
            ("0.0.0.0", &["192.0.2.1"][..]),
            ("172.17.0.1", &["127.0.0.53", "192.0.2.1"]),
        ] {
            resolv.set_own_addresses(vec![own.parse().unwrap()]);
            assert_eq!(texts(resolv.servers(Instant::now()).0), servers);
        }
    }
}
