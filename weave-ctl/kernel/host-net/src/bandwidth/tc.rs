//! Traffic control through netlink: token bucket filters (tc-tbf(8)), and the redirection of a
//! device's incoming frames (tc-mirred(8)).

use netlink_packet_core::DefaultNla;
use netlink_packet_route::RouteNetlinkMessage as Message;
use netlink_packet_route::tc::{
    TcAction, TcActionAttribute, TcActionGeneric, TcActionMirror, TcActionMirrorOption,
    TcActionOption, TcActionType, TcAttribute, TcFilterU32, TcFilterU32Option, TcHandle, TcMessage,
    TcMirror, TcMirrorActionType, TcOption, TcU32Key, TcU32Selector, TcU32SelectorFlags,
};
use weave_netlink::filter::ingress_filter;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink, TcDirection};

use super::BandwidthLimit;

/// Handle that distinguishes the qdiscs of weave from others.
const HANDLE: TcHandle = TcHandle::new(0x7765, 0);
/// Priority of the redirection filter, chosen so that it runs after the port's BPF programs.
const PRIORITY: u16 = 0x7770;
/// Attributes of a token bucket filter, from `linux/pkt_sched.h`.
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
const TC_LINKLAYER_ETHERNET: u8 = 1;
/// Length of the queue, in milliseconds of traffic at the full rate.
const QUEUE_MS: u64 = 50;
/// Additional room in the queue, in bytes: four GSO packets. With room for only one, TCP with the
/// congestion control BBR keeps losing packets at low rates.
const QUEUE_ROOM: u64 = 256 << 10;
/// Maximum length of the queue, in bytes.
const MAX_QUEUE: u64 = 32 << 20;

fn message(link: &Link, parent: TcHandle, handle: TcHandle) -> TcMessage {
    let mut message = TcMessage::with_index(link.index.cast_signed());
    message.header.parent = parent;
    message.header.handle = handle;
    message
}

/// Limits the rate at which frames leave a device. `frame` is the length of the longest possible
/// frame, in bytes. The burst is raised to at least this length, because a token bucket drops
/// frames that exceed its burst.
pub(super) async fn set_bucket(
    nl: &Netlink,
    link: &Link,
    limit: BandwidthLimit,
    frame: u32,
) -> Result<(), NetError> {
    let rate = limit.rate / 8;
    let burst = match limit.burst {
        0 => limit.default_burst(),
        given => given,
    };
    let queue = (rate * QUEUE_MS / 1000 + QUEUE_ROOM).min(MAX_QUEUE);

    // Build a `struct tc_tbf_qopt`: the rate, an unused peak rate, the queue length, and two
    // durations that stay zero because the kernel computes them from the burst.
    let parameters: [&[u8]; 5] = [
        &[0, TC_LINKLAYER_ETHERNET, 0, 0, 0, 0, 0, 0],
        &saturated_u32_bytes(rate),
        &[0; 12],
        &saturated_u32_bytes(queue),
        &[0; 8],
    ];
    let options = [
        (TCA_TBF_PARMS, parameters.concat()),
        (TCA_TBF_RATE64, rate.to_ne_bytes().to_vec()),
        (
            TCA_TBF_BURST,
            saturated_u32_bytes(burst.max(frame.into())).to_vec(),
        ),
    ];
    let options = options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value)));

    let mut qdisc = message(link, TcHandle::ROOT, HANDLE);
    qdisc.attributes = vec![
        TcAttribute::Kind("tbf".to_owned()),
        TcAttribute::Options(options.into()),
    ];
    let action = format!(
        "limit the rate of {} (needs the kernel module sch_tbf)",
        link.name
    );
    nl.replace(&action, Message::NewQdisc(qdisc)).await
}

fn saturated_u32_bytes(value: u64) -> [u8; 4] {
    u32::try_from(value).unwrap_or(u32::MAX).to_ne_bytes()
}

/// Removes the limit of [`set_bucket`], if there is one.
pub(super) async fn remove_bucket(nl: &Netlink, link: &Link) -> Result<(), NetError> {
    if !devices_with_bucket(nl).await?.contains(&link.index) {
        return Ok(());
    }

    let request = Message::DelQdisc(message(link, TcHandle::ROOT, HANDLE));
    let action = format!("remove the rate limit of {}", link.name);
    nl.change(&action, request).await
}

/// Returns the indices of the devices that [`set_bucket`] has limited.
pub(super) async fn devices_with_bucket(nl: &Netlink) -> Result<Vec<u32>, NetError> {
    let request = Message::GetQdisc(TcMessage::default());
    let answers = nl.dump("list qdiscs", request).await?;
    let ours = answers.into_iter().filter_map(|answer| match answer {
        Message::NewQdisc(qdisc) if qdisc.header.handle == HANDLE => {
            Some(qdisc.header.index.cast_unsigned())
        }
        _ => None,
    });
    Ok(ours.collect())
}

/// Returns whether the frames that arrive at `port` are redirected.
pub(super) async fn has_redirection(nl: &Netlink, port: &Link) -> Result<bool, NetError> {
    nl.has_filter(port.index, TcDirection::Ingress, PRIORITY)
        .await
}

/// Redirects all frames that arrive at `port` to the device `to`.
pub(super) async fn redirect(nl: &Netlink, port: &Link, to: &Link) -> Result<(), NetError> {
    let action = format!(
        "redirect the frames of {} (needs the kernel modules cls_u32 and act_mirred)",
        port.name
    );
    nl.add_clsact(&action, port).await?;

    let mut match_all = TcU32Selector::default();
    match_all.flags = TcU32SelectorFlags::Terminal;
    match_all.keys = vec![TcU32Key::default()];

    let mut generic = TcActionGeneric::default();
    generic.action = TcActionType::Stolen;
    let mirror = TcMirror::new(generic, TcMirrorActionType::EgressRedir, to.index);
    let mut mirred = TcAction::default();
    mirred.attributes = vec![
        TcActionAttribute::Kind(TcActionMirror::KIND.to_owned()),
        TcActionAttribute::Options(vec![TcActionOption::Mirror(TcActionMirrorOption::Params(
            mirror,
        ))]),
    ];

    let options = [
        TcFilterU32Option::Selector(match_all),
        TcFilterU32Option::Action(vec![mirred]),
    ];
    let mut filter = ingress_filter(port, PRIORITY);
    filter.attributes = vec![
        TcAttribute::Kind(TcFilterU32::KIND.to_owned()),
        TcAttribute::Options(options.map(TcOption::U32).into()),
    ];
    nl.add(&action, Message::NewFilter(filter)).await
}

/// Removes the filter of [`redirect`], if there is one.
pub(super) async fn remove_redirection(nl: &Netlink, port: &Link) -> Result<(), NetError> {
    if !has_redirection(nl, port).await? {
        return Ok(());
    }

    let action = format!("remove the redirection of {}", port.name);
    nl.change(&action, Message::DelFilter(ingress_filter(port, PRIORITY)))
        .await
}
