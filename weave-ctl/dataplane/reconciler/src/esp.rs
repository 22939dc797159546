//! Encryption of the fast path: carries out the commands for ESP tunnels, and provides what they
//! need on the host.
//!
//! It opens, activates and closes tunnels for both weave and Weave Net peers, and reports each
//! outcome to the node. A new tunnel is announced only once the firewall refuses unencrypted VXLAN
//! from its peer.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::Duration;

use weave_common::{NextHop, ip_addr};
use weave_host_net::xfrm::device;
use weave_mesh::crypto::SessionKey;
use weave_mesh::{ConnId, secrets};
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_node::NodeInput;
use weave_overlay::fastdp::datapath::Datapath;
use weave_paths::esp::{Encapsulation, EspTunnel, KeyParameters, MIN_SPI, TunnelEvent, TunnelId};
use weave_paths::{NewPath, PathInput, SessionId, weave_net};
use weave_types::Now;

use crate::failures::one_line;
use crate::overlays::Overlays;
use crate::shared::SharedHost;
use crate::tunnels::table::{TunnelOwner, selector_of};
use crate::tunnels::{NewTunnel, TunnelFailure, TunnelMode, Tunnels};
use crate::{Config, Repairs};

/// First version of Linux in which BPF chooses the source address of a VXLAN device's packets
/// (commit 26101f5ab6bd).
const MIN_KERNEL_FOR_SOURCE_IP: procfs::KernelVersion = procfs::KernelVersion {
    major: 5,
    minor: 19,
    patch: 0,
};

/// Returns whether the VXLAN device will send to `remote` from the address `local`. If not, its
/// packets would match none of the tunnel's IPsec states.
fn device_sends_from(local: IpAddr, remote: SocketAddr) -> bool {
    procfs::KernelVersion::current().is_ok_and(|version| version >= MIN_KERNEL_FOR_SOURCE_IP)
        || source_of_route(local, remote).is_ok_and(|source| source.ip() == local)
}

/// Returns the source address that the kernel chooses for packets to `remote`. `local` only selects
/// the address family.
fn source_of_route(local: IpAddr, remote: SocketAddr) -> std::io::Result<SocketAddr> {
    let socket = UdpSocket::bind(if local.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    })?;

    // `connect` only looks up the route. It uses sleeve's port, one below that of VXLAN, because no
    // IPsec policy matches that port.
    socket.connect((remote.ip(), remote.port().wrapping_sub(1)))?;
    socket.local_addr()
}

/// Returns the input that tells the owner of a tunnel to get new keys.
fn lost(owner: TunnelOwner) -> PathInput {
    match owner {
        TunnelOwner::Weave(id) => PathInput::Tunnel(id, TunnelEvent::Lost),
        TunnelOwner::WeaveNet(conn) => {
            PathInput::WeaveNetTunnel(conn, weave_net::TunnelEvent::Deleted)
        }
    }
}

fn failed(owner: TunnelOwner, failure: TunnelFailure) -> PathInput {
    match (owner, failure) {
        (_, TunnelFailure::SpiTaken) => lost(owner),
        (TunnelOwner::Weave(id), TunnelFailure::Unusable(why)) => {
            PathInput::Tunnel(id, TunnelEvent::Unusable(why))
        }
        (TunnelOwner::WeaveNet(conn), TunnelFailure::Unusable(why)) => {
            PathInput::WeaveNetTunnel(conn, weave_net::TunnelEvent::Unusable(why))
        }
    }
}

/// Creates the xfrm device if it is missing, and attaches its program.
async fn connect_device(nl: &Netlink, datapath: &mut Datapath) -> anyhow::Result<()> {
    let link = device::ensure(nl).await?;
    Ok(datapath.set_esp_device(link.index)?)
}

/// Tunnels of this host.
pub(crate) struct EspManager {
    /// The tunnels, or the reason why this host can have none.
    tunnels: Result<Tunnels, NetError>,
    /// Reason why this host has no xfrm device, once that has been tried.
    no_device: Option<String>,
}

