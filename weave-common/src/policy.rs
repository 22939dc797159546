//! Keys and values of the maps of network policy (control.md 6).
//!
//! Ports, addresses and rules exist twice, in *banks* 0 and 1. The programs read the bank that
//! [`Settings`] names. The daemon writes the other bank and then switches, so that each change
//! takes effect atomically.

use bytemuck::{Pod, Zeroable};

use crate::Ipv6;

/// Version of the maps of network policy. It is separate from [`crate::MAP_VERSION`], so that the
/// policy stays in force while the fast path is replaced. Increment it also when the capacity or the
/// flags of one of these maps change, because aya refuses a pinned map that differs in them.
pub const MAP_VERSION: u32 = 2;

/// Maximum number of addresses and address blocks in one bank.
pub const MAX_ADDRESSES: u32 = 1 << 20;
/// Maximum number of port prefixes of all rule sets in one bank.
pub const MAX_RULES: u32 = 1 << 20;
/// Maximum number of entries that one container interface may have in each of `POLICY_NAMES` and
/// `POLICY_NAMED`, the maps that record which domain names it has resolved.
pub const MAX_NAMES_PER_PORT: usize = 4096;
/// Capacity of `POLICY_NAMES` and `POLICY_NAMED`. Memory is only allocated for entries in use, but
/// Linux 5.10 refuses to create a map that could grow to 4 GiB.
pub const MAX_NAMES: usize = 1 << 23;
/// Number of flows in a [`FlowSet`]. With seven, the kernel needs 512 bytes for a set.
pub const FLOW_WAYS: usize = 7;
/// Number of levels of a container's table of flows.
pub const FLOW_LEVELS: u32 = 3;
/// Time in seconds, after a container first gets rules, during which untracked UDP packets may
/// belong to flows that began earlier. Live flows send keepalives at least this often, because NAT
/// routers would otherwise forget them.
pub const GRACE_S: u32 = 30;
/// Maximum number of rules whose denials are counted separately.
pub const MAX_COUNTED_RULES: u32 = 16384;
/// Maximum number of destination ports whose blocked connections are counted separately.
pub const MAX_COUNTED_PORTS: u32 = 1024;
/// Size of the ring buffer of [`Denial`]s, in bytes.
pub const DENIAL_RING_SIZE: u32 = 64 * 1024;

// Numbers of IP protocols.
/// ICMP for IPv4 (RFC 792).
pub const ICMP: u8 = 1;
/// TCP (RFC 9293).
pub const TCP: u8 = 6;
/// UDP (RFC 768).
pub const UDP: u8 = 17;
/// ICMP for IPv6 (RFC 4443).
pub const ICMPV6: u8 = 58;
/// SCTP (RFC 9260).
pub const SCTP: u8 = 132;

/// Lowest port that Linux gives to clients by default (`ip_local_port_range`).
pub const FIRST_CLIENT_PORT: u16 = 32768;

/// Values of `skb->priority` by which weave's sockets and firewall rules mark packets on their way
/// through this host. The kernel clears the field when a packet arrives from a container or a
/// network. The firewall mark would not do, as other programs have claimed all its bits.
pub mod mark {
    /// The packet is exempt from ingress rules: either a process on this host sent it, or the rules
    /// have already been applied to its original sender.
    pub const TRUSTED: u32 = 0x7765_0100;
    /// The packet belongs to a connection of `weave service`.
    pub const SERVICE: u32 = 0x7765_0200;
    /// Network policy denies the packet's connection.
    pub const DENIED: u32 = 0x7765_0300;

    /// Kubernetes: the packet is for the gateway, and its sender's egress rules have not been
    /// applied yet.
    pub const DEFERRED: u32 = 0x7765_0400;
    /// Kubernetes: the packet is a reply that was already checked at its sender's port, so it is
    /// not checked again.
    pub const CHECKED: u32 = 0x7765_0500;
    /// Kubernetes: like [`CHECKED`], but the receiver opened the connection to a Service address.
    /// The reply has the Service as its source, so it is exempt from ingress rules.
    pub const ANSWER: u32 = 0x7765_0600;
    /// Kubernetes: connection tracking knows the packet's flow, and does not translate it.
    pub const TRACKED: u32 = 0x7765_0700;
    /// Highest interface index that [`sent_by`] takes.
    pub const MAX_SENDER: u32 = 0xff_ffff;

