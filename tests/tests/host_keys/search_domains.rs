//! A member must not be able to shadow outside names through a container's DNS search list.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::Plan;
use weave_tests::name_server::NameServer;
use weave_tests::process::{LIMIT, wait_for};

use super::join;

const OUTSIDE: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);
const WILDCARD: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 8);

fn records(name: &str) -> Vec<Ipv4Addr> {
    match name {
        "example.dev" | "intranet.corp.example" | "wiki.eng.corp.example" => vec![OUTSIDE],
        _ if name.ends_with(".apps.example") => vec![WILDCARD],
        _ => Vec::new(),
    }
}

/// Waits until the resolver of a container turns a name into this address.
fn wait_resolved(
    engine: &Engine<'_>,
    container: &str,
    name: &str,
    expected: Ipv4Addr,
) -> Result<()> {
    wait_for(
        &format!("{expected} for {name} in {container}"),
        LIMIT,
        || {
            let output = engine.docker(&["exec", container, "ping", "-c1", "-W1", name])?;
            ensure!(output.stdout.contains(&format!("({expected})")), "{output}");
            Ok(Some(()))
        },
    )
}

/// Waits until the verdict of `policy check` on a name contains a text.
fn wait_checked(engine: &Engine<'_>, container: &str, name: &str, expected: &str) -> Result<()> {
    wait_for(
        &format!("{expected} in the verdict on {name}"),
        LIMIT,
        || {
            let output = engine.weave(&["policy", "check", container, &format!("{name}:80")])?;
            let is_outside = output.stdout.contains("198.51.100.");
            ensure!(
                output.stdout.contains(expected) && is_outside == expected.starts_with("198"),
                "{output}"
            );
            Ok(Some(()))
        },
    )
}

#[test]
#[ignore = "needs root"]
fn a_member_hides_no_outside_name_through_a_search_list() {
    Plan::mesh(2).without_firewall().test("search", |lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        let server = NameServer::start(member.netns(), member.address(), records)?;
        let engine = Engine::start(admin)?;
        engine
            .weave(&["init", "--no-restart", &server.option_for(admin, "")?])?
            .ok()?;
        join(member, admin, &[])?;

        let mut own = Vec::new();
        for (name, project) in [
            ("example", "dev"),
            ("wiki", "eng"),
            ("intranet", "default"),
            ("cache", "default"),
        ] {
            let container = member.container(name)?;
            own.extend(member.attach(&container, &["--namespace", project])?);
            let hostname = format!("{name}.weave.local");
            member
                .weave(&["dns-add", &container.id(), "-h", &hostname])?
                .ok()?;
        }

        let upstream = member.address();
        engine.sh(&format!(
            "run() {{ docker run -d --stop-signal KILL --name \"$@\" box sleep 100000; }}
             run plugin --net weave --dns {upstream} --dns-search corp.example --dns-search apps.example
             run sandbox --net weave --dns {upstream} --dns-search weave.local --dns-opt ndots:2 --cap-drop NET_RAW -l weave.egress=example.dev
             run bridged $(weave-ctl dns-args) --dns-search corp.example --dns-opt ndots:2"
        ))?;

        // The member has registered this name last.
        wait_resolved(&engine, "plugin", "cache", own[3])?;
        wait_resolved(&engine, "bridged", "cache", own[3])?;
        wait_resolved(&engine, "plugin", "example.dev.weave.local", own[0])?;
        for container in ["plugin", "bridged"] {
            for name in ["example.dev", "intranet", "wiki.eng"] {
                wait_resolved(&engine, container, name, OUTSIDE)?;
            }
        }

        wait_resolved(&engine, "sandbox", "example.dev", OUTSIDE)?;
        let found = engine.sh("docker exec sandbox busybox nslookup example.dev.weave.local. || true")?;
        ensure!(found.contains("Server:") && !found.contains(&own[0].to_string()), "{found}");

        for name in ["example.dev", "example.dev."] {
            wait_checked(&engine, "sandbox", name, &OUTSIDE.to_string())?;
        }
        for name in ["example.dev", "example.dev.", "intranet", "wiki.eng"] {
            wait_checked(&engine, "plugin", name, &OUTSIDE.to_string())?;
        }
        wait_checked(&engine, "plugin", "cache", "ingress of")?;
        wait_checked(&engine, "plugin", "unknown", &WILDCARD.to_string())?;

        admin.weave(&["grant", "h2", "--domain", "intranet"])?.ok()?;
        wait_resolved(&engine, "plugin", "intranet", own[2])?;
        wait_checked(&engine, "plugin", "intranet", "ingress of")
    });
}
