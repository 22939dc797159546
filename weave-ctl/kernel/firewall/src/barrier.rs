//! Filter that keeps the weave network out of a host whose firewall rules are gone (control.md
//! 7.4).
//!
//! `nft flush ruleset` deletes the rules of [`crate::gateway`], and many firewalls run that command
//! at each reload. This filter is at the bridge's tc ingress, which sees only the frames that go up
//! to the host. It passes what `expose` has opened. Any other frame passes only with a mark, which
//! nftables sets just before, and which shows that the rules are there to judge it.
//!
//! The rules that judge a frame also remove its mark. A third table drops what still has one, so
//! the host stays closed if `ip` or `ip6` is flushed. That table may be flushed too, so the marking
//! also gives the packet a multicast source, which the kernel refuses, and only the third table
//! puts the real one back.
//!
//! The filter is classic BPF, so it also works where the system call `bpf` is forbidden.

use std::fmt::Write as _;

use libc::{BPF_RET, SKF_AD_MARK, SKF_AD_OFF, SKF_AD_PROTOCOL, SKF_AD_VLAN_TAG};
use netlink_packet_route::RouteNetlinkMessage as Message;
use weave_common::DECRYPTED_MARK;
use weave_host_net::device_names::PLUGIN_HOST_END;
use weave_host_net::{bridge, migration, ovs_devices};
use weave_netlink::TcDirection;
use weave_netlink::classic_bpf::{
    self, Program, TC_ACT_SHOT, TC_ACT_UNSPEC, if_equal, if_source, statement,
};
use weave_netlink::filter::ingress_filter;
use weave_netlink::{NetError, Netlink};
use weave_types::address::IpNetwork;

use crate::expose::ExposedAddress;
use crate::gateway::{self, GatewayBridges, Use};
use crate::managed::NftTables;
use crate::nft;

/// Priority of the filter: before those with weave's BPF programs.
const PRIORITY: u16 = 0x7760;
const VLAN_ID_MASK: i32 = 0xfff;
/// `BPF_MAXINSNS`, which is enough for more than 100 dual-stack subnets.
const MAX_INSTRUCTIONS: usize = 4096;

/// Mark for a frame that has no other. The first IP hook removes it.
pub(crate) const MARK: u32 = 0x4000_0040;
/// Source address that stands in for [`MARK`] on a frame that already has a mark. Nobody can forge
/// it, because a bridge drops frames whose source has the group bit.
pub(crate) const GROUP_SOURCE: &str = "01:00:00:00:00:00";
/// Bytes of a frame in the notation of nftables: the first and the last of the Ethernet source, and
/// the first of the IP source.
const GROUP_BYTE: &str = "@ll,48,8";
const STASH: &str = "@ll,88,8";
const IPV4_FIRST_BYTE: &str = "@nh,96,8";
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

