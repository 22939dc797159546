//! A firewall program that hangs delays only what needs a firewall rule, and `weave status` names it.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::{Result, ensure};
use weave_tests::lab::{Lab, Options, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Stands in for a program while the file `hang` exists beside it, and notes its process ID in `hanging`.
const WRAPPER: &str = r#"#!/bin/sh
dir=${0%/*}
if [ -e "$dir/hang" ]; then echo $$ >>"$dir/hanging"; sleep 300; fi
PATH=${PATH#*:} exec "${0##*/}" "$@"
"#;

#[test]
fn the_daemon_works_while_firewall_programs_hang() -> Result<()> {
    let dir = tempfile::tempdir()?;
    for program in [
        "nft",
        "iptables",
        "iptables-save",
        "iptables-nft",
        "iptables-nft-save",
        "iptables-legacy",
    ] {
        fs::write(dir.path().join(program), WRAPPER)?;
        fs::set_permissions(dir.path().join(program), fs::Permissions::from_mode(0o755))?;
    }
    let path = format!("{}:/usr/sbin:/sbin:/usr/bin:/bin", dir.path().display());
    Plan::mesh(2)
        .host_options(1, Options::new().env("PATH", &path))
        .test("hanging", |lab| hang(lab, dir.path()));
    Ok(())
}

fn hang(lab: &Lab, dir: &Path) -> Result<()> {
    let (host, other) = (lab.host(1)?, lab.host(2)?);
    host.launch(&[])?;

    fs::write(dir.join("hang"), "")?;
    host.sh("nft add table inet provocation")?;
    let first: i32 = wait_for("a program hangs", LIMIT, || {
        let ids = fs::read_to_string(dir.join("hanging")).unwrap_or_default();
        Ok(ids.lines().next().and_then(|id| id.parse().ok()))
    })?;
    // The programs hang all the time, so each of these steps would wait for ever if it needed one.
    other.launch(&[&host.address().to_string()])?;
    let ((_near, address), (far, _)) = (host.attached("near")?, other.attached("far")?);
    far.wait_ping(address)?;
    host.weave(&["dns-add", "10.9.9.9", "-h", "outside.weave.local"])?
        .ok()?;
    wait_for("the name reaches the other host", LIMIT, || {
        Ok(other.page("/status/dns")?.contains("outside").then_some(()))
    })?;

    wait_for("the status names the program", LIMIT, || {
        let status = host.weave(&["status"])?.stdout;
        let is_named =
            |line: &str| line.contains("Trouble: ") && line.ends_with("has not answered within 30 s");
        ensure!(status.lines().any(is_named), "{status}");
        Ok(Some(()))
    })?;
    let findings = host.weave(&["doctor"])?.stdout;
    ensure!(findings.contains("the firewall was not checked"), "{findings}");
    let json = host.page("/status")?;
    ensure!(json.contains("has not answered within 30 s"), "{json}");
    wait_for("the program is killed", LIMIT, || {
        Ok((!fs::exists(format!("/proc/{first}"))?).then_some(()))
    })?;
    Ok(fs::remove_file(dir.join("hang"))?)
}