    /// Kubernetes: returns the mark of a packet that has gone from the container behind a port into
    /// the host's stack. The lowest four bits are zero, because they select the band of a queue.
    #[must_use]
    #[inline(always)]
    pub const fn sent_by(ifindex: u32) -> u32 {
        6 << 28 | ifindex << 4
    }

    /// Returns the port in a mark of [`sent_by`].
    #[must_use]
    #[inline(always)]
    pub const fn sender(mark: u32) -> Option<u32> {
        if mark >> 28 == 6 {
            Some(mark >> 4 & MAX_SENDER)
        } else {
            None
        }
    }

    /// Mark in the notation of nftables and tc.
    pub struct MarkText(pub u32);

    impl core::fmt::Display for MarkText {
        fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
            write!(f, "{:x}:{:x}", self.0 >> 16, self.0 & 0xffff)
        }
    }
}

/// Direction of a packet or connection, seen from the container whose rules apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Direction {
    /// Into the container.
    Ingress,
    /// Out of the container.
    Egress,
}

impl Direction {
    /// Both directions, in the order of arrays that they index.
    pub const BOTH: [Self; 2] = [Self::Ingress, Self::Egress];

    /// Returns the direction of replies.
    #[must_use]
    #[inline(always)]
    pub const fn reverse(self) -> Self {
        match self {
            Self::Ingress => Self::Egress,
            Self::Egress => Self::Ingress,
        }
    }

    /// Returns the name of the section of a policy document.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ingress => "ingress",
            Self::Egress => "egress",
        }
    }
}

/// Value of the only entry of `POLICY`. It is written and read as one word.
#[repr(C, align(8))]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct Settings {
    /// Number of the latest change. Its lowest bit is the bank in use.
    pub generation: u32,
    /// [`Settings::ENABLED`] and the other constants of this type.
    pub flags: u32,
}

impl Settings {
    /// Rules exist. Without this flag all packets pass.
    pub const ENABLED: u32 = 1;
    /// Packets of container interfaces without an entry in `POLICY_PORTS` are denied.
    pub const CLOSE_UNKNOWN: u32 = 2;
    /// Packets to multicast groups that a receiver has to join pass without a rule (control.md
    /// 6.7).
    pub const ALLOW_MULTICAST: u32 = 4;
    /// Egress rules apply to the destination that a packet has after the host's translation
    /// (control.md 6.6).
    pub const AFTER_NAT: u32 = 8;
    /// Some port has [`PortRules::is_secondary`].
    pub const SECONDARY_PORTS: u32 = 16;
    /// There are no policy documents, and all rules come from the container label `weave.egress`.
    /// The BPF programs ignore this flag; the daemon reads it after a restart.
    pub const ONLY_LABELS: u32 = 32;
}

/// Value of the only entry of `POLICY_HOST`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct HostSettings {
    /// MAC address of the bridge, as [`mac_word`] returns it.
    pub mac: u64,
    /// Secret seed for hashing flows. It stops an attacker from crafting flows that collide with
    /// another flow's set and evict it.
    pub seed: u32,
    /// Number of sets in the last level of each table of flows.
    pub flow_sets: u32,
}

impl HostSettings {
    /// Returns the number of sets in a level of a table of flows. Each level is eight times as
    /// large as the one before.
    #[must_use]
    #[inline(always)]
    pub const fn sets_in(&self, level: u32) -> u32 {
        (self.flow_sets >> (3 * (FLOW_LEVELS - 1 - level))) + 1
    }
}

/// Returns a MAC address as an integer whose lowest bit is the group bit.
#[must_use]
#[inline(always)]
pub const fn mac_word([a, b, c, d, e, f]: [u8; 6]) -> u64 {
    u64::from_le_bytes([a, b, c, d, e, f, 0, 0])
}

