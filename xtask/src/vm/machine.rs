//! Running virtual machine: qemu, and a root shell in the machine that is connected to qemu's
//! standard input and output.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use super::guest::qemu;
use super::{Arch, Guest};
use crate::shell::{root, target};

/// Text that the shell prints after each command, followed by the exit status.
const END: &str = "--- end of command, status ";
/// Time limit for booting and for short commands. Even emulation on a busy host stays far below it.
const LIMIT: Duration = Duration::from_secs(15 * 60);
/// Time limit for booting with KVM, which some hosts offer although it does not work.
const KVM_LIMIT: Duration = Duration::from_secs(30);
/// Options of the kernel. Address randomisation is off, so that qemu translates a program once
/// instead of at each start.
const KERNEL_OPTIONS: &str = "quiet panic=-1 oops=panic mitigations=off norandmaps nokaslr cryptomgr.notests \
                              no_timer_check nowatchdog init_on_alloc=0 audit=0";

/// Speed of the clock in a single emulated machine: qemu's `-icount shift=1`.
pub const NANOSECONDS_PER_INSTRUCTION: u128 = 2;

/// Virtual machine, which is switched off when this value is dropped.
pub struct Machine {
    qemu: Child,
    lines: Receiver<String>,
    /// Directory with the RAM disk and the kernel's messages.
    directory: PathBuf,
}

impl Machine {
    /// Boots a machine without a network.
    ///
    /// # Errors
    /// If it does not boot; the error contains the kernel's last messages.
    pub fn boot(guest: &Guest) -> Result<Self> {
        Self::boot_with(guest, None)
    }

    /// Boots two machines whose `eth0` are connected. Machine N is `vmN`, 172.30.0.N and
    /// 2001:db8::N.
    ///
    /// # Errors
    /// As [`Machine::boot`].
    pub fn boot_pair(guest: &Guest) -> Result<[Self; 2]> {
        let (first, second) = UnixStream::pair()?;
        Ok([
            Self::boot_connected(guest, 1, &first)?,
            Self::boot_connected(guest, 2, &second)?,
        ])
    }

    /// Boots one machine of a pair, and gives it the name and addresses for its number.
    fn boot_connected(guest: &Guest, number: u8, cable: &UnixStream) -> Result<Self> {
        let mut machine = Self::boot_with(guest, Some(cable))?;
        machine.output(&format!(
            "set -e; echo vm{number} > /proc/sys/kernel/hostname; modprobe virtio_net
                 ip link set eth0 address 02:00:00:00:00:0{number} up
                 ip address add 172.30.0.{number}/24 dev eth0; ip address add 2001:db8::{number}/64 dev eth0 nodad"
        ))?;
        Ok(machine)
    }

    fn boot_with(guest: &Guest, cable: Option<&UnixStream>) -> Result<Self> {
        if guest.arch == Arch::HOST && has_kvm() {
            println!("  booting Linux {} with KVM", guest.release);
            let processor = ["-accel", "kvm", "-cpu", "host", "-smp", "2"];
            match Self::start(guest, &processor, cable, KVM_LIMIT) {
                Ok(machine) => return Ok(machine),
                Err(error) => println!("  KVM does not work: {error:#}"),
            }
        }

        Self::emulate(guest, cable, false)
    }

    /// Boots a machine with one emulated processor, even if the host has KVM. With `has_aes`, the
    /// processor has nearly all instructions that can be emulated, which is slower.
    ///
    /// # Errors
    /// As [`Machine::boot`].
    pub fn emulate(guest: &Guest, cable: Option<&UnixStream>, has_aes: bool) -> Result<Self> {
        println!("  booting Linux {} in emulation", guest.release);
        let model = match guest.arch {
            // With these two features the kernel copies by `rep movsb`, of which qemu counts each
            // byte.
            Arch::Amd64 if has_aes => "max,-erms,-fsrm",
            Arch::Arm64 if has_aes => "max",
            Arch::Amd64 => "qemu64,+rdrand",
            Arch::Arm64 => "cortex-a57",
        };

        let mut processor = vec!["-accel", "tcg", "-cpu", model];
        // The machine's clock advances by 2 ns with each instruction, so that no timeout inside it
        // depends on the speed or load of the host. Two connected machines need the same clock, and
        // so keep that of the host.
        if cable.is_none() {
            processor.extend(["-icount", "shift=1"]);
        }

        Self::start(guest, &processor, cable, LIMIT)
    }

    fn start(
        guest: &Guest,
        processor: &[&str],
        cable: Option<&UnixStream>,
        limit: Duration,
    ) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let number = COUNT.fetch_add(1, Ordering::Relaxed);
        let directory = target().join(format!("machines/{}-{number}", std::process::id()));

        let directories = [
            ("ROOT", &*guest.root),
            ("KERNEL", &guest.kernel),
            ("REPOSITORY", root()),
            ("TARGET", &target()),
        ]
        .map(|(name, path)| format!("{name}={}\n", quote(&path.to_string_lossy())));
        let (board, console) = match guest.arch {
            Arch::Amd64 => ("q35", "ttyS0"),
            Arch::Arm64 => ("virt", "ttyAMA0"),
        };

