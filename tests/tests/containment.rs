//! Tests that three kinds of misbehaviour do no harm: a container that renames its interface can
//! still be detached, other machines cannot query WeaveDNS, and hosts that have lost their data
//! never create a second address ring.

use std::fs;
use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weave_tests::engine::need;
use weave_tests::lab::{Container, Lab, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};

/// Runs `ip` in the container once for each command in `script`. The commands are separated by `";
/// "`.
fn ip_commands(container: &Container, script: &str) -> Result<()> {
    for line in script.split("; ") {
        let args: Vec<&str> = ["-n", container.netns()]
            .into_iter()
            .chain(line.split(' '))
            .collect();
        netns::ip(&args)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn detach_works_after_a_container_changed_its_interfaces() {
    Plan::mesh(2).trusted().test("hiding", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;
        let (_target, target) = second.attached("target")?;
        let (renaming, address) = first.attached("hiding")?;
        renaming.wait_ping(target)?;

        // The container renames its interface and creates a decoy with the original name. `detach`
        // must still disconnect it and release its address.
        ip_commands(
            &renaming,
            "link set ethwe down; link set ethwe name evil0; link set evil0 up; \
             link add ethwe type veth peer name evil1; route replace 10.32.0.0/12 dev evil0",
        )?;
        renaming.wait_ping(target)?;
        ensure!(first.detach(&renaming, &[])? == [address]);
        renaming.no_ping(target)?;
        let owned = first.page("/ip")?;
        ensure!(!owned.contains(&renaming.id()), "{owned}");

        let (next, given) = first.attached("next")?;
        ensure!(
            given == address,
            "{given} was allocated, not the lowest free address"
        );
        next.wait_ping(target)?;

        // The container moves its interface to another network namespace, which clears both
        // addresses, and adds one again there. Detaching that address must block it, and detaching
        // the other must remove the interface.
        let (moving, address) = first.attached("moving")?;
        first.attach(&moving, &["10.2.1.1/24"])?;
        let nested = first.container("nested")?;
        ip_commands(&moving, &format!("link set ethwe netns {}", nested.netns()))?;
        ip_commands(
            &nested,
            &format!("address add {address}/12 dev ethwe; link set ethwe up"),
        )?;
        nested.wait_ping(target)?;

        ensure!(first.detach(&moving, &[])? == [address]);
        nested.no_ping(target)?;
        first.detach(&moving, &["10.2.1.1/24"])?;
        let left = netns::ip(&["-n", nested.netns(), "-br", "link"])?;
        ensure!(!left.contains("ethwe"), "{left}");
        Ok(())
    });
}

/// Returns the response of the DNS server `server` to a query from a network namespace.
fn dig(from: &str, server: &str, name: &str) -> Result<String> {
    let question = ["dig", "+tries=6", "+time=5", &format!("@{server}"), name];
    netns::run_in(from, &question)?.ok()
}

#[test]
#[ignore = "needs root"]
fn other_machines_cannot_query_weave_dns() {
    Plan::mesh(2)
        .trusted()
        .without_firewall()
        .test("strangers", |lab: &Lab| {
            need("dig")?;
            let (first, second) = (lab.host(1)?, lab.host(2)?);
            first.launch(&["--resolv-conf=/dev/null"])?;
            second.launch(&["--resolv-conf=/dev/null", &first.address().to_string()])?;
            let (container, _) = second.attached("asking")?;
            let server = first.weave(&["expose", "-h", "one.weave.local"])?.ok()?;
            let server = server.trim();
            container.wait_ping(server.parse::<Ipv4Addr>()?)?;

            // WeaveDNS answers a container of the cluster and its own host.
            for near in [container.netns(), first.netns()] {
                let answer = wait_for("a response from WeaveDNS", LIMIT, || {
                    Ok(dig(near, server, "one.weave.local")
                        .ok()
                        .filter(|printed| printed.contains("NOERROR")))
                })?;
                ensure!(answer.contains(server), "{answer}");
            }

            // WeaveDNS refuses queries that arrive through the underlay instead of the overlay, for
            // any domain.
            let via = first.address().to_string();
            netns::ip(&["-n", second.netns(), "route", "add", server, "via", &via])?;
            for name in ["one.weave.local", "www.example"] {
                let answer = dig(second.netns(), server, name)?;
                ensure!(answer.contains("status: REFUSED"), "{answer}");
            }
            Ok(())
        });
}

#[test]
#[ignore = "needs root"]
fn a_host_that_lost_its_data_creates_no_second_address_ring() {
    Plan::mesh(2).trusted().test("lost", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;
        let (_, used) = second.attached("a")?;
        let (_b, kept) = first.attached("b")?;
        wait_for(
            "the file that records membership in an address ring",
            LIMIT,
            || Ok(first.data_dir().join("weave.member").exists().then_some(())),
        )?;

        // The host loses its database and starts while it is cut off from its peer. It must report
        // the loss.
        first.weave(&["stop"])?.ok()?;
        fs::write(first.data_dir().join("weave.redb"), "")?;
        lab.link(first, false)?;
        first.launch(&[])?;
        for command in ["status", "doctor"] {
            let printed = first.weave(&[command])?.stdout;
            ensure!(printed.contains("host's data is lost"), "{printed}");
        }

        // Once reconnected, it rejoins the existing address ring and allocates no address that is
        // in use.
        lab.link(first, true)?;
        let (_c, new) = first.attached("c")?;
        ensure!(new != used && new != kept, "{new} is in use");
        let printed = first.weave(&["status"])?.ok()?;
        ensure!(!printed.contains("data is lost"), "{printed}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn hosts_that_all_lost_their_data_create_a_ring_once_all_are_connected() {
    Plan::mesh(3).trusted().test("all-lost", |lab: &Lab| {
        let (first, second, third) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let peer = first.address().to_string();
        first.launch(&[])?;
        second.launch(&[&peer])?;
        third.launch(&[&peer])?;
        first.wait_connections(2, "established")?;

        // The address that the first host would give out first is in use on the second.
        let old = second.container("old")?;
        let kept = second.attach(&old, &["10.32.0.1/12"])?;
        for host in lab.hosts() {
            host.weave(&["stop"])?.ok()?;
            fs::remove_dir_all(host.data_dir())?;
        }

        // The third host is on nobody's command line, and the first has no container. Both are
        // known nevertheless.
        first.launch(&[])?;
        second.launch(&[&peer])?;
        first.wait_connection_to(second, &["established"])?;

        let new = first.container("new")?;
        let refused = first
            .weave(&["attach", "--timeout", "4s", &new.id()])?
            .fails_with(1)?;
        ensure!(
            refused.contains("data is lost") && refused.contains("weave forget"),
            "{refused}"
        );

        third.launch(&[&peer])?;
        let given = first.attach(&new, &[])?;
        ensure!(
            given != kept && second.attach(&old, &[])? == kept,
            "{given:?} and {kept:?}"
        );
        new.wait_ping(Ipv4Addr::new(10, 32, 0, 1))?;
        ensure!(!first.weave(&["status"])?.ok()?.contains("data is lost"));
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_single_host_that_lost_its_data_names_the_way_out() {
    Plan::mesh(1).test("alone-lost", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (old, kept) = host.attached("old")?;
        host.weave(&["stop"])?.ok()?;
        fs::remove_dir_all(host.data_dir())?;

        let refused = host.weave(&["stop", "--for-weave-net"])?.fails_with(1)?;
        ensure!(
            refused.contains("data is lost") && !refused.contains("Ready"),
            "{refused}"
        );

        host.launch(&[])?;
        let new = host.container("new")?;
        let refused = host
            .weave(&["attach", "--timeout", "2s", &new.id()])?
            .fails_with(1)?;
        ensure!(refused.contains("--ipalloc-init seed=NAME"), "{refused}");

        host.weave(&["stop"])?.ok()?;
        host.launch(&["--ipalloc-init", &format!("seed={}", host.peer_name())])?;
        ensure!(host.attach(&new, &[])? != [kept] && host.attach(&old, &[])? == [kept]);
        new.wait_ping(kept)
    });
}
