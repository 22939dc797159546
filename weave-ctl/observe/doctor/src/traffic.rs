//! Checks of traffic that does not arrive, or arrives where it should not.

use weave_api_types::fastdp::IPSEC;
use weave_api_types::service::ServiceStatus;
use weave_api_types::{Notice, RisingDrops, UnallowedAddress};
use weave_common::Counters;
use weave_types::address::IpNetwork;

use super::containers::RECENT;
use super::hosts::RESTART_EARLIER_CONTAINERS;
use super::{CheckInput, Finding, FindingCode, list, seconds};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let report = view.report;
    let services = report.services.iter().flat_map(failing_service);
    // Without encryption, IPsec can only belong to another program.
    let drops = report
        .rising_drops
        .iter()
        .filter(|drops| drops.overlay != IPSEC || report.router.encryption)
        .filter_map(dropped);
    let recent = report
        .unallowed
        .iter()
        .filter(|refused| refused.seconds_ago < RECENT);

    // A restart would not help a container whose interface the daemon has removed.
    let is_disconnected = |lost: &String| {
        let mut notices = report.notices.iter();
        notices.any(|notice| matches!(notice, Notice::Disconnected { name, .. } if name == lost))
    };
    let notices = report
        .notices
        .iter()
        .filter(|notice| !matches!(notice, Notice::InterfaceLost(name) if is_disconnected(name)));

    services
        .chain(recent.map(|refused| unallowed(view, refused)))
        .chain(drops)
        .chain(notices.map(noticed))
        .collect()
}

fn failing_service(service: &ServiceStatus) -> impl Iterator<Item = Finding> {
    let port = service.listen.trim_start_matches("*:");

    service.problems().map(move |problem| {
        Finding::problem(FindingCode::ServiceFailing, problem)
            .why("clients of this service are refused, or reach only its other targets")
            .run(format!(
                "start the target, or replace it: weave service bind {port} NAME:PORT"
            ))
            .run(format!(
                "weave service remove {port}, if it is no longer needed"
            ))
    })
}

fn unallowed(view: &CheckInput<'_>, refused: &UnallowedAddress) -> Finding {
    let host = view.names.display(&refused.host);
    let address = refused.address;
    let ago = seconds(refused.seconds_ago);

    if refused.is_gateway {
        let what = format!(
            "{host} has sent from {address}, the gateway of a network: such packets are dropped, the latest {ago} ago"
        );

        return Finding::warning(FindingCode::AddressRefused, what)
            .about([&refused.host])
            .why("each host is the gateway for its own containers, so that address never travels between hosts")
            .run(format!("on {host}, find the container that uses the address, and give it another one"));
    }

    let owner = refused
        .owner
        .as_ref()
        .map(|owner| view.names.display(owner))
        .map(|owner| format!(", which belongs to {owner}"))
        .unwrap_or_default();
    let what = format!(
        "{host} may not use the address {address}{owner}: such packets are dropped, the latest {ago} ago"
    );
    let finding = Finding::warning(FindingCode::AddressRefused, what)
        .about([&refused.host])
        .why("a host may use only its own part of the allocation range, and what an admin has granted it; other packets may be forged");

    if view.is_of_revoked_host(address) {
        return finding.run(format!("on {host}, {RESTART_EARLIER_CONTAINERS}"));
    }

    let grant = format!(
        "weave grant {} --address {}",
        view.names.argument(&refused.host),
        IpNetwork::from(address)
    );
    finding
        .run(format!(
            "if that is intended, as for a floating address, on an admin: {grant}"
        ))
        .run("for a router, grant the whole subnet behind it instead")
        .run("for an address on a named network, check the host's scope instead: weave hosts --grants")
}