/// Key of `POLICY_PORTS`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct PortKey {
    /// Copy of the tables to which the entry belongs: 0 or 1.
    pub bank: u32,
    /// Interface index of the container's port.
    pub ifindex: u32,
}

/// Value of `POLICY_PORTS`: the rules of one container's interface.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct PortRules {
    /// Number of the rule set for each [`Direction`], or [`PortRules::OPEN`].
    pub rule_sets: [u32; 2],
    /// ID of the container's network namespace in that of the host; negative if unknown.
    pub netns_id: i32,
    /// End of the grace period ([`GRACE_S`]) in seconds of the kernel's monotonic clock, or 0 for
    /// none. Until then, the port numbers of an untracked UDP flow are used to guess which end
    /// started it.
    pub grace_until_s: u32,
    /// 1 for the host end of an interface that weave has not made, such as Docker's `eth0`
    /// (control.md 6.9); otherwise 0.
    pub is_secondary: u16,
    /// 1 for a port of a container with the label `weave.egress`; otherwise 0.
    pub is_sandbox: u16,
}

impl PortRules {
    /// No rule applies in this direction.
    pub const OPEN: u32 = 0;
}

/// Key of `POLICY_ADDRS`, a longest-prefix map.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct AddressKey {
    /// Copy of the tables to which the entry belongs: 0 or 1.
    pub bank: u32,
    /// IPv6 address, or IPv4-mapped address.
    pub address: [u8; 16],
}

impl AddressKey {
    /// Number of bits before the address.
    pub const FIXED_BITS: u32 = 32;
}

/// Value of `POLICY_ADDRS`: the meaning of an address to the rules.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct AddressIdentity {
    /// Number of the address's class. Addresses that all rules treat alike share one identity.
    pub identity: u32,
    /// Identifies the container that has the address, and changes when the address is reassigned.
    /// The value is [`AddressIdentity::HOST`] for this host, and 0 for addresses outside the
    /// network.
    pub owner: u32,
}

impl AddressIdentity {
    /// Identity of addresses that no rule mentions. Its verdicts are also the fallback when there
    /// is no verdict for a more specific identity.
    pub const ANYONE: u32 = 0;
    /// Identity of frames whose addresses or ports cannot be read.
    pub const UNREADABLE: u32 = 1;
    /// Identity that represents all receivers of a flooded frame at once. Only deny verdicts are
    /// stored for it.
    pub const EVERYONE: u32 = u32::MAX;
    /// Owner of the addresses of this host.
    pub const HOST: u32 = 1;
    /// Flag in `owner`: the address belongs to a container interface that weave did not create.
    pub const SECONDARY: u32 = 1 << 31;
}

/// Key of `POLICY_RULES`, a longest-prefix map. Every prefix covers the fields before `protocol`,
/// so only the protocol and port can be wildcards.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct RuleKey {
    /// Number of the rule set, from [`PortRules::rule_sets`].
    pub rule_set: u32,
    /// [`AddressIdentity::identity`] of the other end.
    pub identity: u32,
    /// Copy of the tables to which the entry belongs: 0 or 1.
    pub bank: u8,
    /// Number of the IP protocol.
    pub protocol: u8,
    /// Destination port of the connection, in network byte order.
    pub port: [u8; 2],
}

impl RuleKey {
    /// Number of bits before the protocol.
    pub const FIXED_BITS: u32 = 72;
}

/// Key of `POLICY_NAMED`, a longest-prefix map of the destinations that a container may reach
/// because it has resolved an allowed domain name to them (control.md 6.10). Only the protocol and
/// port can be wildcards.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct NamedKey {
    /// Interface index of the container's port.
    pub ifindex: u32,
    /// IPv6 address, or IPv4-mapped address.
    pub address: [u8; 16],
    /// [`protocol_port`] of the destination, in network byte order.
    pub port: [u8; 4],
}

impl NamedKey {
    /// Number of bits before the protocol.
    pub const FIXED_BITS: u32 = 168;
}

