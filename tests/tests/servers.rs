//! The released package on three whole machines, with Debian's kernel, udev, AppArmor, Docker and
//! ufw. The third is behind NAT.
//!
//! They follow the tutorial, two guides, and then `servers/second-day.md`.

mod machine;

use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use weave_tests::compose::in_parallel;
use weave_tests::lab::{HostPlacement, Lab, Plan, target_dir};
use weave_tests::process::{LIMIT, wait_for};

use crate::documents::page::Page;
use crate::documents::reader::{Machines, follow};
use crate::documents::scene::{Server, Surroundings, script};
use machine::{QemuMachine, prepared};

const SERVERS: [Server; 3] = [
    ("host1", HostPlacement::Public),
    ("host2", HostPlacement::Public),
    ("host3", HostPlacement::Filtering),
];
/// Script that prints the warnings since its last run: those in weave's log, and those of systemd
/// about weave's units. The log of denied connections is left out, because the pages provoke them.
const NEW_WARNINGS: &str = r#"
    read_new() { journalctl --quiet --output=cat --unit='weave.service' --unit=weave-standby.service --unit=weave-plugin.socket "$@"; }
    read_new --cursor-file=/root/all.cursor | sed -n '/blocked by Weave NPC/d; /^\(WARN\|ERRO\|FATA\)\|panicked/p'
    # The line above has judged weave's own warnings.
    read_new --cursor-file=/root/warnings.cursor --priority=warning 2>&1 | sed '/^\(WARN\|ERRO\)/d'
    # systemd assigns its warnings about files to no unit.
    journalctl --quiet --output=cat --cursor-file=/root/systemd.cursor --priority=warning _PID=1 | sed -n '/\/weave/p'
    sync /root/*.cursor 2>/dev/null || true"#;

#[test]
#[ignore = "needs root, whole machines"]
fn debian_12() {
    Plan::mesh(3)
        .without_firewall()
        .test("debian12", |lab| run(lab, "bookworm"));
}

#[test]
#[ignore = "needs root, whole machines"]
fn debian_13() {
    Plan::mesh(3)
        .without_firewall()
        .test("debian13", |lab| run(lab, "trixie"));
}

fn run(lab: &Lab, suite: &'static str) -> Result<()> {
    let started = Instant::now();
    let surroundings = Surroundings::create(lab, &SERVERS)?;
    let machines = in_parallel(lab.hosts().iter().zip(SERVERS), |(host, (name, _))| {
        let machine = QemuMachine::boot(host, name, suite)?;
        set_up(&machine, &surroundings)?;
        Ok(machine)
    })?;
    eprint!(
        "{}",
        machines[0].sh("uname -r; dockerd --version; docker compose version")?
    );

    let mut cluster = MachineCluster {
        machines,
        started,
        failures: Vec::new(),
    };

    let mut tutorial = Page::read("docs/tutorials/getting-started.md")?;
    let clean_up = tutorial.take("7. Clean up")?;
    cluster.step("Tutorial", &tutorial);
    cluster.step("End of the tutorial", &clean_up);

    in_parallel(&cluster.machines, |machine| {
        machine.sh("dpkg -i weave_*.deb")
    })?;
    let mut compose = Page::read("docs/guides/compose.md")?;
    // These need a fourth machine, and a certificate authority.
    compose.take("4. Connect to the database")?;
    compose.take("5. Turn on HTTPS")?;
    // The application has to live through the second day.
    compose.take("Remove the application")?;
    cluster.step("Compose guide", &compose);
    cluster.step("Sandbox guide", &Page::read("docs/guides/sandbox.md")?);

    for (heading, section) in Page::read("tests/tests/servers/second-day.md")?.into_sections() {
        match heading.as_str() {
            "After a reboot of host3" => cluster.machines[2].reboot()?,
            "After a power cut of host1" => cluster.machines[0].cut_power()?,
            _ => {}
        }
        cluster.step(&heading, &section);
    }

    ensure!(
        cluster.failures.is_empty(),
        "{}",
        cluster.failures.join("\n")
    );
    Ok(())
}

fn set_up(machine: &QemuMachine<'_>, surroundings: &Surroundings) -> Result<()> {
    machine.sh(&format!("echo '{}' >/etc/hosts", surroundings.hosts_file))?;
    machine.upload(&prepared("1"), "*.deb", "/root")?;
    machine.upload(&prepared("2"), "*.deb", "/root/next")?;

    // Debian 12 has only Compose 1.
    if machine.sh("docker compose version").is_err() {
        machine.upload(
            &target_dir().join("tools"),
            "docker-compose",
            "/usr/local/lib/docker/cli-plugins",
        )?;
    }

    machine.sh(&script("servers")?).map(drop)
}

struct MachineCluster<'a> {
    machines: Vec<QemuMachine<'a>>,
    started: Instant,
    /// A run takes long, so it goes on after a failure.
    failures: Vec<String>,
}

impl MachineCluster<'_> {
    /// Follows a page, and checks that all hosts are healthy afterwards.
    fn step(&mut self, title: &str, page: &Page) {
        eprintln!("== {title}, after {} s", self.started.elapsed().as_secs());
        let mut results = vec![follow(self, page)];
        for machine in &self.machines {
            results.push(check_host(machine).context(machine.name));
            results.push(check_journal(machine).context(machine.name));
        }

        if results.iter().any(Result::is_err) {
            results.extend(self.machines.iter().map(QemuMachine::save_journal));
        }
        for error in results.into_iter().filter_map(Result::err) {
            eprintln!("FAILED: {error:#}");
            self.failures.push(format!("{title}: {error:#}"));
        }
    }
}

/// Checks that `doctor` has nothing to say. Where weave isn't installed, nothing may be left of it.
fn check_host(machine: &QemuMachine<'_>) -> Result<()> {
    let needs_reload = machine.sh("systemctl show --value --property=NeedDaemonReload docker")?;
    ensure!(
        needs_reload == "no\n",
        "systemctl warns that units have changed"
    );

    if machine.sh("test ! -e /usr/bin/weave-ctl").is_ok() {
        let traces = machine.sh("traces")?;
        ensure!(traces.is_empty(), "weave has left:\n{traces}");
        return Ok(());
    }

    wait_for("a healthy host", LIMIT / 4, || {
        let printed = machine.sh("weave doctor 2>&1")?;
        ensure!(
            printed == "nothing to repair\n",
            "doctor prints:\n{printed}"
        );
        Ok(Some(()))
    })
}

fn check_journal(machine: &QemuMachine<'_>) -> Result<()> {
    let warnings = machine.sh(NEW_WARNINGS)?;
    ensure!(warnings.is_empty(), "the journal has:\n{warnings}");
    Ok(())
}

impl Machines for MachineCluster<'_> {
    fn names(&self) -> Vec<&str> {
        self.machines.iter().map(|machine| machine.name).collect()
    }

    fn has_laptop(&self) -> bool {
        true
    }

    fn command(&self, name: &str, program: &str) -> Result<Command> {
        let name = if name == "laptop" { "host3" } else { name };
        let machine = self.machines.iter().find(|machine| machine.name == name);
        machine
            .with_context(|| format!("the test has no host {name}"))?
            .command(program)
    }
}