impl EspManager {
    /// Adopts the tunnels that an earlier daemon has left, with their sockets for NAT-T.
    pub(crate) async fn adopt(nl: &Netlink, config: &Config, overlays: &Overlays) -> Self {
        let tunnels = Tunnels::adopt(nl.ns(), config.name).await;

        let locals: BTreeSet<IpAddr> = tunnels
            .iter()
            .flat_map(Tunnels::states)
            .filter(|state| state.ports.is_some())
            .map(|state| state.local)
            .collect();
        for local in locals {
            if let Err(error) = overlays.receive_esp(local) {
                tracing::warn!(%error, "cannot receive NAT-T for the tunnels of an earlier daemon");
            }
        }

        Self {
            tunnels,
            no_device: None,
        }
    }

    /// Returns the addresses and VXLAN ports of all tunnels.
    pub(crate) fn remotes(&self) -> BTreeSet<SocketAddr> {
        match &self.tunnels {
            Ok(tunnels) => tunnels.remotes(),
            // This host cannot encrypt on the fast path, and has never made a tunnel.
            Err(_) => BTreeSet::new(),
        }
    }

    pub(crate) fn has_tunnels(&self) -> bool {
        self.tunnels
            .as_ref()
            .is_ok_and(|tunnels| !tunnels.is_empty())
    }

    /// Returns whether a next hop of the previous daemon can stay in use. It must match this
    /// daemon's password and encryption options, and if it is encrypted, its tunnel must still exist.
    pub(crate) fn may_keep(&self, config: &Config, hop: &NextHop) -> bool {
        if config.has_new_password {
            return false;
        }
        if hop.flags & NextHop::ENCRYPTED == 0 {
            return !config.is_encrypted
                || config
                    .options
                    .trusted_subnets
                    .contains(ip_addr(hop.remote_ip));
        }

        let tunnels = self.tunnels.as_ref();
        config.is_encrypted && tunnels.is_ok_and(|tunnels| tunnels.protects(selector_of(hop)))
    }

    fn tunnels(&mut self) -> Result<&mut Tunnels, TunnelFailure> {
        self.tunnels
            .as_mut()
            .map_err(|error| TunnelFailure::of(error))
    }

    /// Fails if this host can have no tunnel between these addresses.
    fn check_possible(
        &mut self,
        config: &Config,
        overlays: &Overlays,
        local: IpAddr,
        remote: SocketAddr,
    ) -> Result<(), TunnelFailure> {
        if config.options.no_esp {
            return Err(TunnelFailure::because("--no-esp"));
        }

        self.tunnels()?.check_support()?;
        if overlays.is_bpf() && !device_sends_from(local, remote) {
            let why = format!(
                "before Linux 5.19, {local} must be the source address of the route to the peer"
            );
            return Err(TunnelFailure::Unusable(why));
        }

        Ok(())
    }

    /// Provides the xfrm device, or returns the reason why there is none.
    async fn provide_device(
        &mut self,
        nl: &Netlink,
        overlays: &mut Overlays,
    ) -> Result<(), String> {
        let (true, Some(datapath)) = (overlays.is_bpf(), overlays.programs_mut()) else {
            return Err("the fast path does not use BPF".to_owned());
        };
        if datapath.esp_device().is_some() {
            return Ok(());
        }

        if self.no_device.is_none()
            && let Err(error) = connect_device(nl, datapath).await
        {
            let error = one_line(&error);
            tracing::warn!(%error, "No xfrm device on this host; ESP needs IP protocol 50 and the VXLAN port");
            self.no_device = Some(error);
        }

        self.no_device.clone().map_or(Ok(()), Err)
    }

    /// Opens a tunnel to a weave peer.
    pub(crate) async fn open(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        now: Now,
        id: TunnelId,
        tunnel: &EspTunnel,
    ) {
        let opened = self.try_open(host, overlays, now, id, tunnel).await;
        let answer = opened.map(|()| PathInput::Tunnel(id, TunnelEvent::Decrypting));
        self.announce(host, TunnelOwner::Weave(id), answer).await;
    }

