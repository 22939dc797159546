//! Anti-spoofing rules for a cluster with host keys: a host may only send from, and receive for,
//! IP addresses that it owns or that an admin has granted to it (wire.md 13.11).
//!
//! `Packet` parses the addresses of a frame, and decides whether to accept the frame and where to
//! send it. The BPF programs and sleeve, the userspace transport, share this code. Each brings its
//! own implementation of [`Frame`] and [`AllowedTable`].

use bytemuck::{Pod, Zeroable};

use crate::policy::{ICMPV6, UDP};
use crate::{Ipv6, ipv4_mapped};

/// Maximum number of entries of `ALLOWED`.
pub const MAX_PREFIXES: u32 = 1 << 17;

/// The unspecified address of either family.
const UNSPECIFIED: Ipv6 = [0; 2];
/// Number of VLAN tags that are skipped. A frame with more is invalid.
const MAX_TAGS: usize = 3;
/// A neighbour discovery message with this many options or more is invalid. Ordinary ones have at
/// most two.
const MAX_OPTIONS: usize = 4;

// Lengths of headers, in bytes.
const ETH_LEN: usize = 14;
const TAG_LEN: usize = 4;
const IPV6_LEN: usize = 40;
const ICMPV6_LEN: usize = 8;

// EtherTypes.
const IPV4: u16 = 0x0800;
const ARP: u16 = 0x0806;
const IPV6: u16 = 0x86dd;

// Extension headers of IPv6.
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION: u8 = 60;

// Messages of neighbour discovery (RFC 4861).
const ROUTER_SOLICITATION: u8 = 133;
const ROUTER_ADVERTISEMENT: u8 = 134;
const NEIGHBOUR_SOLICITATION: u8 = 135;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
const REDIRECT: u8 = 137;
/// Hop limit of valid neighbour discovery messages. Receivers ignore messages with any other.
const DISCOVERY_HOP_LIMIT: u8 = 255;

/// Key of `ALLOWED`. Prefix lengths count from the start of `space`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct AllowedKey {
    /// Selects the table within the map: [`AllowedKey::RECEIVERS`], or a host's short ID added to
    /// [`AllowedKey::GRANTS`] or [`AllowedKey::HIDDEN`].
    space: u64,
    ip: Ipv6,
}

impl AllowedKey {
    /// Key space that maps each prefix to the host that receives its packets. It also lists the
    /// broadcast addresses.
    pub const RECEIVERS: u32 = 1 << 16;
    /// Key space of the prefixes that a host has been granted.
    pub const GRANTS: u32 = 2 << 16;
    /// Key space of the prefixes whose broadcast and multicast frames are not sent to a host.
    pub const HIDDEN: u32 = 3 << 16;
    /// Length of a key, in bits.
    pub const BITS: u32 = 8 * size_of::<Self>() as u32;

    /// Returns the key of an address. The families have separate spaces, so that `::/0` covers no
    /// IPv4 address.
    #[must_use]
    #[inline(always)]
    pub fn new(space: u32, ip: Ipv6) -> Self {
        Self {
            space: u64::from(space) << 1 | u64::from(is_ipv4(ip)),
            ip,
        }
    }
}

/// Value of `ALLOWED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct AllowedEntry {
    /// Peer name of the host. The BPF programs ignore it. A restarted daemon reads it to identify
    /// the host, because it does not know the short IDs yet.
    pub name: [u8; 6],
    /// The host's short ID, combined with the flags [`AllowedEntry::HOST`], [`AllowedEntry::OWNER`]
    /// and [`AllowedEntry::BROADCAST`].
    pub value: u16,
}

impl AllowedEntry {
    /// Mask that extracts the short ID from `value`.
    pub const SHORT_ID: u16 = 0xfff;
    /// The entry names a host.
    pub const HOST: u16 = 1 << 12;
    /// The prefix is in that host's part of the allocation range.
    pub const OWNER: u16 = 1 << 13;
    /// The address is the broadcast address of a subnet.
    pub const BROADCAST: u16 = 1 << 14;
}

crate::map_types!(AllowedKey, AllowedEntry);

/// Bytes of an Ethernet frame.
pub trait Frame {
    /// Returns the value at an offset; `None` if the frame is too short.
    fn read<T: Pod>(&self, at: usize) -> Option<T>;
}

