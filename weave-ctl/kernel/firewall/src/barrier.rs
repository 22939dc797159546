//! Filter that keeps the weave network out of a host whose firewall rules are gone (control.md
//! 7.4).
//!
//! `nft flush ruleset` deletes the rules of [`crate::gateway`], and many firewalls run that command
//! at each reload. This filter is at the bridge's tc ingress, which sees only the frames that go up
//! to the host. It passes traffic that `weave expose` has allowed. Any other frame passes only if
//! nftables has just marked it, which proves that the rules still exist and will check it.
//!
//! The tables `ip weave` and `ip6 weave`, which check a frame, also remove its mark. The backstop
//! table drops packets that are still marked, so the host stays closed if either of those two is
//! flushed. The backstop may be flushed too, so marking also gives the packet a multicast source
//! address, which the kernel refuses, and only the backstop restores the real address.
//!
//! The filter is classic BPF, so it also works where the system call `bpf` is forbidden.

use libc::{BPF_RET, SKF_AD_MARK, SKF_AD_OFF, SKF_AD_PROTOCOL, SKF_AD_VLAN_TAG};
use netlink_packet_route::RouteNetlinkMessage as Message;
use weave_common::DECRYPTED_MARK;
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::{bridge, migration, ovs_devices};
use weave_netlink::classic_bpf::{
    self, Program, TC_ACT_SHOT, TC_ACT_UNSPEC, if_equal, if_source, statement,
};
use weave_netlink::filter::ingress_filter;
use weave_netlink::{NetError, Netlink, TcDirection};
use weave_types::address::IpNetwork;
use weave_types::text::Append as _;

use crate::expose::ExposedAddress;
use crate::gateway::{self, GatewayBridges, Use};
use crate::managed::NftTables;
use crate::nft;

/// Priority of the tc filter, chosen so that it runs before weave's BPF programs.
const PRIORITY: u16 = 0x7760;
const VLAN_ID_MASK: i32 = 0xfff;
/// `BPF_MAXINSNS`, which is enough for more than 100 dual-stack subnets.
const MAX_INSTRUCTIONS: usize = 4096;

/// Mark for a frame that no other program has marked. The first IP hook removes it.
pub(crate) const MARK: u32 = 0x4000_0040;
/// Source MAC address that replaces [`MARK`] on a frame that already has a mark. Nobody can forge
/// it, because a bridge drops frames whose source has the group bit.
pub(crate) const GROUP_SOURCE: &str = "01:00:00:00:00:00";
/// First byte of the Ethernet source, which contains the group bit, in the notation of nftables.
const GROUP_BYTE: &str = "@ll,48,8";
/// Last byte of the Ethernet source, which stores the first byte of the IP source while that is
/// hidden.
const STASH: &str = "@ll,88,8";
/// First byte of the IPv4 source.
const IPV4_FIRST_BYTE: &str = "@nh,96,8";
/// First byte of the IPv6 source.
const IPV6_FIRST_BYTE: &str = "@nh,64,8";
const ETHERNET_SOURCE: i32 = 6;
const GROUP_BIT: i32 = 0x0100_0000;
/// Family and name of the nftables table that sets [`MARK`].
pub(crate) const MARKING_TABLE: (&str, &str) = ("bridge", gateway::TABLE);
/// Family and name of the table that drops the packets from which no rule has removed the mark.
pub(crate) const BACKSTOP_TABLE: (&str, &str) = ("inet", "weave-backstop");
/// The tables of [`marking_script`].
pub const MARKING: NftTables = NftTables::new(&[MARKING_TABLE, BACKSTOP_TABLE]);
/// Priority of the chains that remove the mark.
pub(crate) const UNMARKING_PRIORITY: i32 = -500;

/// Whether [`marking_script`] works on this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MarkingSupport {
    /// The kernel accepts the script, so the filter can require the mark.
    Supported,
    /// The filter can only close the IP families in which the bridge has no address.
    Unsupported,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum BarrierVerdict {
    Pass,
    PassIfMarked,
    Drop,
}

/// Returns source networks with their verdicts. The first match decides.
fn sources(
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
) -> Vec<(IpNetwork, BarrierVerdict)> {
    let mut sources = Vec::new();
    for subnet in gateway::subnets(exposed) {
        let verdict = match subnet.access {
            Use::Expose => BarrierVerdict::Pass,
            Use::Service | Use::Gateway => BarrierVerdict::PassIfMarked,
        };
        sources.push((subnet.network, verdict));
    }

    for network in bridges.overlay_sources(exposed.iter().flat_map(|address| &address.named)) {
        sources.push((network, BarrierVerdict::PassIfMarked));
    }
    sources
}

/// Whether marking also hides a packet's source address until the backstop table restores it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceHiding {
    /// The address is hidden, so the host stays closed even if the backstop table is flushed.
    On,
    /// The address is left alone. For nftables before 0.9.7, which has no `inet ingress` hook.
    Off,
}