    async fn try_open(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        now: Now,
        id: TunnelId,
        tunnel: &EspTunnel,
    ) -> Result<(), TunnelFailure> {
        let remote = SocketAddr::new(tunnel.remote.ip(), host.config.vxlan_port());
        self.check_possible(&host.config, overlays, tunnel.local, remote)?;

        let is_nat_t = id.encapsulation == Encapsulation::Udp;
        let no_nat_t =
            |why: String| TunnelFailure::Unusable(format!("NAT-T is not available: {why}"));
        let mode = match self.provide_device(&host.nl, overlays).await {
            Ok(()) => TunnelMode::Device {
                short_id: tunnel.short_id.get(),
            },
            Err(why) if is_nat_t => return Err(no_nat_t(why)),
            Err(_) => {
                let inbound_port = tunnel.inbound_vxlan_port;
                overlays
                    .ensure_vxlan(host, inbound_port)
                    .await
                    .map_err(|error| TunnelFailure::Unusable(one_line(&error)))?;
                TunnelMode::Address { inbound_port }
            }
        };

        if is_nat_t {
            overlays.receive_esp(tunnel.local).map_err(no_nat_t)?;
        }

        let new = NewTunnel {
            owner: TunnelOwner::Weave(id),
            peer: tunnel.peer,
            secret: tunnel.secret.clone(),
            local: tunnel.local,
            remote,
            ports: is_nat_t.then_some([host.config.options.port, tunnel.remote.port()]),
            mode,
        };
        self.tunnels()?.open(now, new, None)
    }

    /// Opens the tunnel of a new connection with Weave Net.
    pub(crate) async fn open_for_weave_net(
        &mut self,
        host: &SharedHost,
        overlays: &Overlays,
        now: Now,
        conn: ConnId,
        path: &NewPath,
        key: &SessionKey,
    ) {
        let owner = TunnelOwner::WeaveNet(conn);
        let remote = SocketAddr::new(path.remote.ip(), path.remote.port());
        let offer = KeyParameters {
            nonce: secrets::fresh(),
            spi: rand::random_range(MIN_SPI..=u32::MAX),
        };
        let new = NewTunnel {
            owner,
            peer: path.peer,
            secret: key.clone(),
            local: path.local,
            remote,
            ports: None,
            mode: TunnelMode::Address {
                inbound_port: remote.port(),
            },
        };

        self.close(now, owner.session());
        let answer = self
            .check_possible(&host.config, overlays, path.local, remote)
            .and_then(|()| self.tunnels()?.open(now, new, Some(offer)))
            .map(|()| PathInput::WeaveNetTunnel(conn, weave_net::TunnelEvent::Offer(offer)));
        self.announce(host, owner, answer).await;
    }

    /// Reports the result of opening a tunnel to the node. A failure is reported at once. A success
    /// is only reported once the firewall drops unencrypted VXLAN from the peer.
    async fn announce(
        &self,
        host: &SharedHost,
        owner: TunnelOwner,
        answer: Result<PathInput, TunnelFailure>,
    ) {
        let opened = match answer {
            Ok(opened) => opened,
            Err(failure) => {
                host.node
                    .tell(NodeInput::Path(failed(owner, failure)))
                    .await;
                return;
            }
        };

        let demanded = host.firewall.port_rules.demand_encryption(self.remotes());
        let node = host.node.clone();
        let missing =
            "the nftables rules against unencrypted packets are missing: see weave doctor";
        tokio::spawn(async move {
            let input = if demanded.await {
                opened
            } else {
                failed(owner, TunnelFailure::because(missing))
            };
            node.tell(NodeInput::Path(input)).await;
        });
    }

    /// Starts encrypting on a tunnel. `announced` contains the key parameters that a Weave Net peer
    /// has sent.
    pub(crate) async fn activate(
        &mut self,
        host: &SharedHost,
        now: Now,
        owner: TunnelOwner,
        announced: Option<KeyParameters>,
    ) {
        let Ok(tunnels) = &mut self.tunnels else {
            return;
        };

        let input = match (tunnels.activate(now, owner, announced), owner) {
            (Ok(None), _) => return,
            (Ok(Some(slot)), TunnelOwner::Weave(id)) => {
                PathInput::Tunnel(id, TunnelEvent::Encrypting { slot })
            }
            (Ok(Some(_)), TunnelOwner::WeaveNet(conn)) => {
                PathInput::WeaveNetTunnel(conn, weave_net::TunnelEvent::Encrypting)
            }
            (Err(failure), _) => failed(owner, failure),
        };

        host.node.tell(NodeInput::Path(input)).await;
    }

