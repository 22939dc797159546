//! Maps of network policy, and the working memory for one packet.

use aya_ebpf::bindings::BPF_F_NO_PREALLOC;
use aya_ebpf::btf_maps::{Array, HashMap, LpmTrie, PerCpuArray, PerCpuHashMap, RingBuf};
use aya_ebpf::helpers::generated::bpf_ktime_get_ns;
use aya_ebpf::macros::btf_map;
use weave_common::MAX_SOURCES;
use weave_common::policy::{
    AddressIdentity, AddressKey, DENIAL_RING_SIZE, Denial, FlowSet, FlowSetKey, HostSettings,
    MAX_ADDRESSES, MAX_COUNTED_PORTS, MAX_COUNTED_RULES, MAX_NAMES, MAX_RULES, NameKey, NamedKey,
    PortKey, PortRules, ResolvedName, RuleKey, Settings, Verdict,
};

use super::parse::Packet;

/// Map flag that allocates memory for entries on demand, instead of preallocating all of them.
const ON_DEMAND: usize = BPF_F_NO_PREALLOC as usize;

#[btf_map]
pub static POLICY: Array<Settings, 1> = Array::new();

#[btf_map]
pub static POLICY_HOST: Array<HostSettings, 1> = Array::new();

/// Rule sets of each container's port.
#[btf_map]
pub static POLICY_PORTS: HashMap<PortKey, PortRules, { 2 * MAX_SOURCES as usize }, ON_DEMAND> =
    HashMap::new();

/// Port of each container with egress rules, by its MAC address as `mac_word` returns it. Only for
/// `Settings::AFTER_NAT`.
#[btf_map]
pub static POLICY_SENDERS: HashMap<u64, u32, { 2 * MAX_SOURCES as usize }, ON_DEMAND> =
    HashMap::new();

/// Identity of each address and address block.
#[btf_map]
pub static POLICY_ADDRS: LpmTrie<AddressKey, AddressIdentity, { 2 * MAX_ADDRESSES as usize }> =
    LpmTrie::new();

/// Verdicts of all rule sets.
#[btf_map]
pub static POLICY_RULES: LpmTrie<RuleKey, Verdict, { 2 * MAX_RULES as usize }> = LpmTrie::new();

/// Egress verdicts that override a denial by address, because the container got that address by
/// resolving an allowed domain name.
#[btf_map]
pub static POLICY_NAMED: LpmTrie<NamedKey, Verdict, MAX_NAMES> = LpmTrie::new();

/// Names from which the daemon derives `POLICY_NAMED`. No program reads them: they are kept in a
/// map so that they last as long as the verdicts.
#[btf_map]
pub static POLICY_NAMES: LpmTrie<NameKey, ResolvedName, MAX_NAMES> = LpmTrie::new();

/// Flow tables of all ports, each of which limits its own size. This is a trie because a hash map
/// would allocate buckets for the maximum number of entries. The capacity is capped because Linux
/// 5.10 refuses a map that could reach 4 GiB.
#[btf_map]
pub static POLICY_TRACKED: LpmTrie<FlowSetKey, FlowSet, { 1 << 22 }> = LpmTrie::new();

/// Denied packets by the number of their rule. The daemon creates the entries.
#[btf_map]
pub static POLICY_DENIED: PerCpuHashMap<u32, u64, { MAX_COUNTED_RULES as usize }, ON_DEMAND> =
    PerCpuHashMap::new();

/// Blocked attempts to connect, by protocol and destination port (control.md 6.8).
#[btf_map]
pub static POLICY_BLOCKED: PerCpuHashMap<u32, u64, { MAX_COUNTED_PORTS as usize }> =
    PerCpuHashMap::new();

/// Samples of denied packets for the daemon.
#[btf_map]
pub static POLICY_EVENTS: RingBuf<Denial, { DENIAL_RING_SIZE as usize }> = RingBuf::new();

/// Working memory for real packets (0) and test runs (1). It is in a map, because the fast path
/// leaves too little stack space.
#[btf_map]
pub static POLICY_JOBS: PerCpuArray<Scratch, 2> = PerCpuArray::new();

/// Number of groups into which ports are divided for rate-limiting the reports of denials.
pub const SAMPLE_GROUPS: usize = 64;

/// Number of denials that have been reported in one second.
#[repr(C)]
pub struct Samples {
    pub second: u32,
    pub count: u32,
}

/// Working memory for the verdict on one packet.
#[repr(C)]
pub struct Scratch {
    pub packet: Packet,
    /// Packet that an ICMP error quotes, or key of the packet's other fragments.
    pub related: Packet,
    pub denial: Denial,
    /// Argument of the search for a socket: `struct bpf_sock_tuple`.
    pub tuple: [u64; 5],
    /// All-zero value for inserting new sets into `POLICY_TRACKED`. It is never written.
    pub empty_set: FlowSet,
    pub settings: Settings,
    pub host: HostSettings,
    /// Destination of the frame, as `mac_word` returns it.
    pub to_mac: u64,
    pub port: PortRules,
    /// Other end of the packet's flow.
    pub remote: AddressIdentity,
    pub verdict: Verdict,
    /// Denials that this CPU has reported lately, by the low bits of the port's interface index.
    pub samples: [Samples; SAMPLE_GROUPS],
    /// Only the rules are consulted, and nothing is counted or remembered.
    pub is_dry_run: bool,
    /// The packet needs no ingress rule (control.md 6.7).
    pub is_trusted: bool,
    /// The packet has passed its sender's port, and is about to leave the bridge or the host.
    pub is_leaving: bool,
    /// Index of this entry in `POLICY_JOBS`.
    pub job: u32,
}

impl Scratch {
    /// Returns the bank (0 or 1) that was in use when the packet arrived. The maps contain two
    /// copies of the rules, so that the daemon can change one while the other is in use.
    #[inline(always)]
    pub fn bank(&self) -> u32 {
        self.settings.generation & 1
    }

    /// Returns whether the frame goes to a group of MAC addresses, and so may reach every
    /// container.
    #[inline(always)]
    pub fn is_flooded(&self) -> bool {
        self.to_mac & 1 != 0
    }
}

/// Returns the kernel's monotonic clock, in seconds.
#[inline(always)]
pub fn now_s() -> u32 {
    // SAFETY: the verifier checks the arguments of this BPF helper.
    (unsafe { bpf_ktime_get_ns() } / 1_000_000_000) as u32
}
