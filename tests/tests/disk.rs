//! Full, read-only and emptied data directories: only requests that must be saved fail, and the
//! daemon recovers when the disk does.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::AtomicUsize;

use anyhow::{Context, Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::load::{self, Request, TimedResponse};
use weave_tests::process::{self, LIMIT, wait_for};

/// Small file system, mounted at a directory.
struct Disk(PathBuf);

impl Disk {
    fn mount(directory: PathBuf) -> Result<Self> {
        let disk = Self(directory);
        disk.run(&["mount", "-t", "tmpfs", "-o", "size=12m", "tmpfs"])?;
        Ok(disk)
    }

    /// Runs a program with the directory appended to its arguments.
    fn run(&self, args: &[&str]) -> Result<()> {
        let (program, args) = args.split_first().context("no program")?;
        let mut command = Command::new(program);
        process::run(command.args(args).arg(&self.0), LIMIT)?
            .ok()
            .map(drop)
    }

    /// Fills the file system completely.
    fn fill(&self) -> Result<()> {
        // The size is halved after each failed write, until not even one byte fits.
        let mut size = 1 << 20;
        let mut file = fs::File::create(self.0.join("other"))?;
        while size > 0 {
            match std::io::Write::write(&mut file, &vec![1; size]) {
                Ok(written) if written > 0 => {}
                _ => size /= 2,
            }
        }
        Ok(())
    }

    fn free_space(&self) -> Result<()> {
        Ok(fs::remove_file(self.0.join("other"))?)
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // A lazy unmount works even with open files, after which the lab can remove the directory.
        let _ = self.run(&["umount", "-l"]);
    }
}

/// Requests an address for `id` from the daemon's HTTP API. A refusal is returned as an answer, not
/// as an error.
fn allocate(host: &Host, id: &str) -> Result<TimedResponse> {
    let script = [vec![Request::allocate(id)]];
    let result = load::run(host.control_socket()?, &script, LIMIT, &AtomicUsize::new(0));
    result?
        .answers
        .into_iter()
        .flatten()
        .next()
        .context("no answer")
}

/// Allocates addresses until an allocation is refused, and returns the number of successful ones.
fn allocate_until_refused(host: &Host, prefix: &str) -> Result<usize> {
    for number in 0..5000 {
        let answer = allocate(host, &format!("{prefix}{number}"))?;
        if answer.status != 200 {
            ensure!(
                answer.body.contains("No space left on device"),
                "{answer:?}"
            );
            return Ok(number);
        }
    }
    anyhow::bail!("no allocation was refused")
}

fn wait_allocated(host: &Host, id: &str) -> Result<()> {
    wait_for("an address", LIMIT, || {
        let answer = allocate(host, id)?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_refuses_only_requests_that_must_be_saved() {
    Plan::mesh(2).test("full", |lab: &Lab| {
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let disk = Disk::mount(first.data_dir())?;
        let log = Disk::mount(first.run_dir())?;
        first.launch(&[])?;
        second.launch(&[&first.address().to_string()])?;
        let (a, _) = first.attached("a")?;
        let (_, there) = second.attached("b")?;

        // The disks for data and for the log fill up. Some allocations may still fit into the
        // existing database file.
        disk.fill()?;
        log.fill()?;
        let allocated = allocate_until_refused(first, "x")?;

        // Traffic and the other host are unaffected.
        a.wait_ping(there)?;
        second.attached("c")?;

        // Requests that must be saved fail and have no effect.
        let refused = first
            .weave(&["dns-add", &a.id(), "-h", "a.weave.local"])?
            .fails_with(1)?;
        ensure!(refused.contains("No space left"), "{refused}");
        let refused = first.weave(&["connect", "192.0.2.1"])?.fails_with(1)?;
        ensure!(refused.contains("No space left"), "{refused}");
        ensure!(
            !first
                .weave(&["status", "targets"])?
                .ok()?
                .contains("192.0.2.1")
        );

        // `status`, `doctor` and the metrics report the problem.
        ensure!(
            first
                .weave(&["status"])?
                .ok()?
                .contains("nothing can be saved")
        );
        ensure!(first.weave(&["doctor"])?.to_string().contains("not-saved"));
        ensure!(first.page("/metrics")?.contains("\nweave_disk_refuses 1\n"));

        // The daemon starts with a full disk. It knows all confirmed allocations, and not the
        // refused one.
        first.kill_daemon()?;
        first.launch(&["--resume"])?;
        first.wait_connections(1, "established")?;
        a.wait_ping(there)?;
        let owned = first.page("/ip")?;
        let last = |number: usize| format!("\"x{number}\"");
        ensure!(
            allocated == 0 || owned.contains(&last(allocated - 1)),
            "{allocated}: {owned}"
        );
        ensure!(!owned.contains(&last(allocated)), "{allocated}: {owned}");

        // The daemon recovers without a restart once there is free space.
        disk.free_space()?;
        ensure!(
            allocate(first, "again")?.status == 200,
            "an allocation failed although there is free space"
        );
        wait_for("a status without errors", LIMIT, || {
            let status = first.weave(&["status"])?.ok()?;
            Ok((!status.contains("nothing can be saved")).then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn allocations_resume_after_a_read_only_or_emptied_disk() {
    Plan::mesh(1).test("read-only", |lab: &Lab| {
        let host = lab.host(1)?;
        let disk = Disk::mount(host.data_dir())?;
        host.launch(&[])?;
        let (container, address) = host.attached("a")?;

        // The daemon starts with a read-only disk. It refuses new allocations, but serves existing
        // ones.
        host.weave(&["stop"])?.ok()?;
        disk.run(&["mount", "-o", "remount,ro"])?;
        host.launch(&["--resume"])?;
        let answer = allocate(host, "b")?;
        ensure!(answer.body.contains("Read-only file system"), "{answer:?}");
        ensure!(
            host.attach(&container, &[])? == [address],
            "a container that is already attached got another address"
        );

        // Allocations succeed again once the disk is writable.
        disk.run(&["mount", "-o", "remount,rw"])?;
        wait_allocated(host, "b")?;

        // After all files in the directory are deleted, the running daemon saves its complete state
        // again, so the next daemon knows all allocations.
        for entry in fs::read_dir(host.data_dir())? {
            let path = entry?.path();
            if path.is_file() {
                fs::remove_file(path)?;
            }
        }
        wait_allocated(host, "c")?;
        host.kill_daemon()?;
        host.launch(&["--resume"])?;
        let owned = host.page("/ip")?;
        for id in [container.id().as_str(), "b", "c"] {
            ensure!(owned.contains(&format!("\"{id}\"")), "{id}: {owned}");
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn containers_that_a_full_disk_kept_down_come_back() {
    Plan::mesh(1).test("full-docker", |lab: &Lab| {
        let host = lab.host(1)?;
        let disk = Disk::mount(host.data_dir())?;
        let mut engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;
        for network in ["shop", "weave"] {
            engine.run_with(
                "box",
                &["--net", network, "--restart=always", "--stop-signal=KILL"],
            )?;
        }

        disk.fill()?;
        allocate_until_refused(host, "x")?;
        engine.stop_dockerd()?;
        engine.start_dockerd()?;
        disk.free_space()?;

        wait_for("both containers", LIMIT, || {
            let running = engine.sh("docker ps -q --filter status=running")?;
            Ok((running.lines().count() == 2).then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn containers_that_have_an_address_restart_on_a_full_disk_with_their_names() {
    Plan::mesh(1).test("full-restart", |lab: &Lab| {
        let host = lab.host(1)?;
        let disk = Disk::mount(host.data_dir())?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;
        let networks = ["shop", "weave"];
        for network in networks {
            let name = format!("--name=on-{network}");
            engine.run_with("box", &["--net", network, &name, "--stop-signal=KILL"])?;
        }

        disk.fill()?;
        allocate_until_refused(host, "x")?;

        for network in networks {
            let name = format!("on-{network}");
            engine.sh(&format!("docker restart {name}; docker restart {name}"))?;

            // Docker's own server doesn't know the name with its domain.
            engine.wait_ping(&name, format!("{name}.weave.local"))?;
        }
        Ok(())
    });
}
