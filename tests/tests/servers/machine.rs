//! Whole machine under qemu, which takes the place and the address of a lab's host.
//! `xtask/src/vm/servers.rs` provides its files.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use weave_tests::lab::{Host, target_dir};
use weave_tests::process::{self, BackgroundProcess, Fatal, wait_for};

use crate::documents::scene::OUTSIDE;

/// Time limit for a boot or a script. Emulation is some fifty times slower than the host.
const SLOW_LIMIT: Duration = Duration::from_mins(15);
/// Without address randomisation, qemu translates a program once instead of at each start.
const KERNEL_OPTIONS: &str = "root=/dev/vda rw console=ttyS0 quiet mitigations=off norandmaps nokaslr cryptomgr.notests \
                              no_timer_check init_on_alloc=0";
/// Each machine has a link of its own, so all have the same MAC address, and the link-local address
/// that follows from it.
const CARD: &str = "virtio-net-pci,netdev=lan,romfile=,mac=52:54:00:00:00:01";
const SSH_CONFIG: &str = "HostName fe80::5054:ff:fe00:1%%lan\nUser root\nBatchMode yes\nLogLevel error\n\
    StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nConnectTimeout 20\nServerAliveInterval 30\n\
    ControlMaster auto\nControlPersist 600\nSetEnv LANG=C.UTF-8 TERM=dumb COMPOSE_ANSI=never\n";
/// Script that bridges the host's interface to a TAP device, and prints its former address and
/// gateway as options of the kernel.
const HAND_OVER: &str = "
    set -- $(ip -4 -brief address show eth1); echo systemd.setenv=LAB_ADDRESS=$3
    set -- $(ip route show default); echo systemd.setenv=LAB_GATEWAY=$3
    ip address flush eth1
    ip link add lan up address 02:00:00:00:00:01 type bridge
    ip tuntap add tap mode tap vnet_hdr
    ip link set eth1 master lan
    ip link set tap master lan up";
/// Script that stops the udev daemon of the initramfs, and prints a line if there was one.
///
/// The initramfs's udev daemon sometimes misses the request to exit, as `udevadm` 257 doesn't wait
/// for an answer. It then announces each new interface without applying any rule, so
/// systemd-networkd doesn't see `85-weave.rules` in time.
const STOP_STRAY_UDEV: &str = "pkill --echo --full 'systemd-udevd [-]-daemon' || [ $? = 1 ]";

pub(super) fn prepared(name: &str) -> PathBuf {
    target_dir().join("servers").join(name)
}

/// Machine that is switched off when this value is dropped.
pub(super) struct QemuMachine<'a> {
    pub(super) name: &'static str,
    host: &'a Host,
    suite: &'static str,
    addresses: String,
    qemu: Option<BackgroundProcess>,
    /// Has the disk, the console's output and the configuration of SSH.
    directory: TempDir,
}

impl<'a> QemuMachine<'a> {
    /// Boots a fresh installation of a Debian suite.
    pub(super) fn boot(host: &'a Host, name: &'static str, suite: &'static str) -> Result<Self> {
        let directory = tempfile::tempdir_in("/var/tmp")?;
        let path = directory.path().display();
        fs::write(
            directory.path().join("ssh"),
            format!("{SSH_CONFIG}ControlPath {path}/control\n"),
        )?;
        host.sh(&format!(
            "cp --sparse=always '{}/disk.img' {path}",
            prepared(suite).display()
        ))?;

        let addresses = host.sh(HAND_OVER)?.replace('\n', " ");
        let mut machine = Self {
            name,
            host,
            suite,
            addresses,
            qemu: None,
            directory,
        };
        machine.switch_on()?;
        Ok(machine)
    }

