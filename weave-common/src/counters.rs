//! Packet counters of the fast path: one for each verdict and each reason to drop.

macro_rules! counters {
    ($($(#[doc = $doc:literal])+ $name:ident,)+) => {
        /// Packets by verdict and by reason; one set for each CPU.
        #[repr(C)]
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, bytemuck::Pod, bytemuck::Zeroable)]
        pub struct Counters {
            $($(#[doc = $doc])+ pub $name: u64,)+
        }

        impl Counters {
            /// Names of the counters, in the order of [`Counters::values`].
            pub const NAMES: [&'static str; { [$(stringify!($name)),+].len() }] = [$(stringify!($name)),+];

            /// Descriptions of the counters, in the order of [`Counters::NAMES`].
            pub const DESCRIPTIONS: [&'static str; Self::NAMES.len()] = [$(concat!($($doc),+).trim_ascii()),+];

            /// Returns all values, in the order of [`Counters::NAMES`].
            #[must_use]
            pub fn values(&self) -> [u64; Self::NAMES.len()] {
                [$(self.$name),+]
            }

            /// Adds the counters of another CPU.
            pub fn add(&mut self, other: &Self) {
                $(self.$name = self.$name.wrapping_add(other.$name);)+
            }
        }
    };
}

counters! {
    /// Sent from a container to another container on this host.
    local,
    /// Sent from a container to another peer in VXLAN, whose header the program wrote.
    encap,
    /// Sent from a container to another peer through the VXLAN device: ARP, other frames that are
    /// not IP, fragments, ESP.
    encap_device,
    /// Passed from a container to the bridge.
    to_bridge,
    /// Passed from a container to the gateway of its named network.
    to_gateway,
    /// Delivered from the underlay to a container.
    decap,
    /// Delivered from the VXLAN device to a container.
    decap_device,
    /// Passed from the underlay to the host's network stack, which hands it to the VXLAN device.
    to_stack,
    /// Passed from the VXLAN device or from sleeve to the bridge.
    bridge_in,
    /// Relayed to another peer.
    relay,
    /// Relayed to another peer by the XDP program.
    xdp_relay,
    /// Sent from the bridge to one peer.
    bridge_out,
    /// Flooded: sent from the bridge to all peers.
    flood,
    /// Received as a flood of another peer.
    flood_relay,
    /// Copies sent for floods.
    flood_copies,
    /// Floods received from a neighbour other than the one in the spanning tree: delivered on this
    /// host only.
    flood_astray,
    /// Copies of floods not sent, as their network is outside the neighbour's scope.
    flood_hidden,
    /// Floods that another host has passed on, but that are not for this one, or not from an
    /// address of their origin.
    flood_filtered,
    /// Sent to other peers from an address that this host may not use, so that they drop it.
    sent_unallowed,
    /// Delivered to the container with the destination IP address, although it was for another MAC
    /// address.
    readdressed,
    /// Sent to another peer by sleeve.
    to_sleeve,
    /// Delivered from sleeve to a container.
    from_sleeve,
    /// Relayed to another peer by sleeve.
    relay_sleeve,
    /// Copies of floods handed to sleeve, which sends them to each peer that it reaches.
    flood_sleeve,
    /// Copies of multicast not sent, as nobody listens behind the port or the neighbour.
    multicast_spared,
    /// Frames kept from a container of another network, which is normal for floods.
    network_filtered,
    /// Heartbeats passed to the controller.
    heartbeat,
    /// Refused with an ICMP error: the packet is longer than the path carries.
    too_big,
    /// ARP requests answered on this host, for the owner of the address.
    arp_answered,
    /// IPv6 neighbour solicitations answered on this host, for the owner of the address.
    ns_answered,
    /// ARP requests sent only to the owner of the address, not to all hosts.
    arp_to_owner,
    /// IPv6 neighbour solicitations sent only to the owner of the address, not to all hosts.
    ns_to_owner,
    /// MAC addresses learnt.
    learnt,
    /// MAC addresses that have moved.
    moved,
    /// Dropped: the outer source address belongs to no neighbour.
    drop_unknown_sender,
    /// Dropped by the XDP program: the outer source address belongs to no neighbour.
    drop_xdp_unknown_sender,
    /// Dropped: not encrypted, although the connection to the neighbour is.
    drop_unencrypted,
    /// Dropped: the source peer is unknown.
    drop_unknown_source,
    /// Dropped: it came from outside, but with this host as its source peer.
    drop_own_source,
    /// Dropped: there is no route to the destination peer.
    drop_no_route,
    /// Dropped: the route to the destination peer leads back to the sender.
    drop_returning,
    /// Dropped: its TTL has expired.
    drop_ttl,
    /// Dropped: longer than the path carries, and no ICMP error could be sent.
    drop_too_big,
    /// Dropped: a router has marked the outer packet as congested, but the inner packet does not
    /// use ECN.
    drop_congested,
    /// Dropped: the VXLAN header or the heartbeat is malformed, or a container's frame claims two
    /// protocols.
    drop_malformed,
    /// Dropped: the source MAC address is zero or a group address.
    drop_bad_source_mac,
    /// Dropped: the source MAC address is forged. It belongs to another container.
    drop_spoofed_mac,
    /// Dropped: the source IP address is forged or unreadable. It was not assigned to the
    /// container.
    drop_spoofed_ip,
    /// Dropped: the sending host may not use the source address.
    drop_unallowed_source,
    /// Dropped: no host may use the destination address, or a unicast packet has a group MAC
    /// address.
    drop_unallowed_destination,
    /// Dropped: a host has sent it in the name of another one.
    drop_forged_origin,
    /// Dropped: this host is ephemeral, and its lease has ended.
    drop_lease_ended,
    /// Dropped: an IPv6 router advertisement or redirect of a container.
    drop_router_advertisement,
    /// Dropped: a container has sent it to a network that it is not on, or out of an internal
    /// network.
    drop_other_network,
    /// Dropped: spanning tree frames do not leave the host.
    drop_spanning_tree,
    /// Dropped: the bridge has flooded it, but its destination is on this host.
    drop_local_destination,
    /// Dropped: the overlay is stopped.
    drop_stopped,
    /// Dropped: the event ring to the controller is full.
    drop_events_full,
    /// Dropped: a kernel function failed.
    drop_error,
    /// MAC addresses not learnt, as the table was full.
    macs_full,
}