/// Whether a marked packet depends on the backstop table for its source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SourceHiding {
    On,
    /// For nftables before 0.9.7, which lacks the hook `inet ingress`.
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
    let mut script = backstop_script(&bridges.weave, hiding) + &nft::delete_table(family, table);
    let hide = match hiding {
        SourceHiding::On => hiding_rules(),
        SourceHiding::Off => String::new(),
    };

    // Another program's mark may select a route, so it has to stay.
    let _ = writeln!(
        script,
        "table {family} {table} {{
            chain hide {{
                {hide}
            }}
            chain vouch {{
                meta mark & {foreign_marks:#x} == 0 meta mark set {MARK:#x} goto hide
                ether saddr set {GROUP_SOURCE} goto hide
            }}
            chain input {{
                type filter hook input priority 300; policy accept;",
        foreign_marks = !DECRYPTED_MARK
    );

    // Not every kernel can match the name of the bridge here.
    for (network, verdict) in sources(bridges, exposed) {
        let ip = nft::family(network.is_ipv6());
        if verdict == BarrierVerdict::Pass {
            let _ = writeln!(script, "{ip} saddr {network} return");
        } else if exposed
            .iter()
            .any(|address| address.cidr.is_ipv6() == network.is_ipv6())
        {
            let _ = writeln!(script, "{ip} saddr {network} goto vouch");
        }
    }

    Some(script + "}\n}\n")
}

/// Returns the rules that move the first byte of the source address to [`STASH`], and put that of a
/// multicast address in its place.
fn hiding_rules() -> String {
    // The chain also sees other bridges, where nothing would restore the address. So it goes by the
    // names of weave's ports.
    let ports = [
        bridge::HOST_END,
        PLUGIN_HOST_END,
        bridge::TAP,
        bridge::VXLAN_PREFIX,
        migration::CAPTURE,
        ovs_devices::DATAPATH,
    ];
    let other_port = ports
        .map(|prefix| format!("iifname != \"{prefix}*\""))
        .join(" ");

    format!(
        "{other_port} accept
        ether type ip {STASH} set {IPV4_FIRST_BYTE} {IPV4_FIRST_BYTE} set 0xe0
        ether type ip6 {STASH} set {IPV6_FIRST_BYTE} {IPV6_FIRST_BYTE} set 0xff"
    )
}

/// Returns the chains that undo [`hiding_rules`], before the kernel or any other table looks at the
/// address.
fn revealing_chains(bridge: &str) -> String {
    format!(
        "chain reveal {{
            meta protocol ip {IPV4_FIRST_BYTE} == 0xe0 {IPV4_FIRST_BYTE} set {STASH}
            meta protocol ip6 {IPV6_FIRST_BYTE} == 0xff {IPV6_FIRST_BYTE} set {STASH}
        }}
        chain ingress {{
            type filter hook ingress device \"{bridge}\" priority {UNMARKING_PRIORITY}; policy accept;
            meta mark {MARK:#x} goto reveal
            {GROUP_BYTE} == 1 jump reveal
            {GROUP_BYTE} == 1 {STASH} set 0
        }}
        "
    )
}

fn backstop_script(bridge: &str, hiding: SourceHiding) -> String {
    let (family, table) = BACKSTOP_TABLE;
    let priority = UNMARKING_PRIORITY + 1;

    let mut chains = match hiding {
        SourceHiding::On => revealing_chains(bridge),
        SourceHiding::Off => String::new(),
    };

    for hook in ["input", "forward"] {
        let _ = writeln!(
            chains,
            "chain {hook} {{
                type filter hook {hook} priority {priority}; policy accept;
                iifname != \"{bridge}\" accept
                meta mark {MARK:#x} drop
                ether saddr {GROUP_SOURCE} drop
            }}"
        );
    }

    let delete = nft::delete_table(family, table);
    format!("{delete}table {family} {table} {{\n{chains}}}\n")
}

/// Installs the filter for a bridge with these addresses.
///
/// # Errors
/// If the bridge is missing, or the kernel lacks `cls_bpf`.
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
        Message::DelTrafficFilter(filter),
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

/// Returns a program that passes marked frames. Their source addresses are hidden, and have been
/// checked by the marking.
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
        // The kernel removes any number of tags with the ID 0 after this filter, so a second tag
        // could hide the family.
        if_protocol(libc::ETH_P_8021Q, BarrierVerdict::Drop.program()),
        if_protocol(libc::ETH_P_8021AD, BarrierVerdict::Drop.program()),
        if_protocol(libc::ETH_P_IP, family_program(bridges, &ipv4, marking)),
        if_protocol(libc::ETH_P_IPV6, family_program(bridges, &ipv6, marking)),
    ];

    // A frame of a VLAN passes: it needs a device that the admin has made.
    let filter = if_equal(
        SKF_AD_OFF + SKF_AD_VLAN_TAG,
        VLAN_ID_MASK,
        0,
        untagged.concat(),
    );
    [filter, BarrierVerdict::Pass.program()].concat()
}