        let mut command = qemu(guest.arch)?;
        command
            .args([
                "-M",
                board,
                "-m",
                "3G",
                "-nodefaults",
                "-no-reboot",
                "-display",
                "none",
            ])
            .args(processor)
            .arg("-kernel")
            .arg(guest.image())
            .arg("-initrd")
            .arg(guest.ram_disk(&directory, &directories.concat())?)
            .args(["-append", &format!("console={console} {KERNEL_OPTIONS}")])
            .args(["-serial", &format!("file:{}/console", directory.display())])
            .args([
                "-virtfs",
                "local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap",
            ])
            .args(["-chardev", "stdio,id=shell,signal=off"])
            .args([
                "-device",
                "virtio-serial-pci,max_ports=2",
                "-device",
                "virtserialport,chardev=shell",
            ]);
        connect(&mut command, cable);

        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut qemu = spawned.context("cannot start qemu")?;

        let output = BufReader::new(qemu.stdout.take().context("qemu has no output")?);
        let (sender, lines) = mpsc::channel();
        std::thread::spawn(move || {
            let mut lines = output.split(b'\n').map_while(Result::ok);
            lines.try_for_each(|line| sender.send(String::from_utf8_lossy(&line).into_owned()))
        });

        let mut machine = Self {
            qemu,
            lines,
            directory,
        };
        machine.stream("true", limit, |line| println!("{line}"))?;
        Ok(machine)
    }

    /// Runs a shell script as root in the repository, passes each line that it prints to `print`,
    /// and returns its exit status.
    ///
    /// # Errors
    /// If the machine crashes, or the script runs longer than `limit`. The machine is then useless.
    pub fn stream(
        &mut self,
        script: &str,
        limit: Duration,
        mut print: impl FnMut(&str),
    ) -> Result<i32> {
        let input = self.qemu.stdin.as_mut().context("qemu has no input")?;
        let (directory, script) = (quote(&root().to_string_lossy()), quote(script));
        // If qemu has ended, its output ends as well, which is reported below.
        let _ended = writeln!(
            input,
            "cd {directory} && sh -c {script} </dev/null; echo \"{END}$?\""
        );

        let start = Instant::now();
        let problem = loop {
            let line = match self
                .lines
                .recv_timeout(limit.saturating_sub(start.elapsed()))
            {
                Ok(line) => line,
                Err(RecvTimeoutError::Timeout) => {
                    break format!("is still busy after {} s", limit.as_secs());
                }
                Err(RecvTimeoutError::Disconnected) => break "has stopped".to_owned(),
            };
            match line.split_once(END) {
                None => print(&line),
                Some((rest, status)) => {
                    rest.lines().for_each(print);
                    return Ok(status.parse()?);
                }
            }
        };

        let console = fs::read(self.directory.join("console")).unwrap_or_default();
        let last = String::from_utf8_lossy(&console[console.len().saturating_sub(6000)..]);
        bail!("the virtual machine {problem}. Last messages of its kernel:\n{last}")
    }

    /// Runs a short shell script and returns its output.
    ///
    /// # Errors
    /// As [`Machine::stream`], and if the script fails.
    pub fn output(&mut self, script: &str) -> Result<String> {
        let mut output = String::new();
        let code = self.stream(script, LIMIT, |line| output.extend([line, "\n"]))?;
        ensure!(code == 0, "`{script}` ended with status {code}:\n{output}");
        Ok(output)
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        let _already_gone = self.qemu.kill();
        let _reaped = self.qemu.wait();
        let _only_disk_space = fs::remove_dir_all(&self.directory);
    }
}

/// Gives qemu its end of the network cable, and makes it end with this process.
fn connect(qemu: &mut Command, cable: Option<&UnixStream>) {
    let cable = cable.map(AsRawFd::as_raw_fd);
    if let Some(fd) = cable {
        qemu.args(["-netdev", &format!("socket,id=cable,fd={fd}")]);
        qemu.args(["-device", "virtio-net-pci,netdev=cable,romfile="]);
    }

    // SAFETY: between fork and exec only the system calls prctl and fcntl are made.
    unsafe {
        qemu.pre_exec(move || {
            libc::prctl(libc::PR_SET_PDEATHSIG, libc::SIGKILL);
            if let Some(fd) = cable {
                libc::fcntl(fd, libc::F_SETFD, 0);
            }
            Ok(())
        });
    }
}

/// Returns whether guests can use KVM. On some virtual hosts `/dev/kvm` opens without support by
/// the processor, and guests then hang.
pub(super) fn has_kvm() -> bool {
    let processor = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let supported =
        Arch::HOST == Arch::Arm64 || processor.contains(" vmx") || processor.contains(" svm");
    supported && File::options().write(true).open("/dev/kvm").is_ok()
}

/// Returns a text as one word of a shell command.
pub fn quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
