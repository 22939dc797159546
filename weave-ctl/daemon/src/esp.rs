//! Connects the ESP tunnels to the event loop: new connections, control messages, and the periodic check.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use weave_common::{NextHop, ip_addr};
use weave_mesh::ConnId;
use weave_mesh::core::Input;
use weave_mesh::crypto::SessionKey;
use weave_net::{NetError, xfrm};
use weave_paths::esp::Message;

use super::core::Daemon;
use super::tunnels::Session;

/// Feature key of peers that know the control messages 0x43 to 0x45 (wire.md 8.9).
pub(crate) const FEATURE_ESP: &str = "ESP";
/// Value of [`FEATURE_ESP`]. Flows to a neighbour are spread over several *lanes*, each with its own IPsec state.
pub(crate) const ESP_LANES: &str = "lanes";
/// First version of Linux in which BPF chooses the source address of a VXLAN device's packets (commit 26101f5ab6bd).
const MIN_KERNEL_FOR_SOURCE_IP: [u32; 2] = [5, 19];

/// Returns the reason for a fallback to sleeve, as `status connections` shows it.
pub(crate) fn cannot_encrypt(why: &str) -> String {
    format!("fastdp cannot encrypt: {why}")
}

fn explain(error: &NetError) -> String {
    match xfrm::is_unsupported(error) {
        true => "the kernel of this host lacks ESP with AES-GCM".to_owned(),
        false => error.to_string(),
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

impl Daemon {
    /// Drops the next hops of an earlier daemon that do not match this daemon's encryption options, or that have lost
    /// their tunnel.
    pub(super) async fn drop_unprotected_next_hops(&mut self) {
        let (has_password, trusted) = (self.encryption.has_password(), &self.options.trusted_subnets);
        let tunnels = self.overlays.tunnels.as_ref();
        self.forwarding
            .tables
            .forget_next_hops(|hop| match hop.flags & NextHop::ENCRYPTED {
                0 => has_password && !trusted.contains(ip_addr(hop.remote_ip)),
                _ => !has_password || !tunnels.is_ok_and(|tunnels| tunnels.protects(remote_of(hop))),
            });
        let written = self.update_forwarding();
        self.record_failure(written);
        if has_password {
            // The failure is logged, and each new connection reports it.
            let _logged = self.demand_encryption().await;
        }
    }

    /// Updates the firewall rules against unencrypted VXLAN. Returns whether they are installed.
    async fn demand_encryption(&mut self) -> bool {
        match &self.overlays.tunnels {
            Ok(tunnels) => self.host.port_rules.demand_encryption(tunnels.remotes()).await,
            Err(_) => false,
        }
    }

    /// Opens the tunnel of a new connection. If `key` is `None`, the overlays are not encrypted, and an earlier tunnel
    /// to the neighbour is removed instead. An encrypted connection whose tunnel cannot be opened falls back to sleeve.
    pub(super) async fn start_esp(&mut self, conn: ConnId, key: Option<SessionKey>) -> anyhow::Result<()> {
        let Some(neighbour) = self.neighbours.get(conn) else {
            return Ok(());
        };
        let remote = neighbour.vxlan_address();
        // The neighbour may have been launched again with other trusted subnets.
        self.forwarding.tables.forget_next_hops(|hop| {
            remote_of(hop) == remote && (hop.flags & NextHop::ENCRYPTED != 0) != key.is_some()
        });
        self.forwarding.is_stale = true;
        let Some(key) = key else {
            if self
                .overlays
                .tunnels
                .as_mut()
                .is_ok_and(|tunnels| tunnels.remove(remote))
            {
                self.check_tunnels().await?;
            }
            return Ok(());
        };
        if neighbour.switch.fastdp().is_none() {
            return Ok(());
        }
        let session = Session {
            conn,
            key,
            local: neighbour.addrs.0,
            own_name: self.local.name,
            remote_name: neighbour.remote,
            is_weave_net: neighbour.is_weave_net,
        };
        match self.open_tunnel(remote, session).await {
            Ok(offer) => self.send_esp(conn, &offer),
            Err(why) => self.give_up_esp(conn, &why),
        }
        Ok(())
    }

    async fn open_tunnel(&mut self, remote: SocketAddr, session: Session) -> Result<Message, String> {
        let (now, local) = (self.now(), session.local);
        if self.options.no_esp {
            return Err("--no-esp".to_owned());
        }
        if self.overlays.open_vswitch().is_none() && !device_sends_from(local, remote) {
            return Err(format!(
                "before Linux 5.19, {local} must be the source address of the route to the peer"
            ));
        }
        let tunnels = self.overlays.tunnels.as_mut().map_err(|error| explain(error))?;
        let offer = tunnels
            .open(now, remote, session)
            .map_err(|error| explain(&error))?;
        match self.demand_encryption().await {
            true => Ok(offer),
            false => {
                Err("the nftables rules against unencrypted packets are missing: see weave doctor".to_owned())
            }
        }
    }

    /// Handles a control message about ESP.
    pub(super) fn on_esp(&mut self, conn: ConnId, message: &Message) {
        let now = self.now();
        let Ok(tunnels) = &mut self.overlays.tunnels else {
            return;
        };
        match message {
            Message::Keys(keys) => match tunnels.use_keys(now, conn, keys) {
                Ok(false) => {}
                Ok(true) => {
                    self.send_esp(conn, &Message::InUse);
                    let actions = self.neighbours.with_switch(conn, |switch| switch.on_keys());
                    self.apply_actions(actions);
                }
                Err(error) => self.give_up_esp(conn, &explain(&error)),
            },
            Message::InUse => tunnels.confirm(now, conn),
            Message::Refused => self.give_up_esp(conn, "the peer cannot use ESP; its status shows why"),
        }
    }

    fn send_esp(&mut self, conn: ConnId, message: &Message) {
        let is_weave_net = self
            .neighbours
            .get(conn)
            .is_some_and(|neighbour| neighbour.is_weave_net);
        if !is_weave_net || matches!(message, Message::Keys(_)) {
            let actions = self
                .neighbours
                .with_switch(conn, |switch| switch.send_esp(message));
            self.apply_actions(actions);
        }
    }

    /// Falls back to sleeve for the rest of the connection.
    fn give_up_esp(&mut self, conn: ConnId, why: &str) {
        self.send_esp(conn, &Message::Refused);
        self.end_esp(conn);
        let (now, why) = (self.now(), cannot_encrypt(why));
        let actions = self
            .neighbours
            .with_switch(conn, |switch| switch.disable_fastdp(now, why));
        self.apply_actions(actions);
    }

    /// Ends the key exchange on a connection.
    pub(super) fn end_esp(&mut self, conn: ConnId) {
        if let Ok(tunnels) = &mut self.overlays.tunnels {
            tunnels.end_session(conn);
        }
    }

    /// Returns whether there is anything for [`Daemon::check_tunnels`] to check.
    pub(super) fn has_tunnels(&self) -> bool {
        self.overlays
            .tunnels
            .as_ref()
            .is_ok_and(|tunnels| !tunnels.remotes().is_empty())
    }

    /// Replaces old keys, repairs tunnels, and deletes unused ones.
    pub(super) async fn check_tunnels(&mut self) -> anyhow::Result<()> {
        let now = self.now();
        let connected = self.neighbours.iter().map(|(_, neighbour)| neighbour);
        let connected = connected.filter(|n| n.is_encrypted() && n.switch.fastdp().is_some());
        let mut in_use: BTreeSet<SocketAddr> = connected.map(|n| n.vxlan_address()).collect();
        // The next hops are read from the kernel, because the daemon's last update of them may have failed.
        if let Ok(datapath) = &self.overlays.fastdp {
            let hops = datapath.next_hops()?;
            in_use.extend(
                hops.values()
                    .filter(|hop| hop.flags & NextHop::ENCRYPTED != 0)
                    .map(remote_of),
            );
        }
        let Ok(tunnels) = &mut self.overlays.tunnels else {
            return Ok(());
        };
        let checked = tunnels.check(now, self.options.key_lifetime, &in_use)?;
        self.host.repair_log.record(now, &checked.repairs);
        for (conn, offer) in checked.offers {
            self.send_esp(conn, &offer);
        }
        for conn in checked.broken {
            let error = "another program has deleted the IPsec states of a connection".to_owned();
            tracing::warn!("{error}; connecting again for new keys");
            self.transport.connections.close(conn);
            self.mesh_input(Input::Closed { conn, error });
        }
        let _logged = self.demand_encryption().await;
        Ok(())
    }
}