impl Frame for [u8] {
    #[inline]
    fn read<T: Pod>(&self, at: usize) -> Option<T> {
        let bytes = self.get(at..)?.get(..size_of::<T>())?;
        Some(bytemuck::pod_read_unaligned(bytes))
    }
}

/// Addresses that each host may use.
pub trait AllowedTable {
    /// Identifier of a host.
    type Host: Copy;

    /// Returns whether an address is in a host's part of the allocation range.
    fn owns(&self, host: Self::Host, ip: Ipv6) -> bool;
    /// Returns whether an admin has granted an address to a host.
    fn is_granted(&self, host: Self::Host, ip: Ipv6) -> bool;
    /// Returns whether an address belongs to a named network that the host is not allowed to join.
    fn is_foreign(&self, host: Self::Host, ip: Ipv6) -> bool;
    /// Returns the host that owns an address or, failing that, a remote host with a grant for it.
    fn receiver(&self, ip: Ipv6) -> Option<Self::Host>;
    /// Returns whether an address is the broadcast address of a subnet on this host.
    fn is_broadcast(&self, ip: Ipv6) -> bool;
}

/// The kinds of frame that the rules treat differently.
#[repr(u32)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum FrameContent {
    /// The frame cannot be parsed, or its ARP or neighbour discovery payload gives a MAC address
    /// other than the sender's.
    #[default]
    Invalid,
    /// Neither IP nor ARP.
    Other,
    Ip,
    Arp,
    /// Neighbour solicitation from a sender that has an address.
    Solicitation,
    /// Neighbour advertisement or duplicate address detection. In both, the sender claims the
    /// target address as its own.
    Claim,
    RouterSolicitation,
    /// Router advertisement or redirect.
    Router,
}

/// Verdict on the source of a frame.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Admission {
    Refused,
    /// The frame is of a kind that is accepted without a source address assigned to the host, such
    /// as non-IP traffic or a flood from a link-local address.
    Anonymous,
    /// The address is in the host's part of the allocation range.
    Owned,
    /// An admin has granted the address to the host.
    Granted,
}

/// Where a frame that leaves this host is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameRoute<Host> {
    /// To the host where the destination MAC address was learnt, or to all hosts if it is unknown.
    /// Clusters without host keys route every frame this way.
    ByMac,
    /// To this host alone.
    To(Host),
    /// Nowhere.
    Refused,
}

/// The hosts that must receive a broadcast or multicast ARP or neighbour discovery message.
///
/// These messages change neighbour caches, so they are never relayed. The originating host sends
/// every copy itself, even if the mesh is not fully connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    /// The message is a request, for the hosts that may use this address.
    Users(Ipv6),
    /// The message is an announcement, for the hosts that may be sending to this address.
    Clients(Ipv6),
    /// The message is a router advertisement.
    All,
}

/// How far a frame is trusted to tell on which host its source MAC address is. This decides whether
/// the frame may overwrite a location that was learnt earlier.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MacAuthority {
    /// The cluster has no host keys.
    Unchecked,
    /// The frame is a flood that another host has passed on, so its origin is not authenticated.
    Relayed,
    /// The frame comes from its origin.
    Direct,
    /// The frame comes from its origin, and its source IP address is granted to that host. Several
    /// hosts can share a grant, so only the MAC address shows which one currently uses the address.
    Granted,
}

impl MacAuthority {
    /// Returns the authority of an admitted frame.
    #[must_use]
    #[inline(always)]
    pub fn of(is_granted: bool, is_relayed: bool) -> Self {
        if is_relayed {
            Self::Relayed
        } else if is_granted {
            Self::Granted
        } else {
            Self::Direct
        }
    }

    /// Returns whether the frame may take over a MAC address that was last seen on this host,
    /// provided that the address is not assigned to a local container.
    #[must_use]
    #[inline(always)]
    pub fn takes_local(self) -> bool {
        matches!(self, Self::Unchecked | Self::Granted)
    }

