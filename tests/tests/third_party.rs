//! Weave together with peers that use the mesh library of Weave Net, as packaged by Debian. Such a
//! peer is called the guest here.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_ipam::message::IpamStateMessage;
use weave_tests::lab::{Host, Lab, Options, Plan, Underlay};
use weave_tests::mesh_peer::{MeshPeer, MeshPeerStatus, established};
use weave_tests::process::{LIMIT, wait_for};

/// Returns the topology as the host's daemon sees it.
fn daemon_status(host: &Host) -> Result<MeshPeerStatus> {
    let report: serde_json::Value = serde_json::from_str(&host.weave(&["report"])?.ok()?)?;
    let router = report
        .get("Router")
        .context("the report has no section Router")?;
    Ok(serde_json::from_value(router.clone())?)
}

/// Waits until the daemon's view of the topology satisfies `holds`, and returns it.
fn wait_daemon(
    host: &Host,
    what: &str,
    holds: impl Fn(&MeshPeerStatus) -> bool,
) -> Result<MeshPeerStatus> {
    wait_for(&format!("{what}, on {}", host.name()), LIMIT, || {
        let status = daemon_status(host)?;
        ensure!(holds(&status), "{status:?}");
        Ok(Some(status))
    })
}

/// Returns whether the topology has `peers` peers, each with `connections` established connections.
fn is_complete(status: &MeshPeerStatus, peers: usize, connections: usize) -> bool {
    let whole = status
        .peers
        .iter()
        .filter(|peer| established(peer) == connections);
    status.peers.len() == peers && whole.count() == peers
}

fn range_start_and_owner(entry: &serde_json::Value) -> Option<(String, String)> {
    let start = entry.get("Token")?.as_str()?;
    let owner = entry.get("Peer")?.as_str()?;
    Some((start.to_owned(), owner.to_owned()))
}

/// Returns whether the topology has at least three peers, each with an established connection.
fn all_connected(status: &MeshPeerStatus) -> bool {
    status.peers.len() >= 3 && status.peers.iter().all(|peer| established(peer) > 0)
}

fn has_refused_connection(status: &MeshPeerStatus) -> bool {
    let attempts = status.connections.as_deref().unwrap_or_default();
    attempts
        .iter()
        .any(|attempt| ["failed", "retrying"].contains(&attempt.state.as_str()))
}

/// Checks that `peer` has received exactly one message of the kind `how`, with this source and
/// text.
fn check_received(how: &str, peer: &MeshPeer, source: &MeshPeer, text: &str) -> Result<()> {
    let messages = peer.received("test", how);
    let [message] = messages.as_slice() else {
        anyhow::bail!("{how}: {messages:?}")
    };
    ensure!(
        message.source == source.name() && message.text() == text,
        "{message:?}"
    );
    Ok(())
}

/// Returns the daemon's address ring: first address and owner of each range.
fn ring_of(host: &Host) -> Result<BTreeSet<(String, String)>> {
    let report: serde_json::Value = serde_json::from_str(&host.weave(&["report"])?.ok()?)?;
    let entries = report
        .pointer("/IPAM/Entries")
        .and_then(serde_json::Value::as_array);
    let ring: Option<_> = entries
        .context("the report contains no address ring")?
        .iter()
        .map(range_start_and_owner)
        .collect();
    ring.context("the address ring contains an invalid entry")
}

/// Returns the address ring in a gossip message, in the same form.
fn ring_in(payload: &[u8]) -> Result<BTreeSet<(String, String)>> {
    let ring = IpamStateMessage::decode(payload)?
        .ring
        .context("the message contains no address ring")?;
    let entries = ring.entries.iter();
    Ok(entries
        .map(|e| (Ipv4Addr::from(e.token).to_string(), e.peer.to_string()))
        .collect())
}

