//! Filter that keeps the weave network out of a host whose bridge has no address (control.md 7.4).
//!
//! The rules of [`super::gateway`] do the same, but `nft flush ruleset` deletes them, and many firewalls run that command
//! at each reload. This filter is at the bridge's tc ingress, which sees only the frames that go up to the host. It is
//! classic BPF, so it also works where the system call `bpf` is forbidden.

use libc::{
    BPF_ABS, BPF_JEQ, BPF_JMP, BPF_JSET, BPF_LD, BPF_RET, SKF_AD_OFF, SKF_AD_PROTOCOL, SKF_AD_VLAN_TAG,
};
use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcOption};

use super::expose::Exposed;
use super::filter::ingress_filter;
use super::{NetError, Netlink};

/// Priority of the filter: before those with weave's BPF programs.
const PRIORITY: u16 = 0x7760;
/// Attributes and verdicts, from `linux/pkt_cls.h`.
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const TCA_BPF_FLAGS: u16 = 8;
const TCA_BPF_FLAG_ACT_DIRECT: u32 = 1;
const TC_ACT_UNSPEC: i32 = -1;
const TC_ACT_SHOT: i32 = 2;
const VLAN_ID_MASK: i32 = 0xfff;

/// Closes the host for each IP family in which `exposed` has no address, and opens it for the others.
///
/// # Errors
/// If the bridge is missing, or the kernel lacks `cls_bpf`.
pub async fn apply(nl: &Netlink, bridge: &str, exposed: &[Exposed]) -> Result<(), NetError> {
    // The kernel removes any number of tags with the ID 0 after this filter, so a second tag could hide the family.
    let mut dropped = vec![libc::ETH_P_8021Q, libc::ETH_P_8021AD];
    if !exposed.iter().any(|one| one.cidr.is_ipv4()) {
        dropped.push(libc::ETH_P_IP);
    }
    if !exposed.iter().any(|one| one.cidr.is_ipv6()) {
        dropped.push(libc::ETH_P_IPV6);
    }
    let program = program(&dropped);
    let options = [
        (TCA_BPF_OPS_LEN, (program.len() as u16).to_ne_bytes().to_vec()),
        (TCA_BPF_OPS, program.concat()),
        (TCA_BPF_FLAGS, TCA_BPF_FLAG_ACT_DIRECT.to_ne_bytes().to_vec()),
    ];
    let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));

    let link = nl.link(bridge).await?;
    let mut filter = ingress_filter(&link, PRIORITY);
    filter.header.handle = TcHandle { major: 0, minor: 1 };
    filter.attributes = vec![
        TcAttribute::Kind("bpf".to_owned()),
        TcAttribute::Options(options.into()),
    ];
    let action = format!("filter the frames from {bridge} to this host (needs the kernel module cls_bpf)");
    nl.add_clsact(&action, &link).await?;
    nl.replace(&action, Message::NewTrafficFilter(filter)).await
}

/// Returns whether the bridge exists and has the filter.
///
/// # Errors
/// If the kernel refuses.
pub async fn exists(nl: &Netlink, bridge: &str) -> Result<bool, NetError> {
    match nl.find_link(bridge).await? {
        Some(link) => nl.has_filter(link.index, false, PRIORITY).await,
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

/// Returns a program that drops these EtherTypes. A frame of a VLAN passes: it needs a device that the admin has made.
fn program(dropped: &[i32]) -> Vec<Vec<u8>> {
    // `struct sock_filter`. A jump skips the next instruction if its condition is false.
    let instruction = |code: u32, operand: i32| {
        let skipped = u8::from(code & 0x07 == BPF_JMP);
        [
            &(code as u16).to_ne_bytes()[..],
            &[0, skipped],
            &operand.to_ne_bytes(),
        ]
        .concat()
    };
    let mut program = vec![
        instruction(BPF_LD | BPF_ABS, SKF_AD_OFF + SKF_AD_VLAN_TAG),
        instruction(BPF_JMP | BPF_JSET, VLAN_ID_MASK),
        instruction(BPF_RET, TC_ACT_UNSPEC),
        instruction(BPF_LD | BPF_ABS, SKF_AD_OFF + SKF_AD_PROTOCOL),
    ];
    for ether_type in dropped {
        program.push(instruction(BPF_JMP | BPF_JEQ, *ether_type));
        program.push(instruction(BPF_RET, TC_ACT_SHOT));
    }
    program.push(instruction(BPF_RET, TC_ACT_UNSPEC));
    program
}
