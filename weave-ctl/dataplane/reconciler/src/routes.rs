//! Underlay routes to the neighbours.
//!
//! The fast path bypasses the kernel's routing, so it needs the interface, MTU and next-hop MAC
//! address for each neighbour. `Routes` looks these up, and tells the node whenever they change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;

use weave_host_net::steering::Steering;
use weave_netlink::{Mac, NetError, Netlink, underlay};
use weave_node::NodeInput;
use weave_paths::{NewPath, PathInput, SessionId, StackBypass, UnderlayRoute};

use crate::overlays::Overlays;
use crate::shared::SharedHost;

/// A neighbour whose underlay route is tracked.
struct FollowedNeighbour {
    /// Source address; `None` if the route decides.
    local: Option<IpAddr>,
    /// Address and UDP port of VXLAN.
    remote: SocketAddr,
    /// Index of the interface, if the remote address is link-local.
    zone: Option<u32>,
    has_fast_path: bool,
    /// Route as the node knows it, with the address of its next hop.
    route: Option<(UnderlayRoute, IpAddr)>,
}

/// The underlay routes of all sessions.
#[derive(Default)]
pub(crate) struct Routes {
    neighbours: BTreeMap<SessionId, FollowedNeighbour>,
    /// The routing rules and policies with which the routes were last looked up.
    steering: Option<Steering>,
}

impl Routes {
    pub(crate) fn add(&mut self, session: SessionId, path: &NewPath) {
        let followed = FollowedNeighbour {
            local: Some(path.local).filter(|local| !local.is_unspecified()),
            remote: SocketAddr::new(path.remote.ip(), path.remote.port()),
            zone: path.zone,
            has_fast_path: path.has_fast_path,
            route: None,
        };
        self.neighbours.insert(session, followed);
    }

    pub(crate) fn remove(
        &mut self,
        session: SessionId,
        overlays: &mut Overlays,
    ) -> anyhow::Result<()> {
        self.neighbours.remove(&session);
        self.write_local_addresses(overlays)
    }

    pub(crate) fn set_remote(&mut self, session: SessionId, remote: IpAddr) {
        self.neighbours
            .entry(session)
            .and_modify(|followed| followed.remote.set_ip(remote));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.neighbours.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &UnderlayRoute> {
        self.neighbours
            .values()
            .filter_map(|followed| Some(&followed.route.as_ref()?.0))
    }

    /// Returns whether a route leads through this interface.
    pub(crate) fn uses(&self, ifindex: u32) -> bool {
        self.iter().any(|route| route.ifindex == ifindex)
    }

    /// Looks up the route of the session `only`, or of all sessions, and attaches the fast path to
    /// new underlay interfaces. If `has_tunnels` is set, those interfaces also get the program that
    /// keeps unencrypted VXLAN from leaving.
    pub(crate) async fn resolve(
        &mut self,
        host: &SharedHost,
        overlays: &mut Overlays,
        has_tunnels: bool,
        only: Option<SessionId>,
    ) -> anyhow::Result<()> {
        if only.is_none() {
            self.steering = None;
        }
        let known = self.steering.take();
        let steering = self.steering.insert(match known {
            Some(known) => known,
            None => Steering::read(&host.nl).await,
        });

        let host_wide = if !overlays.is_bpf() {
            StackBypass::Unsupported
        } else if host.config.options.no_stack_bypass {
            StackBypass::Forbidden("--no-stack-bypass".to_owned())
        } else {
            StackBypass::Allowed
        };

        let bound = only.map_or(Bound::Unbounded, Bound::Included);
        for (session, followed) in self.neighbours.range_mut((bound, bound)) {
            let vxlan = overlays
                .backend()
                .and_then(|backend| backend.vxlans().get(&followed.remote.port()).copied());
            let input = match followed
                .look_up(&host.nl, vxlan, steering, &host_wide)
                .await
            {
                Ok(found) if followed.route.as_ref() == Some(&found) => continue,
                Ok(found) => {
                    let (route, _) = followed.route.insert(found);
                    if let Some(datapath) = overlays.programs_mut()
                        && followed.has_fast_path
                        && let Err(error) = datapath
                            .add_underlay(&route.device, route.ifindex, route.mtu)
                            .and_then(|()| datapath.guard_underlay(route.ifindex, has_tunnels))
                    {
                        let name = &route.device;
                        tracing::warn!(
                            %error, interface = %name,
                            "cannot attach the fast path to an interface; VXLAN packets take the kernel's path"
                        );
                    }
                    PathInput::Route(*session, route.clone())
                }
                Err(error) => {
                    followed.route = None;
                    PathInput::NoRoute(*session, error.to_string())
                }
            };

            host.node.tell(NodeInput::Path(input)).await;
        }

        self.write_local_addresses(overlays)
    }

    /// Keeps unencrypted VXLAN from leaving by the interface of a session that now has a tunnel.
    pub(crate) fn guard(&self, session: SessionId, overlays: &mut Overlays) -> anyhow::Result<()> {
        if let Some((route, _)) = self
            .neighbours
            .get(&session)
            .and_then(|followed| followed.route.as_ref())
            && let Some(datapath) = overlays.programs_mut()
        {
            datapath.guard_underlay(route.ifindex, true)?;
        }
        Ok(())
    }

    /// Makes the kernel forget its cached path MTU for a neighbour if that is less than `arrived`,
    /// the length of a packet that is known to have reached the neighbour.
    pub(crate) async fn correct_mtu(&self, nl: &Netlink, session: SessionId, arrived: u32) {
        let Some(flow) = self.neighbours.get(&session).map(FollowedNeighbour::flow) else {
            return;
        };

        match underlay::forget_mtu_below(nl, flow, arrived).await {
            Ok(None) => {}
            Ok(Some(mtu)) => tracing::info!(
                mtu, remote = %flow.remote,
                "an ICMP error has claimed an MTU, but the path carries more"
            ),
            Err(error) => tracing::debug!(%error, "the kernel keeps its cached path MTU"),
        }
    }

    /// Tells the BPF programs the underlay addresses of this host that are in use.
    fn write_local_addresses(&self, overlays: &mut Overlays) -> anyhow::Result<()> {
        if let Some(datapath) = overlays.programs_mut() {
            let addresses: BTreeSet<_> = self
                .neighbours
                .values()
                .filter_map(FollowedNeighbour::source)
                .collect();
            datapath.set_local_ips(&addresses.into_iter().collect::<Vec<_>>())?;
        }
        Ok(())
    }

    /// Updates routes after a change in the kernel's neighbour table.
    pub(crate) async fn on_neighbour(
        &mut self,
        host: &SharedHost,
        ip: IpAddr,
        ifindex: u32,
        mac: Option<Mac>,
    ) {
        for (session, followed) in &mut self.neighbours {
            if let Some((route, next_hop)) = &mut followed.route
                && (*next_hop, route.ifindex) == (ip, ifindex)
                && std::mem::replace(&mut route.dst_mac, mac) != mac
            {
                host.node
                    .tell(NodeInput::Path(PathInput::Route(*session, route.clone())))
                    .await;
            }
        }
    }
}

impl FollowedNeighbour {
    /// Returns the source address, once it is known.
    fn source(&self) -> Option<IpAddr> {
        self.local
            .or(self.route.as_ref().map(|(route, _)| route.local))
    }

