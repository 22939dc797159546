//! Sends a datagram across the bridge as one container sends it to another, to see whether the
//! host's firewall lets it pass. That firewall belongs to other programs, and only a packet shows
//! what all its tables do together.
//!
//! The two ends are network namespaces without a name or a process, so they vanish with the daemon.
//! They send no ARP and get no floods, and their frames never leave the host.

use std::io;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::time::Duration;

use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage as Message};
use rtnetlink::{LinkBridgePort, LinkMessageBuilder, LinkUnspec};
use weave_host_net::device_names::PROBE_END;
use weave_host_net::{bridge, ipv6};
use weave_netlink::link::Link;
use weave_netlink::routes::{self, Route};
use weave_netlink::{Mac, NetError, Netlink, Netns};
use weave_types::address::{Cidr, IpNetwork};

/// Name of each end's interface in its namespace.
const INTERFACE: &str = "probe";
/// Time limit for a datagram. The kernel delivers it while it is being sent, unless it is very busy.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Two stand-ins for containers on the bridge.
pub struct BridgeProbe {
    client: ProbeEnd,
    server: ProbeEnd,
}

struct ProbeEnd {
    ns: Netns,
    port: String,
    address: Ipv4Addr,
    mac: Mac,
}

impl BridgeProbe {
    /// Connects both ends to the bridge. They use the first and the last address of `range`, which
    /// rules for containers match, and which no container gets.
    ///
    /// # Errors
    /// If the bridge is missing, or the kernel refuses.
    pub async fn connect(nl: &Netlink, bridge: &str, range: Cidr) -> Result<Self, NetError> {
        let bridge = bridge::find(nl, bridge).await?;
        let hosts = range.host_range();
        let client = ProbeEnd::new(0, (hosts.start - 1).into()).await?;
        let server = ProbeEnd::new(1, hosts.end.into()).await?;

        client.connect(nl, &bridge, &server).await?;
        server.connect(nl, &bridge, &client).await?;
        Ok(Self { client, server })
    }

    /// Sends the first datagram of a new flow, and a reply.
    ///
    /// # Errors
    /// If either does not arrive.
    pub async fn exchange(&self) -> Result<(), NetError> {
        let server = self.server.socket().await?;
        let client = self.client.socket().await?;

        let exchange = move || {
            client.send_to(&[], server.local_addr()?)?;
            let (_, sender) = server.recv_from(&mut [])?;
            server.send_to(&[], sender)?;
            client.recv(&mut []).map(drop)
        };
        // A socket reports its timeout as "Resource temporarily unavailable".
        let explain = |error: io::Error| match error.kind() {
            io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
            _ => error,
        };

        let ns = &self.client.ns;
        ns.try_run("receive the probe", move || exchange().map_err(explain))
            .await
    }
}

impl ProbeEnd {
    async fn new(number: u8, address: Ipv4Addr) -> Result<Self, NetError> {
        Ok(Self {
            ns: Netns::create().await?,
            port: format!("{PROBE_END}{number}"),
            address,
            mac: [0x02, b'w', b'e', b'a', b'v', number],
        })
    }

    async fn connect(&self, nl: &Netlink, bridge: &Link, other: &Self) -> Result<(), NetError> {
        // The kernel takes a while to remove the devices of an earlier probe.
        if let Some(earlier) = nl.find_link(&self.port).await? {
            nl.delete(&earlier).await?;
        }

        let inside = LinkUnspec::new_with_name(INTERFACE)
            .address(self.mac.to_vec())
            .setns_by_fd(self.ns.as_fd().as_raw_fd());
        let pair = LinkMessageBuilder::<LinkUnspec>::new_with_info_kind(InfoKind::Veth)
            .name(&self.port)
            .mtu(bridge::MAX_MTU)
            .controller(bridge.index)
            .set_info_data(InfoData::Veth(vec![InfoVeth::Peer(inside.build())]));
        nl.create_link("create a probe's interface", pair.build())
            .await?;

        let port = nl.link(&self.port).await?;
        ipv6::disable(nl, &port.name).await?;
        bridge::pin_mac(nl, &port, None, Some(self.mac)).await?;
        let no_floods = LinkBridgePort::new(port.index)
            .bcast_flood(false)
            .mcast_flood(false);
        nl.change_link("keep floods from a probe", no_floods.build())
            .await?;
        #[expect(
            clippy::disallowed_methods,
            reason = "no container is behind this port"
        )]
        nl.set_up(&port).await?;

        self.configure(other).await
    }

    /// Gives the interface its address, and the way to the other end.
    async fn configure(&self, other: &Self) -> Result<(), NetError> {
        let nl = Netlink::open(&self.ns).await?;
        let link = nl.link(INTERFACE).await?;
        ipv6::disable(&nl, INTERFACE).await?;
        let address = IpNetwork::from(std::net::IpAddr::from(self.address));
        nl.add_address(&link, address).await?;
        #[expect(clippy::disallowed_methods, reason = "the probe's own end")]
        nl.set_up(&link).await?;

        let route = Route {
            destination: (other.address.into(), 32),
            gateway: None,
        };
        routes::add(&nl, &link, route).await?;

        let mut neighbour = NeighbourMessage::default();
        neighbour.header.family = AddressFamily::Inet;
        neighbour.header.ifindex = link.index;
        neighbour.header.state = NeighbourState::Permanent;
        neighbour.attributes = vec![
            NeighbourAttribute::Destination(NeighbourAddress::Inet(other.address)),
            NeighbourAttribute::LinkLayerAddress(other.mac.into()),
        ];
        nl.replace("add a probe's neighbour", Message::NewNeighbour(neighbour))
            .await
    }

    async fn socket(&self) -> Result<UdpSocket, NetError> {
        let address = self.address;

        let open = move || {
            let socket = UdpSocket::bind((address, 0))?;
            socket.set_read_timeout(Some(TIMEOUT))?;
            Ok(socket)
        };
        self.ns.try_run("open a probe's socket", open).await
    }
}
