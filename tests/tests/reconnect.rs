//! Hosts reconnect to their cluster after address changes, and when host names or addresses become
//! available late.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::{Output, wait_for};

/// Longer than the maximum pause between connection attempts to a peer that was lost recently.
const RETRY_LIMIT: Duration = Duration::from_secs(60);

/// Replaces the addresses of the host's `eth0` by `172.30.0.<last>`, as DHCP might, and returns the
/// new address.
fn move_to(host: &Host, last: u8) -> Result<String> {
    let address = format!("172.30.0.{last}");
    host.exec(&["ip", "address", "flush", "dev", "eth0"])?
        .ok()?;
    host.exec(&[
        "ip",
        "address",
        "add",
        &format!("{address}/24"),
        "dev",
        "eth0",
    ])?
    .ok()?;
    Ok(address)
}

/// Waits until the address of another peer is in the host's data file. The daemon collects such
/// addresses for some seconds before it saves them, and no command shows when it has.
fn wait_until_saved(host: &Host, address: &str) -> Result<()> {
    wait_for(&format!("{address} to be saved"), RETRY_LIMIT, || {
        let file = fs::read(host.data_dir().join("weave.redb"))?;
        Ok(String::from_utf8_lossy(&file)
            .contains(address)
            .then_some(()))
    })?;
    // The write may not be committed yet. Forgetting an unknown peer changes nothing, but waits for
    // that commit.
    host.weave(&["forget", "192.0.2.1"])?.ok().map(drop)
}

/// Waits until each of the three hosts has a fast path to both others.
fn wait_full_mesh(lab: &Lab) -> Result<()> {
    lab.hosts()
        .iter()
        .try_for_each(|host| host.wait_connections(2, "established unencrypted fastdp"))
}

/// Returns what `weave dns-lookup` prints for a name.
fn lookup(host: &Host, name: &str) -> Result<String> {
    Ok(host.weave(&["dns-lookup", name])?.stdout.trim().to_owned())
}

#[test]
#[ignore = "needs root"]
fn hosts_reconnect_after_address_changes() {
    Plan::mesh(3).trusted().test("moved", |lab: &Lab| {
        let [first, second, third] = lab.hosts() else {
            anyhow::bail!("the lab does not have three hosts")
        };
        first.launch(&["--ipalloc-init=consensus=3"])?;
        for host in [second, third] {
            host.launch(&["--ipalloc-init=consensus=3", &first.address().to_string()])?;
        }

        let ((container, _), (_, address)) = (first.attached("c1")?, second.attached("c2")?);
        container.wait_ping(address)?;
        wait_full_mesh(lab)?;

        // The mesh recovers when two hosts get new addresses at the same time, including the one
        // through which the others joined.
        move_to(first, 101)?;
        let moved = move_to(second, 102)?;
        wait_full_mesh(lab)?;
        container.wait_ping(address)?;

        // A host whose address changed while its daemon was down reconnects to the saved peer
        // addresses, without any peer on the command line.
        wait_until_saved(first, &moved)?;
        first.kill_daemon()?;
        first.exec(&["ip", "link", "delete", "weave"])?.ok()?;
        move_to(first, 103)?;
        first.launch(&[])?;
        wait_full_mesh(lab)?;

        // Forgotten peers are not dialled. The first and the second host are both stopped, so that
        // neither can announce the other to the third.
        let targets = third.weave(&["status", "targets"])?.ok()?;
        third
            .weave(&["forget", targets.trim(), "172.30.0.103", "172.30.0.102"])?
            .ok()?;
        for host in [first, second] {
            host.weave(&["stop"])?.ok()?;
        }

        third.wait_connections(0, "")?;
        let findings = third.weave(&["doctor"])?.findings()?;
        ensure!(!findings.contains("peers-lost"), "{findings}");
        Ok(())
    });
}

/// Runs a command with a private `/etc/hosts` and `/etc/resolv.conf`. The caller must create both
/// files in the parent of the host's run directory.
fn with_names(host: &Host, command: &[&str]) -> Result<Output> {
    let files = host.run_dir().join("..");
    let mount = format!(
        "mount --make-rprivate / && mount --bind {0}/hosts /etc/hosts && mount --bind {0}/resolv.conf \
         /etc/resolv.conf && exec \"$@\"",
        files.display()
    );
    host.exec(&[&["unshare", "--mount", "sh", "-c", &mount, "sh"], command].concat())
}

