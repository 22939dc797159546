//! Checks of the overlays that carry container traffic. They report a missing or failing fast path,
//! and peers whose traffic falls back to the slower sleeve overlay or even to TCP.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::fastdp::{FastDatapath, UNCHECKED};
use weave_api_types::{OverlayInUse, RemotePeerStatus};
use weave_types::fallback::Fallback;

use super::connections::allow_udp;
use super::{CheckInput, Finding, FindingCode, list, seconds};

/// Time in seconds during which a new connection may still change its overlay.
const MIN_AGE: u64 = 5;
/// Time in seconds after which both peers have measured the path MTU.
const MTU_PROBE_TIME: u64 = 60;

fn open_vswitch(fast: &FastDatapath) -> Vec<Finding> {
    let mut found = Vec::new();
    let Some(ovs) = &fast.open_vswitch else {
        return found;
    };

    if !fast.program.loaded {
        found.push(
            Finding::warning(FindingCode::OvsWithoutBpf, UNCHECKED)
                .why("Open vSwitch only forwards; source validation and policy need BPF, and 'weave status' shows why it is missing")
                .run("permit BPF, or start containers without NET_RAW and NET_ADMIN: see docs/reference/ovs.md"),
        );
    }

    if let Some(why) = &ovs.problem {
        found.push(
            Finding::problem(
                FindingCode::OvsFlowsFailing,
                format!("Open vSwitch refuses flows: {why}"),
            )
            .why("traffic to other hosts is slow or lost")
            .run("dmesg | grep openvswitch")
            .temporary(),
        );
    }

    if ovs.flows > ovs.max_flows / 4 * 3 {
        let flows = ovs.flows;
        let most = ovs.max_flows;
        let fill = format!("Open vSwitch has {flows} of at most {most} flows");
        found.push(
            Finding::warning(FindingCode::OvsFlowsFull, fill)
                .why("traffic without a flow goes through userspace, which is much slower")
                .run(format!("ovs-dpctl dump-flows {}", ovs.datapath)),
        );
    }

    found
}

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let mut found = Vec::new();
    let report = view.report;
    found.extend(report.fast_datapath.iter().flat_map(open_vswitch));

    let missing = report
        .fast_datapath
        .as_ref()
        .filter(|fast| !fast.is_available());
    missing_fast_path(view, missing, &mut found);
    missing_sleeve(view, &mut found);
    peers_over_tcp(view, &mut found);

    // If this host has no fast path at all, it is pointless to report each peer that is on sleeve.
    if missing.is_none() {
        peers_on_sleeve(view, &mut found);
    }

    found
}

/// Reports why this host has no fast path. `missing` is the fast path's state if it is unavailable.
fn missing_fast_path(
    view: &CheckInput<'_>,
    missing: Option<&FastDatapath>,
    found: &mut Vec<Finding>,
) {
    match missing {
        Some(fast) if fast.is_disabled => found.push(
            Finding::note(FindingCode::FastPathOff, "this host was launched with --no-fastdp").why(
                "its traffic goes through userspace, which is slower; without a network policy, its \
                     containers can use each other's addresses",
            ),
        ),
        Some(_) if view.facts.is_unprivileged => {
            found.push(Finding::note(FindingCode::NoFastPath, weave_os::unprivileged::NO_BPF))
        }
        Some(fast) => found.push(
            Finding::warning(
                FindingCode::NoFastPath,
                format!("this host has no fast path: {}", fast.program.version),
            )
            .why(
                "all its traffic goes through userspace, which is much slower; without a network policy, its \
                     containers can use each other's addresses",
            )
            .run("fix the error above, then: weave restart"),
        ),
        None => {}
    }
}

/// Reports that this host can't use the sleeve overlay.
fn missing_sleeve(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let report = view.report;
    if let Some(why) = report
        .sleeve
        .as_ref()
        .and_then(|sleeve| sleeve.problem.as_ref())
    {
        let what = format!("this host cannot use the fallback overlay, sleeve: {why}");
        found.push(
            Finding::warning(FindingCode::NoSleeve, what)
                .why("peers that the fast path cannot reach are disconnected")
                .run("fix the error above, then: weave restart"),
        );
    }
}