/// Returns the script that replaces the rules which mark frames for the filter; `None` if no rules
/// are needed. It fails on a kernel without the bridge family of nftables.
#[must_use]
pub fn marking_script(
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
    hiding: SourceHiding,
) -> Option<String> {
    if exposed.is_empty() {
        return None;
    }

    let (family, table) = MARKING_TABLE;
    let chains = marking_chains(bridges, exposed, hiding);
    Some(backstop_script(&bridges.weave, hiding) + &nft::replace_table(family, table, &chains))
}

/// Returns the chains that mark the frames which go up from a bridge to the host.
///
/// Another program's mark may select a route and must be kept, so `vouch` gives such a frame the
/// source `GROUP_SOURCE` instead. `input` selects frames by their source network, because not every
/// kernel can match the name of the bridge there.
///
/// IGMP and MLD are not marked, because that changes the source MAC address, by which the daemon
/// recognises a container's reports. Its socket gets them before the filter does.
fn marking_chains(
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
    hiding: SourceHiding,
) -> String {
    let foreign_marks = !DECRYPTED_MARK;
    let hide_source = match hiding {
        SourceHiding::On => hiding_rules(),
        SourceHiding::Off => String::new(),
    };

    let mut select_sources = String::new();
    for (network, verdict) in sources(bridges, exposed) {
        let ip = nft::family(network.is_ipv6());
        if verdict == BarrierVerdict::Pass {
            writeln!(select_sources, "{ip} saddr {network} return");
        } else if exposed
            .iter()
            .any(|address| address.cidr.is_ipv6() == network.is_ipv6())
        {
            writeln!(select_sources, "{ip} saddr {network} goto vouch");
        }
    }

    format!(
        r#"
        chain hide {{
            {hide_source}
        }}
        chain vouch {{
            meta mark & {foreign_marks:#x} == 0 meta mark set {MARK:#x} goto hide
            ether saddr set {GROUP_SOURCE} goto hide
        }}
        chain input {{
            type filter hook input priority 300; policy accept;
            ip protocol igmp return
            ip6 daddr ff00::/8 ip6 nexthdr 0 return
            {select_sources}
        }}
        "#
    )
}

/// Returns the rules that save the first byte of the IP source in [`STASH`], and overwrite it to
/// make the source a multicast address.
fn hiding_rules() -> String {
    // The chain also sees frames of other bridges, where nothing would restore the address, so skip
    // every frame that doesn't come from one of weave's ports.
    let ports = [
        bridge::HOST_END,
        PLUGIN_HOST_END,
        bridge::TAP,
        bridge::VXLAN_PREFIX,
        migration::CAPTURE,
        ovs_devices::DATAPATH,
    ];
    let other_port = ports
        .map(|prefix| format!(r#"iifname != "{prefix}*""#))
        .join(" ");

    format!(
        r#"
        {other_port} accept
        ether type ip {STASH} set {IPV4_FIRST_BYTE} {IPV4_FIRST_BYTE} set 0xe0
        ether type ip6 {STASH} set {IPV6_FIRST_BYTE} {IPV6_FIRST_BYTE} set 0xff
        "#
    )
}

/// Returns the chains that undo [`hiding_rules`], before the kernel or any other table looks at the
/// address.
fn revealing_chains(bridge: &str) -> String {
    format!(
        r#"
        chain reveal {{
            meta protocol ip {IPV4_FIRST_BYTE} == 0xe0 {IPV4_FIRST_BYTE} set {STASH}
            meta protocol ip6 {IPV6_FIRST_BYTE} == 0xff {IPV6_FIRST_BYTE} set {STASH}
        }}
        chain ingress {{
            type filter hook ingress device "{bridge}" priority {UNMARKING_PRIORITY}; policy accept;
            meta mark {MARK:#x} goto reveal
            {GROUP_BYTE} == 1 jump reveal
            {GROUP_BYTE} == 1 {STASH} set 0
        }}
        "#
    )
}

/// Returns a chain that drops the packets from the bridge that are still marked. It runs directly
/// after the chain that should have removed the mark.
fn backstop_chain(bridge: &str, hook: &str) -> String {
    let priority = UNMARKING_PRIORITY + 1;

    format!(
        r#"
        chain {hook} {{
            type filter hook {hook} priority {priority}; policy accept;
            iifname != "{bridge}" accept
            meta mark {MARK:#x} drop
            ether saddr {GROUP_SOURCE} drop
        }}
        "#
    )
}

/// Returns the script that replaces the backstop table.
fn backstop_script(bridge: &str, hiding: SourceHiding) -> String {
    let mut chains = match hiding {
        SourceHiding::On => revealing_chains(bridge),
        SourceHiding::Off => String::new(),
    };
    chains += &backstop_chain(bridge, "input");
    chains += &backstop_chain(bridge, "forward");

    let (family, table) = BACKSTOP_TABLE;
    nft::replace_table(family, table, &chains)
}

/// Installs the filter for a bridge with these addresses.
///
/// # Errors
/// If the bridge is missing, or the kernel has no `cls_bpf` module.
pub async fn apply(
    nl: &Netlink,
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
    marking: MarkingSupport,
) -> Result<(), NetError> {
    let bridge = &bridges.weave;
    let mut program = program(bridges, exposed, marking);
    if program.len() > MAX_INSTRUCTIONS {
        tracing::warn!(
            %bridge,
            "the bridge has too many subnets for its filter: a flush of the firewall would open this host to them"
        );
        program = self::program(bridges, exposed, MarkingSupport::Unsupported);
    }

    let link = nl.link(bridge).await?;
    let filter = classic_bpf::filter(&link, TcDirection::Ingress, PRIORITY, &program);
    let action =
        format!("filter the frames from {bridge} to this host (needs the kernel module cls_bpf)");
    nl.add_clsact(&action, &link).await?;
    nl.replace(&action, filter).await
}

/// Returns whether the bridge exists and has the filter.
///
/// # Errors
/// If the kernel refuses.
pub async fn exists(nl: &Netlink, bridge: &str) -> Result<bool, NetError> {
    match nl.find_link(bridge).await? {
        Some(link) => {
            nl.has_filter(link.index, TcDirection::Ingress, PRIORITY)
                .await
        }
        None => Ok(false),
    }
}

/// Removes the filter, if there is one.
///
/// # Errors
/// If the kernel refuses.
pub async fn remove(nl: &Netlink, bridge: &str) -> Result<(), NetError> {
    if !exists(nl, bridge).await? {
        return Ok(());
    }

    let filter = ingress_filter(&nl.link(bridge).await?, PRIORITY);
    nl.change(
        &format!("remove the filter of {bridge}"),
        Message::DelFilter(filter),
    )
    .await
}

impl BarrierVerdict {
    /// Returns the program for a frame without a mark.
    fn program(self) -> Program {
        match self {
            Self::Pass => vec![statement(BPF_RET, TC_ACT_UNSPEC)],
            Self::PassIfMarked | Self::Drop => vec![statement(BPF_RET, TC_ACT_SHOT)],
        }
    }
}

/// Returns a program that passes marked frames without checking their source address. That address
/// may be hidden, and the marking rules have already checked it.
fn pass_if_marked() -> Program {
    [
        if_equal(
            SKF_AD_OFF + SKF_AD_MARK,
            !0,
            MARK.cast_signed(),
            BarrierVerdict::Pass.program(),
        ),
        if_equal(
            ETHERNET_SOURCE,
            GROUP_BIT,
            GROUP_BIT,
            BarrierVerdict::Pass.program(),
        ),
    ]
    .concat()
}

/// Returns the program for one IP family, in which the bridge has these addresses.
fn family_program(
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
    marking: MarkingSupport,
) -> Program {
    let Some(first) = exposed.first() else {
        return BarrierVerdict::Drop.program();
    };
    if marking == MarkingSupport::Unsupported {
        return BarrierVerdict::Pass.program();
    }

    let mut program = pass_if_marked();
    for (network, verdict) in sources(bridges, exposed) {
        if network.is_ipv6() == first.cidr.is_ipv6() {
            program.extend(if_source(network, verdict.program()));
        }
    }

    // `expose` also admits the networks behind containers that are routers.
    let is_exposed = exposed
        .iter()
        .any(|address| address.access() == Some(Use::Expose));
    let others = if is_exposed {
        BarrierVerdict::Pass
    } else {
        BarrierVerdict::Drop
    };
    [program, others.program()].concat()
}

/// Returns a program that runs `body` if the frame has this EtherType.
fn if_protocol(ether_type: i32, body: Program) -> Program {
    if_equal(SKF_AD_OFF + SKF_AD_PROTOCOL, 0xffff, ether_type, body)
}

fn program(
    bridges: &GatewayBridges,
    exposed: &[ExposedAddress],
    marking: MarkingSupport,
) -> Program {
    let (ipv4, ipv6): (Vec<_>, Vec<_>) = exposed
        .iter()
        .cloned()
        .partition(|address| address.cidr.is_ipv4());

    let untagged = [
        // Drop frames with a second VLAN tag. The kernel strips any number of tags with the ID 0
        // after this filter, so a second tag could hide an IP packet from the checks below.
        if_protocol(libc::ETH_P_8021Q, BarrierVerdict::Drop.program()),
        if_protocol(libc::ETH_P_8021AD, BarrierVerdict::Drop.program()),
        if_protocol(libc::ETH_P_IP, family_program(bridges, &ipv4, marking)),
        if_protocol(libc::ETH_P_IPV6, family_program(bridges, &ipv6, marking)),
    ];

    // Pass frames with a nonzero VLAN ID: they reach the host only through a VLAN device that the
    // administrator has created.
    let filter = if_equal(
        SKF_AD_OFF + SKF_AD_VLAN_TAG,
        VLAN_ID_MASK,
        0,
        untagged.concat(),
    );
    [filter, BarrierVerdict::Pass.program()].concat()
}