#[test]
#[ignore = "needs root"]
fn a_peer_whose_name_resolves_later_is_connected() {
    Plan::mesh(2).test("names-late", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        second.launch(&[])?;
        let hosts = first.run_dir().join("../hosts");
        fs::write(&hosts, "127.0.0.1 localhost\n")?;
        fs::write(hosts.with_file_name("resolv.conf"), "")?;

        first.install_key()?;
        let name = first.peer_name();
        let launch = [
            "weave-ctl",
            "launch",
            "--no-restart",
            "--name",
            &name,
            "two.test",
        ];

        // The launch succeeds with a warning although the name does not resolve, also after a
        // crash.
        for again in [false, true] {
            let launched = with_names(first, &launch)?;
            ensure!(
                launched.success()
                    && launched
                        .stderr
                        .contains("WARNING: cannot resolve peer \"two.test\""),
                "{launched}"
            );

            let targets = first.weave(&["status", "targets"])?.ok()?;
            // Scripts read the target as it was given; `doctor` explains the problem.
            ensure!(targets == "two.test\n", "{targets}");
            // The launch does not wait for a slow lookup, and `doctor` reports only lookups that
            // have ended.
            wait_for("the finding about the name", RETRY_LIMIT, || {
                let findings = first.weave(&["doctor"])?.findings()?;
                ensure!(findings.contains("target-unresolved"), "{findings}");
                Ok(Some(()))
            })?;
            if !again {
                first.kill_daemon()?;
            }
        }

        // The daemon connects once the name resolves. The file must be overwritten, not replaced,
        // because it is bind-mounted for the daemon.
        fs::write(
            &hosts,
            format!("127.0.0.1 localhost\n{} two.test\n", second.address()),
        )?;
        first.wait_connections(1, "established")?;
        ensure!(first.weave(&["status", "targets"])?.ok()? == "two.test\n");

        // Invalid addresses are refused immediately.
        let message = first.weave(&["connect", "a b"])?.fails_with(1)?;
        ensure!(message.contains("host[:port]"), "{message}");
        first.weave(&["stop"])?.ok()?;
        let message = first.weave(&["launch", "a b"])?.fails_with(1)?;
        ensure!(message.contains("host[:port]"), "{message}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn daemon_starts_before_the_host_has_its_address() {
    Plan::mesh(2).trusted().test("host-late", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        first
            .exec(&["ip", "address", "flush", "dev", "eth0"])?
            .ok()?;

        first.launch(&["--host=172.30.0.101"])?;
        let status = first.weave(&["status"])?.ok()?;
        ensure!(
            status.contains("Problem: this host has no address 172.30.0.101"),
            "{status}"
        );

        // Once the host has the address, peers can connect and the warning disappears.
        second.launch(&["172.30.0.101"])?;
        move_to(first, 101)?;
        first.wait_connections(1, "established unencrypted fastdp")?;
        let status = first.weave(&["status"])?.ok()?;
        ensure!(!status.contains("has no address"), "{status}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn settings_survive_a_killed_daemon() {
    Plan::mesh(1).test("told", |lab: &Lab| {
        let host = lab.host(1)?;
        let launch = ["--ipalloc-init=consensus=1", "172.30.0.98"];
        host.launch(&launch)?;
        let (container, address) = host.attached("c1")?;
        let id = container.id();

        host.weave(&["dns-add", &id, "-h", "db.weave.local"])?
            .ok()?;
        host.weave(&["dns-add", "192.0.2.7", "-h", "extern.weave.local"])?
            .ok()?;
        host.weave(&["dns-add", &id, "-h", "gone.weave.local"])?
            .ok()?;
        host.weave(&["dns-remove", &id, "-h", "gone.weave.local"])?
            .ok()?;

        host.weave(&["connect", "172.30.0.99"])?.ok()?;
        host.weave(&["forget", "172.30.0.98"])?.ok()?;
        let exposed = host.weave(&["expose"])?.ok()?;

        // After a crash, DNS names, targets and the exposed address are restored. The command line
        // does not bring back the forgotten target.
        host.kill_daemon()?;
        host.launch(&launch)?;
        wait_for("the DNS names to be restored", RETRY_LIMIT, || {
            Ok((lookup(host, "db")? == address.to_string()
                && lookup(host, "extern")? == "192.0.2.7")
                .then_some(()))
        })?;
        ensure!(
            lookup(host, "gone")?.is_empty(),
            "a removed DNS name is restored"
        );
        ensure!(host.weave(&["status", "targets"])?.ok()? == "172.30.0.99\n");
        ensure!(host.weave(&["expose"])?.ok()? == exposed);

        // After `stop`, the targets on the command line apply.
        host.weave(&["stop"])?.ok()?;
        host.launch(&launch)?;
        ensure!(host.weave(&["status", "targets"])?.ok()? == "172.30.0.98\n");
        Ok(())
    });
}
