//! Encryption of the fast path: opens the tunnels of new connections, and carries out the exchange of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};

use weave_common::{NextHop, ip_addr};
use weave_linux::{NetError, Netlink, xfrm};
use weave_mesh::ConnId;
use weave_node::Input;
use weave_paths::esp::Message;
use weave_paths::{NewPath, PathInput, TunnelEvent};
use weave_types::Now;

use crate::Config;
use crate::handle::Shared;
use crate::tunnels::{Session, Tunnels};

/// First version of Linux in which BPF chooses the source address of a VXLAN device's packets (commit 26101f5ab6bd).
const MIN_KERNEL_FOR_SOURCE_IP: [u32; 2] = [5, 19];

fn explain(error: &NetError) -> String {
    if xfrm::is_unsupported(error) {
        "the kernel of this host lacks ESP with AES-GCM".to_owned()
    } else {
        error.to_string()
    }
}

fn remote_of(hop: &NextHop) -> SocketAddr {
    SocketAddr::new(ip_addr(hop.remote_ip), hop.port)
}

/// Returns whether the VXLAN device sends from `local`. Otherwise heartbeats would match the tunnel's IPsec
/// state, but frames would not.
fn device_sends_from(local: IpAddr, remote: SocketAddr) -> bool {
    let release = std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
    let by_route = || {
        let socket = UdpSocket::bind(if local.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        // `connect` only looks up the route. It uses sleeve's port, one below that of VXLAN, because no IPsec policy
        // matches that port.
        socket.connect((remote.ip(), remote.port().wrapping_sub(1)))?;
        socket.local_addr()
    };
    let version = release.split('.').map_while(|part| part.parse::<u32>().ok());
    version.ge(MIN_KERNEL_FOR_SOURCE_IP) || by_route().is_ok_and(|source| source.ip() == local)
}

fn input(conn: ConnId, event: TunnelEvent) -> Input {
    Input::Path(PathInput::Tunnel(conn, event))
}

/// Tunnels of this host, or the reason why it can have none.
pub(crate) struct Esp(Result<Tunnels, NetError>);

impl Esp {
    /// Adopts the tunnels that an earlier daemon has left.
    pub(crate) async fn adopt(nl: &Netlink) -> Self {
        Self(Tunnels::adopt(nl.ns()).await)
    }

    /// Returns the neighbours that have a tunnel.
    pub(crate) fn remotes(&self) -> BTreeSet<SocketAddr> {
        self.0.as_ref().map(Tunnels::remotes).unwrap_or_default()
    }

    pub(crate) fn has_tunnels(&self) -> bool {
        !self.remotes().is_empty()
    }

    /// Returns whether a next hop of an earlier daemon matches this daemon's encryption options, and still has its tunnel.
    pub(crate) fn may_keep(&self, config: &Config, hop: &NextHop) -> bool {
        match hop.flags & NextHop::ENCRYPTED {
            0 => !config.is_encrypted || config.trusted_subnets.contains(ip_addr(hop.remote_ip)),
            _ => {
                config.is_encrypted
                    && self
                        .0
                        .as_ref()
                        .is_ok_and(|tunnels| tunnels.protects(remote_of(hop)))
            }
        }
    }

    /// Opens the tunnel of a new connection. If its overlays are not encrypted, an earlier tunnel to the neighbour is
    /// removed instead; the result is then `true`, and [`Self::check`] has to follow.
    pub(crate) async fn open(
        &mut self,
        host: &Shared,
        now: Now,
        conn: ConnId,
        path: &NewPath,
        is_open_vswitch: bool,
    ) -> bool {
        let NewPath { local, remote, .. } = *path;
        let key = match &path.key {
            None => {
                let Ok(tunnels) = &mut self.0 else {
                    return false;
                };
                return tunnels.remove(remote);
            }
            Some(_) if !path.has_fast_path => return false,
            Some(key) => key.clone(),
        };
        let session = Session {
            conn,
            key,
            local,
            udp: path.outer.map(|outer| (host.config.options.port, outer)),
            own_name: host.config.name,
            remote_name: path.peer,
            is_weave_net: path.is_weave_net,
        };
        let why = match &mut self.0 {
            _ if host.config.options.no_esp => "--no-esp".to_owned(),
            _ if !is_open_vswitch && path.outer.is_none() && !device_sends_from(local, remote) => {
                format!("before Linux 5.19, {local} must be the source address of the route to the peer")
            }
            Err(error) => explain(error),
            Ok(tunnels) => match tunnels.open(now, remote, session) {
                Err(error) => explain(&error),
                Ok(offer) => {
                    // The keys are announced once the firewall refuses unencrypted VXLAN from the neighbour.
                    let demanded = host.firewall.port_rules.demand_encryption(tunnels.remotes());
                    let node = host.node.clone();
                    let missing =
                        "the nftables rules against unencrypted packets are missing: see weave doctor";
                    tokio::spawn(async move {
                        let event = if demanded.await {
                            TunnelEvent::Offer(offer)
                        } else {
                            TunnelEvent::Unusable(missing.to_owned())
                        };
                        node.tell(input(conn, event)).await;
                    });
                    return false;
                }
            },
        };
        host.node.tell(input(conn, TunnelEvent::Unusable(why))).await;
        false
    }

    /// Handles a neighbour's message about keys.
    pub(crate) async fn on_message(&mut self, host: &Shared, now: Now, conn: ConnId, message: &Message) {
        let Ok(tunnels) = &mut self.0 else { return };
        let event = match message {
            Message::NatT => return,
            Message::InUse => return tunnels.confirm(now, conn),
            Message::Refused => return tunnels.end_session(conn),
            Message::Keys(keys) => match tunnels.use_keys(now, conn, keys) {
                Ok(false) => return,
                Ok(true) => TunnelEvent::Encrypting,
                Err(error) => TunnelEvent::Unusable(explain(&error)),
            },
        };
        host.node.tell(input(conn, event)).await;
    }

    /// Ends the exchange of keys on a connection.
    pub(crate) fn end_session(&mut self, conn: ConnId) {
        if let Ok(tunnels) = &mut self.0 {
            tunnels.end_session(conn);
        }
    }

    /// Replaces old keys, repairs tunnels, and deletes those that neither a connection nor one of `hops` has used within
    /// `grace`.
    pub(crate) async fn check(
        &mut self,
        host: &Shared,
        now: Now,
        hops: &BTreeMap<u32, NextHop>,
        grace: std::time::Duration,
    ) -> Result<(), NetError> {
        let Ok(tunnels) = &mut self.0 else { return Ok(()) };
        let encrypted = hops.values().filter(|hop| hop.flags & NextHop::ENCRYPTED != 0);
        let in_use = tunnels.connected().chain(encrypted.map(remote_of)).collect();
        let checked = tunnels.check(now, host.config.key_lifetime, &in_use, grace)?;
        host.repairs.record(&checked.repairs);
        tokio::spawn(host.firewall.port_rules.demand_encryption(tunnels.remotes()));
        for (conn, offer) in checked.offers {
            host.node.tell(input(conn, TunnelEvent::Offer(offer))).await;
        }
        for conn in checked.broken {
            host.node.tell(input(conn, TunnelEvent::Deleted)).await;
        }
        Ok(())
    }

    /// Deletes all tunnels. All VXLAN traffic must have stopped, as it would leave unencrypted.
    pub(crate) fn clear(self) -> Result<(), NetError> {
        self.0.map_or(Ok(()), Tunnels::clear)
    }
}