    /// Returns whether the frame may take over a MAC address that was last seen at another peer.
    /// `was_granted` says whether that location was learnt from a [`Self::Granted`] frame.
    #[must_use]
    #[inline(always)]
    pub fn takes_remote(self, was_granted: bool) -> bool {
        self.takes_local() || (self == Self::Direct && !was_granted)
    }
}

/// The IP addresses and kind of a parsed frame. IPv4 addresses are stored as IPv4-mapped IPv6
/// addresses, except for 0.0.0.0, which is stored as all zeros.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Packet {
    source: Ipv6,
    destination: Ipv6,
    /// Target of neighbour discovery.
    target: Ipv6,
    kind: FrameContent,
    has_group_mac: bool,
}

impl Packet {
    /// Parses a frame into `self`. This works in place because returning a new value would use up
    /// scarce BPF stack space.
    #[inline(always)]
    pub fn read(&mut self, frame: &(impl Frame + ?Sized)) {
        self.source = UNSPECIFIED;
        self.destination = UNSPECIFIED;
        self.kind = self.read_frame(frame).unwrap_or(FrameContent::Invalid);
    }

    #[inline(always)]
    fn read_frame(&mut self, frame: &(impl Frame + ?Sized)) -> Option<FrameContent> {
        let [first, _, _, mac @ .., ether_type] = frame.read::<[u16; 7]>(0)?;
        self.has_group_mac = u16::from_be(first) & 0x100 != 0;

        let mut ether_type = u16::from_be(ether_type);
        let mut at = ETH_LEN;
        for _ in 0..MAX_TAGS {
            if !is_vlan(ether_type) {
                break;
            }
            ether_type = u16::from_be(frame.read(at + 2)?);
            at += TAG_LEN;
        }

        match ether_type {
            IPV4 => {
                let [source, destination] = frame.read::<[u32; 2]>(at + 12)?;
                self.source = mapped(source);
                self.destination = mapped(destination);
                Some(FrameContent::Ip)
            }
            // The address lengths are not checked, because kernels only accept ARP for Ethernet and
            // IPv4.
            ARP => {
                self.source = mapped(frame.read(at + 14)?);
                self.destination = mapped(frame.read(at + 24)?);
                is_same_mac(frame.read(at + 8)?, mac).then_some(FrameContent::Arp)
            }
            IPV6 => self.read_ipv6(frame, at, mac),
            _ if is_vlan(ether_type) => None,
            _ => Some(FrameContent::Other),
        }
    }

    #[inline(always)]
    fn read_ipv6(
        &mut self,
        frame: &(impl Frame + ?Sized),
        at: usize,
        mac: [u16; 3],
    ) -> Option<FrameContent> {
        let [start, a, b, c, d] = frame.read::<[u64; 5]>(at)?;
        self.source = [a, b];
        self.destination = [c, d];
        if is_ipv4(self.source) || is_ipv4(self.destination) {
            return None;
        }

        let [.., next, hop_limit] = start.to_ne_bytes();
        if hop_limit != DISCOVERY_HOP_LIMIT {
            return Some(FrameContent::Ip);
        }

        let at = at + IPV6_LEN;
        match next {
            ICMPV6 => self.read_icmpv6(frame, at, mac),
            // Multicast DNS also uses a hop limit of 255, so accept fragments if they carry UDP.
            FRAGMENT => (frame.read::<u8>(at)? == UDP).then_some(FrameContent::Ip),
            // Reject other extension headers, as they could hide a neighbour discovery message (RFC
            // 7113).
            HOP_BY_HOP | ROUTING | DESTINATION => None,
            _ => Some(FrameContent::Ip),
        }
    }

    #[inline(always)]
    fn read_icmpv6(
        &mut self,
        frame: &(impl Frame + ?Sized),
        at: usize,
        mac: [u16; 3],
    ) -> Option<FrameContent> {
        let kind = match frame.read(at)? {
            ROUTER_ADVERTISEMENT | REDIRECT => return Some(FrameContent::Router),
            ROUTER_SOLICITATION => FrameContent::RouterSolicitation,
            NEIGHBOUR_SOLICITATION if !is_unspecified(self.source) => FrameContent::Solicitation,
            NEIGHBOUR_SOLICITATION | NEIGHBOUR_ADVERTISEMENT => FrameContent::Claim,
            _ => return Some(FrameContent::Ip),
        };

        let mut options = at + ICMPV6_LEN;
        if kind != FrameContent::RouterSolicitation {
            self.target = frame.read(options).filter(|target| !is_ipv4(*target))?;
            options += size_of::<Ipv6>();
        }

        names_only(frame, options, mac).then_some(kind)
    }