/// Key of `POLICY_NAMES`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct NameKey {
    /// Interface index of the container's port.
    pub ifindex: u32,
    /// IPv6 address, or IPv4-mapped address.
    pub address: [u8; 16],
    /// Hash of the name.
    pub name: [u8; 8],
}

impl NameKey {
    /// Length of the key, in bits.
    pub const BITS: u32 = 224;
}

/// Value of `POLICY_NAMES`: a domain name that a container has resolved to the address in the key.
/// Times are in seconds of the kernel's monotonic clock.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
pub struct ResolvedName {
    /// Time of the latest answer.
    pub resolved_s: u32,
    /// Expiry time. After it, the entry is kept only as long as the container still uses the
    /// address.
    pub expires_s: u32,
    /// 1 for a name of the cluster, 0 for one from an upstream server.
    pub is_local: u32,
    /// [`AddressIdentity::owner`] of the address when the name was resolved. The entry stops
    /// applying once the address is reassigned to another container.
    pub owner: u32,
    /// Name in lower case, without a final dot, and followed by zeros.
    pub name: [u8; 256],
}

/// Value of `POLICY_RULES` and `POLICY_NAMED`.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
pub struct Verdict {
    /// [`Verdict::ALLOW`], [`Verdict::AUDIT`] or [`Verdict::DENY`].
    pub action: u32,
    /// Number of the rule that decides.
    pub rule: u32,
}

impl Verdict {
    /// The packet passes.
    pub const ALLOW: u32 = 0;
    /// The packet passes, but a document in audit mode would deny it.
    pub const AUDIT: u32 = 1;
    /// The packet is denied.
    pub const DENY: u32 = 2;

    /// No rule applies.
    pub const OPEN: Self = Self {
        action: Self::ALLOW,
        rule: 0,
    };
    /// The container's rules are not installed yet.
    pub const CLOSED: Self = Self {
        action: Self::DENY,
        rule: 1,
    };
    /// The address at the container's end is not one of its own.
    pub const SPOOFED: Self = Self {
        action: Self::DENY,
        rule: 2,
    };
    /// The connection comes from the container's own host, or goes to WeaveDNS there.
    pub const HOST: Self = Self {
        action: Self::ALLOW,
        rule: 3,
    };
    /// The container's rules do not fit into the maps.
    pub const TOO_LARGE: Self = Self {
        action: Self::DENY,
        rule: 4,
    };
    /// Lowest number of a rule of a policy document.
    pub const FIRST_RULE: u32 = 16;
    /// Flag in `rule`: the packet is denied by default, because no NetworkPolicy allows it.
    pub const ISOLATION: u32 = 1 << 31;
}

/// Packets between two sockets, in both directions.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Pod, Zeroable)]
pub struct Flow {
    /// Address at the container's end; IPv4-mapped for IPv4.
    pub local: Ipv6,
    /// Address at the other end.
    pub remote: Ipv6,
    /// Interface index of the container's port.
    pub ifindex: u32,
    /// Port at the container's end, or the identifier of an ICMP echo; in network byte order.
    pub local_port: u16,
    /// Port at the other end, like `local_port`.
    pub remote_port: u16,
    /// Number of the IP protocol, or [`Flow::FRAGMENTS`].
    pub protocol: u32,
    /// Identification of the fragmented packet; otherwise zero.
    pub packet_id: u32,
}

impl Flow {
    /// Pseudo-protocol of the entries that admit the later fragments of an allowed packet. Those
    /// fragments carry no port numbers, so they are matched by `packet_id`.
    pub const FRAGMENTS: u32 = 256;

    /// Returns the fields as words.
    #[must_use]
    #[inline(always)]
    pub fn words(&self) -> &[u64; 6] {
        bytemuck::cast_ref(self)
    }

    /// Returns whether two flows are equal. The comparison has no branches, which greatly reduces
    /// the work of the BPF verifier.
    #[must_use]
    #[inline(always)]
    pub fn is_same(&self, other: &Self) -> bool {
        let ours = self.words();
        let theirs = other.words();
        (0..6).fold(0, |bits, i| bits | ours[i] ^ theirs[i]) == 0
    }
}