fn dropped(drops: &RisingDrops) -> Option<Finding> {
    let overlay = &drops.overlay;
    let reason = &drops.reason;
    let packets = drops.packets;

    if overlay == IPSEC {
        return Some(dropped_by_ipsec(drops));
    }

    let meaning = Counters::NAMES
        .iter()
        .zip(Counters::DESCRIPTIONS)
        .find(|(name, _)| name.strip_prefix("drop_") == Some(reason))
        .and_then(|(_, text)| text.split_once(": "))
        .map(|(_, text)| format!(": {text}"));
    let what = format!(
        "{overlay} keeps dropping packets, {packets} in the last minute ({reason}){}",
        meaning.unwrap_or_default().trim_end_matches('.')
    );

    let step = match reason.trim_start_matches("xdp_") {
        // Nothing is lost: these frames are not meant to leave the host.
        "spanning_tree" | "local_destination" => return None,
        // These drops are normal, as senders discover a path's speed and MTU through packet loss.
        "busy" | "path_mtu" | "special_rate" => {
            return Some(Finding::note(FindingCode::DropsRising, what));
        }
        "spoofed_ip" | "spoofed_mac" | "bad_source_mac" | "router_advertisement" => {
            "find the container that sends from an address which it was not given: see docs/reference/isolation.md"
        }
        "unknown_sender" | "unencrypted" | "wrong_source" | "forged" | "replay" => {
            "find the machine that sends to weave's UDP ports: it is not a peer, or its address is translated"
        }
        "other_network" => {
            "find the container that sends to a network which it is not on: see docs/reference/isolation.md"
        }
        "unallowed_source" | "unallowed_destination" => {
            "find the host that lacks a grant for the address: see docs/reference/isolation.md"
        }
        "forged_origin" => "find the member that sends in the name of other hosts, and revoke it",
        "too_big" => {
            "lower the MTU of the containers, or raise that of the network between the hosts"
        }
        _ => "weave status connections, to see whether a peer is missing",
    };

    let finding = Finding::warning(FindingCode::DropsRising, what)
        .why("the traffic does not arrive, and its sender gets no error");
    Some(finding.run(step).run("weave options set --log-level=debug, after which 'weave logs' shows the packets that the fast path drops"))
}

fn dropped_by_ipsec(
    RisingDrops {
        reason, packets, ..
    }: &RisingDrops,
) -> Finding {
    let (meaning, step) = match reason.as_str() {
        "XfrmInStateSeqError" => (
            "they are duplicates, or too late for the replay window",
            "find what duplicates or reorders packets between the hosts, such as a bond in round-robin mode",
        ),
        "XfrmInStateProtoError" => (
            "they are damaged or forged",
            "find what changes packets between the hosts, such as a network card's offloads",
        ),
        "XfrmInNoStates" | "XfrmOutNoStates" => (
            "this host has no key for them",
            "weave status connections, to see whether a peer is missing",
        ),
        _ => (
            "see the kernel's documentation of xfrm_proc",
            "ip -s xfrm state, to see whether weave or another program is affected",
        ),
    };
    let what =
        format!("IPsec keeps dropping packets, {packets} in the last minute ({reason}): {meaning}");

    Finding::warning(FindingCode::DropsRising, what)
        .why("the traffic does not arrive, and its sender gets no error")
        .run(step)
}