    /// Returns the source address; zero if there is none.
    #[must_use]
    #[inline(always)]
    pub fn source(&self) -> Ipv6 {
        self.source
    }

    /// Returns the address that the sender would need a grant for to get this frame accepted, or
    /// zero if the frame is invalid and no grant would help.
    #[must_use]
    #[inline(always)]
    pub fn claimed(&self) -> Ipv6 {
        match self.kind {
            FrameContent::Invalid => UNSPECIFIED,
            FrameContent::Claim => self.target,
            _ => self.source,
        }
    }

    /// Returns the IP address that determines the destination host, or `None` if the frame is
    /// routed by its MAC address.
    #[must_use]
    #[inline(always)]
    pub fn addressee(&self) -> Option<Ipv6> {
        let ip = if self.kind == FrameContent::Solicitation {
            self.target
        } else {
            self.destination
        };
        let is_on_link =
            is_unspecified(ip) || is_multicast(ip) || (self.is_discovery() && is_link_local(ip));

        (self.kind != FrameContent::Invalid && !self.has_group_mac && !is_on_link).then_some(ip)
    }

    /// Returns the hosts that need the frame; `None` unless it is ARP or neighbour discovery with a
    /// group MAC address.
    #[must_use]
    #[inline(always)]
    pub fn audience(&self) -> Option<Audience> {
        if !self.has_group_mac {
            return None;
        }

        Some(match self.kind {
            FrameContent::Invalid | FrameContent::Other | FrameContent::Ip => return None,
            FrameContent::Arp if self.is_gratuitous() => Audience::Clients(self.source),
            FrameContent::Arp => Audience::Users(self.destination),
            FrameContent::Claim if !is_unspecified(self.source) => Audience::Clients(self.target),
            FrameContent::Claim | FrameContent::Solicitation => Audience::Users(self.target),
            // Routers have a grant for the link-local range, so looking up the link-local source
            // finds them.
            FrameContent::RouterSolicitation => Audience::Users(self.source),
            FrameContent::Router => Audience::All,
        })
    }

    /// Decides whether the host `origin` is allowed to send this frame.
    ///
    /// `is_relayed` says that the frame arrived through a third host. That is only allowed for
    /// floods that have no [`Audience`].
    #[must_use]
    #[inline(always)]
    pub fn admit<T: AllowedTable>(
        &self,
        table: &T,
        origin: T::Host,
        is_relayed: bool,
    ) -> Admission {
        let is_flood = self.is_flood(table);
        let may_be_relayed = is_flood && self.audience().is_none();
        if self.kind == FrameContent::Invalid || (is_relayed && !may_be_relayed) {
            return Admission::Refused;
        }

        if self.kind == FrameContent::Other {
            return Admission::Anonymous;
        }

        let may_be_anonymous = is_flood || self.kind == FrameContent::Arp || self.is_discovery();
        let by_source = admit_address(table, origin, self.source, may_be_anonymous);
        // Named networks are normally kept apart by checking source addresses. A router with a
        // grant forwards packets with its clients' source addresses, so check the destination as
        // well.
        if by_source == Admission::Granted && table.is_foreign(origin, self.destination) {
            return Admission::Refused;
        }

        match self.kind {
            FrameContent::Router if by_source != Admission::Granted => Admission::Refused,
            FrameContent::Claim if by_source != Admission::Refused => {
                admit_address(table, origin, self.target, true)
            }
            _ => by_source,
        }
    }

    /// Returns where to send a frame from this host. `by_mac` is the host at which its destination
    /// MAC address was learnt.
    #[must_use]
    #[inline(always)]
    pub fn route<T: AllowedTable>(
        &self,
        table: &T,
        by_mac: Option<T::Host>,
    ) -> FrameRoute<T::Host> {
        if self.kind == FrameContent::Invalid || (self.has_group_mac && !self.is_flood(table)) {
            return FrameRoute::Refused;
        }
        let Some(ip) = self.addressee() else {
            return FrameRoute::ByMac;
        };

        let host = by_mac
            .filter(|host| table.owns(*host, ip) || table.is_granted(*host, ip))
            .or_else(|| table.receiver(ip));
        host.map_or(FrameRoute::Refused, FrameRoute::To)
    }