/// Checks that two daemons and a guest form one mesh, exchange gossip, and notice when the guest
/// leaves.
fn check_common_mesh(lab: &Lab, is_encrypted: bool) -> Result<()> {
    let [first, second, third] = lab.hosts() else {
        anyhow::bail!("the lab does not have three hosts")
    };

    let address = first.address().to_string();
    // `-listen` makes the guest record the gossip of this channel.
    let mut args = vec!["-listen", "IPallocation"];
    if is_encrypted {
        args.extend(["-password", "wombat"]);
    }
    args.push(&address);
    let mut guest = MeshPeer::start(third, &args)?;
    first.launch(&["--ipalloc-init=consensus=2"])?;
    second.launch(&["--ipalloc-init=consensus=2", &address])?;

    // All peers have the same topology. The second host and the guest have found each other by
    // discovery.
    guest.wait("three peers in a full mesh", |s| is_complete(s, 3, 2))?;
    for host in [first, second] {
        wait_daemon(host, "three peers in a full mesh", |s| is_complete(s, 3, 2))?;
        let overlay = if is_encrypted {
            "encrypted sleeve"
        } else {
            "sleeve"
        };
        host.wait_connection_to(third, &["established", overlay, guest.name()])?;

        let page = host.weave(&["status", "peers"])?.ok()?;
        let titles: Vec<&str> = page.lines().filter(|line| !line.starts_with(' ')).collect();
        ensure!(
            titles.contains(&format!("{}(h3)", guest.name()).as_str()),
            "{page}"
        );
    }

    // A password change is refused while the guest, which does not support it, is in the mesh.
    if is_encrypted {
        let file = first.run_dir().join("../new-password");
        std::fs::write(&file, "correct horse battery staple")?;
        let change = [
            "password",
            "change",
            "--password-file",
            &file.to_string_lossy(),
        ];
        let refused = first.weave(&change)?.fails_with(1)?;
        ensure!(
            refused.contains(&format!("{}(h3)", guest.name())),
            "{refused}"
        );
    }

    // The guest receives the address ring as gossip.
    second.attached("c1")?;
    wait_for("the current address ring at the guest", LIMIT, || {
        let (observed, ring) = (guest.received("IPallocation", ""), ring_of(second)?);
        let latest = observed
            .iter()
            .rev()
            .find_map(|e| ring_in(&e.payload()).ok());
        ensure!(
            latest.as_ref() == Some(&ring),
            "the guest has {latest:?}, the daemon {ring:?}"
        );
        Ok(Some(()))
    })?;

    // The guest can decode all messages, otherwise it would have closed its connections.
    let status = guest.status()?;
    ensure!(is_complete(&status, 3, 2), "{status:?}");

    // The daemons remove the guest from the topology when it quits.
    let name = guest.name().to_owned();
    guest.quit()?;
    for host in [first, second] {
        wait_daemon(host, "the stopped peer to be forgotten", |s| {
            s.peer(&name).is_none()
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn mesh_library_peer_joins_without_a_password() {
    Plan::mesh(3)
        .without_keys()
        .test("third-clear", |lab| check_common_mesh(lab, false));
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn mesh_library_peer_joins_with_a_password() {
    let plan = Plan::mesh(3)
        .without_keys()
        .options(Options::new().password("wombat"));
    plan.test("third-sealed", |lab| check_common_mesh(lab, true));
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn mesh_library_peer_without_the_right_password_is_refused() {
    let plan = Plan::mesh(3)
        .without_keys()
        .options(Options::new().password("wombat"));
    plan.test("third-refused", |lab| {
        let [host, wrong, none] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };

        host.launch(&[])?;
        let address = host.address().to_string();
        for (guest_host, password, reason) in [
            (wrong, vec!["-password", "numbat"], "has another password"),
            (none, vec![], "peer requested an unencrypted connection"),
        ] {
            let mut guest = MeshPeer::start(guest_host, &password)?;
            let name = guest.name().to_owned();
            // The daemon dials the guest and shows why the connection failed.
            host.weave(&["connect", &guest_host.address().to_string()])?
                .ok()?;
            wait_for("the reason in status connections", LIMIT, || {
                let page = host.weave(&["status", "connections"])?.ok()?;
                let line = page
                    .lines()
                    .find(|l| l.contains(&guest_host.address().to_string()));
                ensure!(line.is_some_and(|l| l.contains(reason)), "{page}");
                Ok(Some(()))
            })?;

            // The guest dials the daemon and is refused.

            guest.send_command(&format!("connect {address}"))?;
            let status = guest.wait("a refused connection", has_refused_connection)?;
            ensure!(status.peers.len() == 1, "{status:?}");
            let status = daemon_status(host)?;
            ensure!(status.peer(&name).is_none(), "{status:?}");
        }
        Ok(())
    });
}

/// The previous password is accepted both when the guest dials and when the daemon dials.
#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn mesh_library_peer_may_use_the_previous_password_during_a_change() {
    let plan = Plan::mesh(2)
        .without_keys()
        .options(Options::new().password("wombat"));
    plan.test("third-previous", |lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        let file = host.run_dir().join("../new-password");
        std::fs::write(&file, "correct horse battery staple")?;
        host.launch(&[])?;

        let change = [
            "password",
            "change",
            "--password-file",
            &file.to_string_lossy(),
        ];
        host.weave(&change)?.ok()?;

        let address = host.address().to_string();
        for dials in [
            vec!["-password", "wombat", &address],
            vec!["-password", "wombat"],
        ] {
            let guest = MeshPeer::start(other, &dials)?;
            // The guest was given no peer address, so the daemon dials.
            if dials.len() == 2 {
                host.weave(&["connect", &other.address().to_string()])?
                    .ok()?;
            }
            host.wait_connection_to(
                other,
                &["established", "password=\"previous\"", guest.name()],
            )?;

            // The change cannot be finished while a peer uses the previous password.
            let refused = host.weave(&["password", "finish"])?.fails_with(1)?;
            ensure!(refused.contains(guest.name()), "{refused}");

            let name = guest.name().to_owned();
            guest.quit()?;
            wait_daemon(host, "the stopped peer to be forgotten", |s| {
                s.peer(&name).is_none()
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn a_mesh_library_peer_is_undisturbed_by_ipv6_addresses() {
    let plan = Plan::mesh(3)
        .without_keys()
        .dual_stack()
        .underlay(Underlay::Both);
    plan.test("third-ipv6", |lab: &Lab| {
        let [first, second, third] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        let mut guest = MeshPeer::start(
            third,
            &["-listen", "IPallocation", &first.ipv4()?.to_string()],
        )?;
        first.launch(&["--ipalloc-init=consensus=2", "--no-password"])?;
        // IPv6 address of the first host, which is a public one.
        second.launch(&["--ipalloc-init=consensus=2", "2001:db8::1"])?;

        wait_for("the connection over IPv6", LIMIT, || {
            let page = second.weave(&["status", "connections"])?.ok()?;
            ensure!(page.contains("-> [2001:db8::"), "{page}");
            Ok(Some(()))
        })?;

        // The guest needs IPv4, so the second host finds it by discovery.
        let status = guest.wait("three peers in a full mesh", |s| is_complete(s, 3, 2))?;
        let attempts = status.connections.unwrap_or_default();
        ensure!(
            attempts
                .iter()
                .all(|attempt| attempt.state == "established"),
            "the guest has dialled an IPv6 address: {attempts:?}"
        );

        let ((container, _), (_, address)) = (first.attached("c1")?, second.attached("c2")?);
        container.wait_ping(address)?;
        guest
            .wait("the mesh to remain complete", |s| is_complete(s, 3, 2))
            .map(drop)
    });
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn a_restarted_mesh_library_peer_replaces_its_topology_entry() {
    Plan::mesh(3).without_keys().test("third-restart", |lab| {
        let [first, second, third] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        let address = first.address().to_string();
        first.launch(&[])?;
        second.launch(&[&address])?;
        let mut guest = MeshPeer::start(third, &[&address])?;
        guest.wait("three peers in a full mesh", |s| is_complete(s, 3, 2))?;

        let name = guest.name().to_owned();
        let uid = |s: &MeshPeerStatus| s.peer(&name).map(|p| p.uid);
        let before = wait_daemon(second, "a full mesh with the guest", |s| {
            is_complete(s, 3, 2)
        })
        .map(|s| uid(&s))?;

        // The guest is killed while its link is down, so the daemons do not notice that its
        // connections have ended.
        lab.link(third, false)?;
        drop(guest);
        lab.link(third, true)?;
        let mut guest = MeshPeer::start(third, &[&address])?;
        let now = uid(&guest.status()?);
        ensure!(now != before, "the restarted guest has the same UID");
        guest.wait("a full mesh after the restart", |s| is_complete(s, 3, 2))?;

        for host in [first, second] {
            wait_daemon(host, "the restarted guest", |s| {
                uid(s) == now && is_complete(s, 3, 2)
            })?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn the_daemon_relays_unknown_gossip_channels() {
    // Guests are at both ends of the line, and two daemons between them.
    Plan::line(4).without_keys().test("third-relay", |lab| {
        let [first, second, third, fourth] = lab.hosts() else {
            anyhow::bail!("the lab does not have four hosts")
        };
        second.launch(&[])?;
        third.launch(&[&second.address_towards(third)?.to_string()])?;
        let mut right = MeshPeer::start(
            fourth,
            &[
                "-words",
                "right",
                &third.address_towards(fourth)?.to_string(),
            ],
        )?;
        right.wait("both daemons", all_connected)?;

        // A guest gossips the value of `-words` on the channel `test`, unknown to the daemons, when
        // a neighbour connects.
        let mut left = MeshPeer::start(
            first,
            &[
                "-words",
                "left",
                &second.address_towards(first)?.to_string(),
            ],
        )?;
        for (peer, from) in [(&mut left, fourth), (&mut right, first)] {
            peer.wait("all four peers", |s| {
                s.peers.len() == 4 && all_connected(s) && s.peer(&from.peer_name()).is_some()
            })?;
        }

        wait_for("gossip that both daemons relayed", LIMIT, || {
            let observed = right.received("test", "gossip");
            Ok(observed.iter().any(|e| e.text() == "left").then_some(()))
        })?;

        // Unicasts and broadcasts are relayed too, each exactly once and with its original source.
        left.send_command(&format!("unicast {} to you", right.name()))?;
        left.send_command("broadcast to all")?;
        right.send_command(&format!("unicast {} and back", left.name()))?;
        wait_for("messages that both daemons relayed", LIMIT, || {
            check_received("unicast", &right, &left, "to you")?;
            check_received("broadcast", &right, &left, "to all")?;
            check_received("unicast", &left, &right, "and back")?;
            Ok(Some(()))
        })
    });
}

#[test]
#[ignore = "needs root, Weave Net's mesh library"]
fn a_mesh_library_peer_relays_address_allocation() {
    // Daemons are at both ends of the line, and between them a guest that does not know address
    // allocation.
    Plan::line(3).without_keys().test("third-between", |lab| {
        let [left, middle, right] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        let _guest = MeshPeer::start(middle, &[])?;
        let mode = "--ipalloc-init=consensus=2";
        for host in [left, right] {
            host.launch(&[mode, &middle.address_towards(host)?.to_string()])?;
        }
        // The vote on the address ring, the ring itself, and requests for addresses must all be
        // relayed.
        let (_, left_address) = left.attached("c1")?;
        let (_, right_address) = right.attached("c2")?;
        ensure!(
            left_address != right_address,
            "both containers got the address {left_address}"
        );
        wait_for(
            "the same address ring on both sides",
            Duration::from_secs(90),
            || {
                let (left_ring, right_ring) = (ring_of(left)?, ring_of(right)?);
                ensure!(
                    left_ring == right_ring,
                    "the address rings differ: {left_ring:?} and {right_ring:?}"
                );
                let owners: BTreeSet<_> = left_ring.iter().map(|(_, owner)| owner).collect();
                ensure!(owners.len() == 2, "{left_ring:?}");
                Ok(Some(()))
            },
        )
    });
}