/// Key of `POLICY_TRACKED`. Each container interface has its own two tables, one for inbound and
/// one for outbound flows. This way, neither other containers nor remote clients can evict the
/// flows that a container has started.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
pub struct FlowSetKey {
    /// Interface index of the container's port.
    pub ifindex: u32,
    /// Bits 0 to 23 are the index of the set, bit 24 is the [`Direction`] of the flows' first
    /// packets, and the higher bits are the level.
    pub set: u32,
}

impl FlowSetKey {
    /// Length of the key, in bits.
    pub const BITS: u32 = 64;

    /// Creates the key of set `index` (below 2^24) in one level of a port's table.
    #[must_use]
    #[inline(always)]
    pub const fn new(ifindex: u32, origin: Direction, level: u32, index: u32) -> Self {
        let set = level << 25 | (origin as u32) << 24 | index;
        Self { ifindex, set }
    }

    /// Returns the port and the direction, which identify a table.
    #[must_use]
    pub const fn table(self) -> (u32, u32) {
        (self.ifindex, self.set >> 24 & 1)
    }
}

/// Value of `POLICY_TRACKED`: one bucket of a hash table of flows. If the bucket is full, a new
/// flow is stored in the table's next, larger level.
#[repr(C)]
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
pub struct FlowSet {
    /// Slots of the set, one flow each.
    pub ways: [FlowState; FLOW_WAYS],
}

/// Tracked flow.
#[repr(C)]
#[derive(Clone, Copy, Debug, Pod, Zeroable)]
pub struct FlowState {
    /// Addresses and ports of the connection.
    pub flow: Flow,
    /// End of the entry's life, in seconds of the kernel's monotonic clock.
    pub expires_s: u32,
    /// [`AddressIdentity::owner`] of the other end.
    pub owner: u32,
    /// 1 if the container has sent a TCP FIN, or if either end has sent a reset.
    pub is_closing: u64,
}

/// Item of the ring buffer `POLICY_EVENTS`: a sample of the denied packets.
#[repr(C)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Pod, Zeroable)]
pub struct Denial {
    /// Addresses and ports of the connection.
    pub flow: Flow,
    /// Action, and the rule that decided it.
    pub verdict: Verdict,
    /// [`Direction`] of the packet.
    pub direction: u64,
}

impl Denial {
    /// Reads an item of the ring buffer; `None` if its length is wrong.
    #[must_use]
    pub fn read(item: &[u8]) -> Option<Self> {
        bytemuck::try_pod_read_unaligned(item).ok()
    }
}

/// Returns protocol and destination port as one number of 24 bits, which is the key of
/// `POLICY_BLOCKED`.
#[must_use]
#[inline(always)]
pub const fn protocol_port(protocol: u8, port: u16) -> u32 {
    (protocol as u32) << 16 | port as u32
}

/// Indexes into `__sk_buff::cb` for the arguments and results of the policy programs, when they are
/// run with `BPF_PROG_TEST_RUN`.
pub mod test_run {
    /// Input: interface index of the port.
    pub const PORT: usize = 0;
    /// Input: [`Mode`].
    pub const MODE: usize = 1;
    /// Output: [`super::Verdict::action`].
    pub const ACTION: usize = 2;
    /// Output: [`super::Verdict::rule`].
    pub const RULE: usize = 3;

    /// Treatment of the frame.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    #[repr(u32)]
    pub enum Mode {
        /// The frame is treated like a real one.
        Real = 0,
        /// Only the rules are consulted, and nothing is counted or remembered.
        Dry = 1,
        /// The frame's flow is remembered, whatever the rules say.
        Remember = 2,
    }
}

crate::map_types!(
    AddressKey,
    FlowSet,
    FlowSetKey,
    HostSettings,
    AddressIdentity,
    NameKey,
    NamedKey,
    ResolvedName,
    PortKey,
    PortRules,
    RuleKey,
    Settings,
    Verdict
);