    fn switch_on(&mut self) -> Result<()> {
        let options = format!(
            "{KERNEL_OPTIONS} systemd.hostname={} {} systemd.setenv=LAB_DNS={OUTSIDE}",
            self.name, self.addresses
        );

        let mut qemu = self.host.command("sh")?;
        qemu.arg(prepared("qemu"))
            .current_dir(self.directory.path());
        qemu.args("-M q35 -cpu Westmere -m 1G -nodefaults -no-reboot -display none".split(' '));
        qemu.args("-serial file:console -drive file=disk.img,format=raw,if=virtio,cache=unsafe -device virtio-rng-pci".split(' '));
        qemu.args([
            "-netdev",
            "tap,id=lan,ifname=tap,script=no,downscript=no",
            "-device",
            CARD,
        ]);
        qemu.arg("-kernel")
            .arg(prepared(self.suite).join("vmlinuz"));
        qemu.arg("-initrd")
            .arg(prepared(self.suite).join("initrd.img"));

        let mut qemu = BackgroundProcess::start(qemu.args(["-append", &options]))?;
        let booted = wait_for("the boot", SLOW_LIMIT, || {
            ensure!(qemu.is_running()?, Fatal(qemu.printed()?));
            self.sh("systemctl is-system-running --wait | grep -x 'running\\|degraded'")
                .map(Some)
        });
        booted.with_context(|| {
            fs::read_to_string(self.directory.path().join("console")).unwrap_or_default()
        })?;
        self.qemu = Some(qemu);

        let stopped = self.sh(STOP_STRAY_UDEV)?;
        if !stopped.is_empty() {
            eprintln!("{}: left over from the initramfs: {stopped}", self.name);
        }
        Ok(())
    }

    pub(super) fn reboot(&mut self) -> Result<()> {
        self.sh("systemd-run --on-active=2 --timer-property=AccuracySec=1 systemctl reboot")?;
        self.disconnect()?;
        self.qemu
            .take()
            .context("the machine is off")?
            .finish(SLOW_LIMIT)?;
        self.switch_on()
    }

    /// Restarts the machine without a shutdown. What its kernel hasn't written is lost.
    pub(super) fn cut_power(&mut self) -> Result<()> {
        self.disconnect()?;
        self.qemu = None;
        self.switch_on()
    }

    fn disconnect(&self) -> Result<()> {
        let mut ssh = self.shell("ssh -F ssh -O exit machine")?;
        process::run(&mut ssh, SLOW_LIMIT).map(drop)
    }

    /// Returns a command that runs a script beside the machine.
    fn shell(&self, script: &str) -> Result<Command> {
        let mut bash = self.host.command("bash")?;
        bash.args(["-c", script, self.name])
            .current_dir(self.directory.path());
        Ok(bash)
    }

    /// Returns a command that runs a program on the machine, as root.
    pub(super) fn command(&self, program: &str) -> Result<Command> {
        let mut command = self.shell(r#"exec ssh -F ssh machine "${*@Q}""#)?;
        command.arg(program);
        Ok(command)
    }

    pub(super) fn sh(&self, script: &str) -> Result<String> {
        process::run(self.command("sh")?.args(["-ec", script]), SLOW_LIMIT)?.ok()
    }

    /// Copies the journal to `target/journal-SUITE-NAME.log`. The next stage would delete it from
    /// `target/servers`.
    pub(super) fn save_journal(&self) -> Result<()> {
        let journal = self.sh("journalctl --output=short-precise --no-hostname")?;
        let file = target_dir().join(format!("journal-{}-{}.log", self.suite, self.name));
        Ok(fs::write(file, journal)?)
    }

    /// Copies the files of `from` that match a pattern into a directory of the machine.
    pub(super) fn upload(&self, from: &Path, pattern: &str, to: &str) -> Result<()> {
        let script = format!(
            r#"(cd "$1" && tar -ch {pattern}) | ssh -F ssh machine 'mkdir -p {to} && tar -xmC {to}'"#
        );
        process::run(self.shell(&script)?.arg(from), SLOW_LIMIT)?
            .ok()
            .map(drop)
    }
}