    /// Closes the tunnels of a session.
    pub(crate) fn close(&mut self, now: Now, session: SessionId) {
        if let Ok(tunnels) = &mut self.tunnels {
            tunnels.close(now, session);
        }
    }

    /// Removes the closed tunnels to an address that now has an unencrypted path. If this returns
    /// `true`, the caller must call [`Self::check`] next.
    pub(crate) fn remove(&mut self, remote: SocketAddr) -> bool {
        let Ok(tunnels) = &mut self.tunnels else {
            return false;
        };
        tunnels.remove(SocketAddr::new(remote.ip(), remote.port()))
    }

    /// Repairs tunnels, reports those that need new keys, and deletes the closed ones that none of
    /// `hops` has used within `grace`.
    pub(crate) async fn check(
        &mut self,
        host: &SharedHost,
        now: Now,
        hops: &BTreeMap<u32, NextHop>,
        grace: Duration,
    ) -> Result<(), NetError> {
        let Ok(tunnels) = &mut self.tunnels else {
            return Ok(());
        };

        let in_use = hops
            .values()
            .filter(|hop| hop.flags & NextHop::ENCRYPTED != 0)
            .map(selector_of)
            .collect();
        let checked = tunnels.check(now, &in_use, grace)?;
        host.repairs.record(&checked.repairs);

        tokio::spawn(
            host.firewall
                .port_rules
                .demand_encryption(tunnels.remotes()),
        );

        for owner in checked.worn {
            // Only ask for new keys on tunnels to weave peers, because Weave Net cannot replace
            // keys.
            if let TunnelOwner::Weave(id) = owner {
                host.node
                    .tell(NodeInput::Path(PathInput::Tunnel(id, TunnelEvent::Worn)))
                    .await;
            }
        }

        if checked.deleted_states > 0 {
            tracing::warn!(
                count = checked.deleted_states,
                "another program has deleted the IPsec states of tunnels"
            );
        }
        for owner in checked.lost {
            host.node.tell(NodeInput::Path(lost(owner))).await;
        }

        Ok(())
    }

    /// Restores the xfrm device, or takes over that of an earlier daemon.
    pub(crate) async fn repair_device(
        &mut self,
        nl: &Netlink,
        overlays: &mut Overlays,
        links: &[Link],
        repairs: &mut Repairs,
    ) {
        let Some(datapath) = overlays.programs_mut() else {
            return;
        };

        let Some(index) = datapath.esp_device() else {
            let has_slots = self
                .tunnels
                .as_ref()
                .is_ok_and(|tunnels| tunnels.states().any(|state| state.slot != 0));
            if has_slots {
                let _already_logged = self.provide_device(nl, overlays).await;
            }
            return;
        };

        let found = links.iter().find(|link| link.index == index);
        let fault = match found {
            None => "was missing",
            Some(link) if link.name != device::NAME => "had been renamed",
            Some(link) if !link.up => "was down",
            Some(_) => return,
        };

        let result = async {
            if let Some(renamed) = found.filter(|link| link.name != device::NAME) {
                weave_host_net::bridge::rename(nl, renamed, device::NAME).await?;
            }
            connect_device(nl, datapath).await
        };
        repairs.add("ipsec", format!("{} {fault}", device::NAME), result.await);
    }

    /// Deletes all tunnels and their device. Stop all VXLAN traffic first, or it would leave
    /// unencrypted.
    pub(crate) async fn clear(self, nl: &Netlink) -> Result<(), NetError> {
        self.tunnels.map_or(Ok(()), Tunnels::clear)?;
        device::remove(nl).await
    }
}