    /// Returns whether an ARP message only announces its sender's address, and asks for no other.
    #[inline(always)]
    fn is_gratuitous(&self) -> bool {
        let target = self.destination;
        target[1] == self.source[1] || is_unspecified(target) || is_multicast(target)
    }

    #[inline(always)]
    fn is_discovery(&self) -> bool {
        matches!(self.kind, FrameContent::Solicitation | FrameContent::Claim)
    }

    /// Returns whether the frame is for all hosts, and so may be read by all.
    #[inline(always)]
    fn is_flood(&self, table: &impl AllowedTable) -> bool {
        self.has_group_mac
            && (matches!(self.kind, FrameContent::Other | FrameContent::Arp)
                || is_multicast(self.destination)
                || table.is_broadcast(self.destination))
    }
}

#[inline(always)]
fn admit_address<T: AllowedTable>(
    table: &T,
    host: T::Host,
    ip: Ipv6,
    may_be_anonymous: bool,
) -> Admission {
    if table.is_granted(host, ip) {
        Admission::Granted
    } else if table.owns(host, ip) {
        Admission::Owned
    } else if may_be_anonymous && (is_unspecified(ip) || is_link_local(ip)) {
        Admission::Anonymous
    } else {
        Admission::Refused
    }
}

/// Returns whether every link-layer address option of a neighbour discovery message contains `mac`.
/// Receivers trust these options over the Ethernet header, so they must not be forged.
#[inline(always)]
fn names_only(frame: &(impl Frame + ?Sized), mut at: usize, mac: [u16; 3]) -> bool {
    const SOURCE_MAC: u8 = 1;
    const TARGET_MAC: u8 = 2;

    for _ in 0..MAX_OPTIONS {
        // Stop at a truncated or zero-length option. Such a message is harmless, because receivers
        // discard it (RFC 4861 section 4.6).
        let Some([start, named @ ..]) = frame.read::<[u16; 4]>(at) else {
            return true;
        };
        let [kind, len] = start.to_ne_bytes();
        if len == 0 {
            return true;
        }
        if matches!(kind, SOURCE_MAC | TARGET_MAC) && !is_same_mac(named, mac) {
            return false;
        }
        at += usize::from(len) * 8;
    }

    false
}

// Compare word by word, because `==` on arrays may compile to a loop over their bytes in BPF.
#[inline(always)]
fn is_same_mac(a: [u16; 3], b: [u16; 3]) -> bool {
    (a[0] ^ b[0]) | (a[1] ^ b[1]) | (a[2] ^ b[2]) == 0
}

#[inline(always)]
fn is_vlan(ether_type: u16) -> bool {
    matches!(ether_type, 0x8100 | 0x88a8 | 0x9100)
}

/// Converts an IPv4 address in network byte order to the form that `Packet` stores.
#[inline(always)]
fn mapped(ip: u32) -> Ipv6 {
    if ip == 0 {
        UNSPECIFIED
    } else {
        ipv4_mapped(ip.to_ne_bytes())
    }
}

#[inline(always)]
fn is_unspecified(ip: Ipv6) -> bool {
    ip[0] | ip[1] == 0
}

#[inline(always)]
fn is_ipv4(ip: Ipv6) -> bool {
    ip[0] == 0 && u64::from_be(ip[1]) >> 32 == 0xffff
}

#[inline(always)]
fn is_link_local(ip: Ipv6) -> bool {
    u64::from_be(ip[0]) >> 48 == 0xfe80
}

/// Returns whether an address is multicast, or IPv4's limited broadcast.
#[inline(always)]
fn is_multicast(ip: Ipv6) -> bool {
    let is_ipv4_group = matches!(
        u64::from_be(ip[1]) as u32,
        0xe000_0000..=0xefff_ffff | u32::MAX
    );

    u64::from_be(ip[0]) >> 56 == 0xff || (is_ipv4(ip) && is_ipv4_group)
}