    fn flow(&self) -> underlay::UnderlayFlow {
        underlay::UnderlayFlow {
            local: self.local,
            zone: self.zone,
            ports: Some((underlay::FIRST_SOURCE_PORT, self.remote.port())),
            ..underlay::UnderlayFlow::to(self.remote.ip())
        }
    }

    /// Returns the route to the neighbour and the address of its next hop. `host_wide` says whether
    /// any packet of this host may bypass the network stack.
    async fn look_up(
        &self,
        nl: &Netlink,
        vxlan_ifindex: Option<u32>,
        steering: &Steering,
        host_wide: &StackBypass,
    ) -> Result<(UnderlayRoute, IpAddr), NetError> {
        let mut flow = self.flow();
        if flow.local.is_none() {
            // Packets will carry this source address, and a routing rule that matches it may choose
            // another route.
            flow.local = Some(underlay::path_of(nl, flow).await?.source);
        }
        let path = underlay::path_of(nl, flow).await?;

        let mut bypass = host_wide.clone();
        if bypass == StackBypass::Allowed
            && let Some(why) = steering.objection(nl, flow, &path).await
        {
            bypass = StackBypass::Forbidden(why);
        }

        let next_hop = path.next_hop(self.remote.ip());
        let neighbour = underlay::neighbour(nl, path.oif, next_hop)
            .await?
            .filter(|neighbour| neighbour.usable);
        // Ask the kernel to resolve the next hop's MAC address. The result arrives later, in
        // `on_neighbour`.
        if neighbour.is_none()
            && let Err(error) = underlay::solicit(nl, path.oif, next_hop).await
        {
            tracing::debug!(%error, "the kernel resolves the neighbour when it sends a packet");
        }

        let dst_mac = neighbour.and_then(|neighbour| neighbour.mac);
        let route = UnderlayRoute {
            local: path.source,
            ifindex: path.oif,
            device: path.device,
            mtu: path.mtu,
            dst_mac,
            src_mac: path.mac,
            vxlan_ifindex,
            bypass,
        };
        Ok((route, next_hop))
    }
}