/// Reports neighbours whose frames go over TCP, because UDP doesn't reach them.
fn peers_over_tcp(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let report = view.report;
    let over_tcp: Vec<_> = report
        .router
        .connections
        .iter()
        .filter(|connection| {
            connection
                .remote
                .as_ref()
                .is_some_and(|remote| remote.is_over_tcp)
        })
        .collect();

    if !over_tcp.is_empty() {
        let names: Vec<_> = over_tcp
            .iter()
            .flat_map(|connection| &connection.remote)
            .map(|remote| view.names.display(&remote.name))
            .collect();
        let own = format!("port {} of this host", report.router.port);
        let targets: BTreeSet<_> = over_tcp
            .iter()
            .map(|connection| {
                if connection.outbound {
                    &connection.address
                } else {
                    &own
                }
            })
            .cloned()
            .collect();
        let targets: Vec<_> = targets.into_iter().collect();

        found.push(
            Finding::warning(
                FindingCode::OverTcp,
                format!(
                    "UDP does not reach {}, so traffic goes over TCP",
                    list(&names)
                ),
            )
            .about(
                over_tcp
                    .iter()
                    .flat_map(|connection| &connection.remote)
                    .map(|remote| &remote.name),
            )
            .why("that is slower, and each lost packet delays all containers' traffic to the peer")
            .run(format!(
                "allow UDP to the same ports as TCP: {}",
                list(&targets)
            ))
            .run(format!(
                "for the fast path, {}; neither change needs a restart",
                allow_udp(report.router.port, over_tcp)
            )),
        );
    }
}

/// Reports neighbours that stay on sleeve, with one finding for each reason.
fn peers_on_sleeve(view: &CheckInput<'_>, found: &mut Vec<Finding>) {
    let mut stuck: BTreeMap<&Fallback, Vec<&RemotePeerStatus>> = BTreeMap::new();
    for remote in view.remotes() {
        // Skip peers that are reached over TCP or through a relay, which other checks report.
        let is_direct_udp = !remote.is_over_tcp && remote.relay.is_none();
        if remote.overlay == OverlayInUse::Sleeve
            && is_direct_udp
            && remote.overlay_seconds >= MIN_AGE
        {
            let reason = remote.fallback.as_ref().unwrap_or(&Fallback::Unknown);
            stuck.entry(reason).or_default().push(remote);
        }
    }

    for (reason, remotes) in stuck {
        found.push(
            on_sleeve(view, reason, &remotes).about(remotes.iter().map(|remote| &remote.name)),
        );
    }
}

fn on_sleeve(view: &CheckInput<'_>, reason: &Fallback, remotes: &[&RemotePeerStatus]) -> Finding {
    let names: Vec<_> = remotes
        .iter()
        .map(|remote| {
            let time = seconds(remote.overlay_seconds);
            format!("{} (for {time})", view.names.display(&remote.name))
        })
        .collect();
    let names = list(&names);
    let what = format!("traffic to {names} uses the slower overlay, sleeve: {reason}");

    if matches!(
        reason,
        Fallback::CannotEncrypt { .. } | Fallback::CannotCheckAddresses | Fallback::NotOffered
    ) {
        return Finding::note(FindingCode::OnSleeve, what)
            .shared_cause(reason.to_string())
            .why("the options or kernels of the two hosts allow no fast path between them");
    }

    if matches!(reason, Fallback::Outranked | Fallback::TooNarrow { .. }) {
        return Finding::note(FindingCode::OnSleeve, what)
            .why("the fast path works, but sleeve has the better path")
            .run("weave status paths");
    }

    let finding = Finding::warning(FindingCode::StuckOnSleeve, what)
        .why("traffic to these peers goes through userspace, which is much slower, until weave finds that the fast path works");
    let recent = remotes
        .iter()
        .any(|remote| remote.overlay_seconds < MTU_PROBE_TIME);
    if matches!(
        (reason, recent),
        (Fallback::MeasuringMtu { .. }, _) | (Fallback::MtuLimited { .. }, true)
    ) {
        return finding
            .run("weave doctor, in half a minute, when the MTU of the path has been measured")
            .temporary();
    }

    let router = &view.report.router;
    let affected = router
        .remotes()
        .filter(|(_, remote)| remotes.contains(remote));
    let udp = allow_udp(router.port, affected.map(|(connection, _)| connection));

    match (reason, reason.symptom()) {
        (Fallback::MtuTooLarge { .. } | Fallback::MtuBelowWeaveNet { .. }, _) => {
            finding.run("weave options set --mtu auto on all hosts, or raise the MTU of the path")
        }
        (_, Fallback::EspBlocked { .. }) => finding
            .run(format!(
                "allow ESP (IP protocol 50) or UDP {} between the hosts, in both directions",
                router.port
            ))
            .run(format!(
                "allow outgoing UDP {} in both hosts' own firewalls, which see VXLAN before it is encrypted",
                router.port.wrapping_add(1)
            )),
        (_, Fallback::NativeEspBlocked { .. } | Fallback::AwaitingKeys) => finding
            .run("allow ESP (IP protocol 50) between the hosts, in both directions")
            .run(udp),
        _ => finding.run(udp),
    }
}