fn noticed(notice: &Notice) -> Finding {
    match notice {
        Notice::NotIsolated(text) => Finding::warning(FindingCode::SubnetNotIsolated, text)
            .why("containers that ask for no subnet may get an address in this one, and then reach its containers")
            .run("use a named network: weave network create NAME")
            .run("or use a subnet outside the default subnet, or give all hosts a smaller --ipalloc-default-subnet: see docs/reference/isolation.md"),
        Notice::NotInternal(text) => Finding::warning(FindingCode::SubnetNotIsolated, text)
            .why("its containers have no default route, but with NET_RAW or NET_ADMIN they can send to the whole default network")
            .run("remove it, and use a named network: weave network create NAME --internal"),
        Notice::Lost(item) => Finding::warning(FindingCode::ConfigurationLost, format!("{item} was lost with this host's data"))
            .why("the data file was missing, or is an older backup, and no other host keeps a copy")
            .run("add it again with 'weave service', 'weave dns-add' or 'weave expose'")
            .run("or, with a backup that has it: weave stop; weave restore FILE")
            .run("if it is no longer needed: weave restart"),
        Notice::DockerNetwork(text) => Finding::warning(FindingCode::DockerNetwork, text)
            .why("containers with --net=weave may not reach those of other hosts")
            .run("if the network exists, stop its containers and run 'docker network rm weave'; the daemon creates it again"),
        Notice::FaultyNetwork(text) => Finding::warning(FindingCode::DockerNetwork, text)
            .run("do what that error says; if it names no remedy, remove the network with 'docker compose down' or 'docker network rm'")
            .run("to change the subnet or 'internal' of a named network, also remove it on all hosts that 'weave network inspect NAME' lists")
            .run("then create it again"),
        Notice::LocalBridges(text) => Finding::warning(FindingCode::NotOnWeave, text)
            .why("a bridge ends at this host, so its containers don't reach those on the named network")
            .run("for a Compose project, in its directory: 'docker compose down', 'weave compose setup', and the commands that it prints")
            .run("otherwise remove its containers, and run 'docker network rm NAME' and 'weave network create NAME'"),
        Notice::NotAttached(text) => Finding::problem(FindingCode::ContainerNotAttached, text)
            .why("the container runs without its interface, its names or its labels")
            .run("fix the error above; the daemon keeps trying"),
        Notice::Disconnected { name, network, reason } => Finding::problem(FindingCode::ContainerNotAttached, format!("container {name} is cut off from Docker's network {network}, and must be created again: {reason}"))
            .run("for a Compose project, in its directory: 'docker compose down' on all its hosts, which keeps named volumes")
            .run("once 'weave network ls' no longer lists the network, on each host: 'weave compose setup' and 'docker compose up -d'")
            .run(format!("otherwise: docker rm -f {name}; create the network again if that is at fault, and then the container")),
        Notice::SandboxCutOff(name) => Finding::problem(FindingCode::ContainerNotAttached, format!("{name} is cut off on all its networks"))
            .why("it has the label weave.egress, which weave can apply only on its own networks")
            .run("create it again with --net=weave, or in Compose on a network from 'weave compose setup'")
            .run(format!("or, for this run: docker network connect weave {name}")),
        Notice::SandboxStopped { name, advice } => Finding::problem(FindingCode::ContainerNotAttached, format!("weave has stopped {name}"))
            .why("it would get around its rules")
            .run(advice),
        Notice::CutOff(name) => Finding::warning(FindingCode::ContainerNotAttached, format!("{name} is cut off on all its networks"))
            .why("it has left its last weave network, which does not end a network policy")
            .run(format!("to apply its rules again: docker network connect weave {name}"))
            .run(format!("to end them: weave detach {name}")),
        Notice::InterfaceLost(name) => Finding::problem(FindingCode::ContainerNotAttached, format!("{name} has lost its interface on a weave network"))
            .why("its port on this host was deleted, and Docker creates one only when a container starts")
            .run(format!("docker restart {name}")),
        Notice::Degraded { containers, effect, reason, advice } => Finding::warning(FindingCode::ContainerDegraded, format!("for {}, {effect}: {reason}", list(containers)))
            .run(advice),
        Notice::PeerDropped(text) => Finding::warning(FindingCode::PeerDropped, text)
            .why("only other hosts may use weave's ports, and that interface seems to lead to containers or virtual machines")
            .run("if the sender is a peer behind a VPN or another link to other hosts: weave connect ADDRESS, on this host")
            .run("if it is a peer in a container or a virtual machine of this host: weave options set --peers-behind ADDRESS/32"),
        Notice::NameWithheld(name) => Finding::warning(FindingCode::NameWithheld, format!("clients on this host get the outside name {name}, instead of a container on another host"))
            .why("a member may not hide a name that exists outside the cluster")
            .run("to prefer the container: weave grant HOST --domain NAME, on an admin"),
        Notice::ImageUnknown(name) => Finding::problem(FindingCode::ContainerDegraded, format!("the labels of {name} grant it nothing"))
            .why("its image was removed or rebuilt before its first start, so weave cannot tell your labels from the image's")
            .run(format!("remove {name}, and create it again")),
        Notice::PassedOver(text) => Finding::note(FindingCode::NotOnWeave, text),
    }
}
