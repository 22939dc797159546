//! Network namespaces: creating, entering, inspecting and removing them.

use std::fs::{self, File};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use socket2::{Domain, Socket, Type};

use crate::process::{self, LIMIT, Output};

const NETNS_DIR: &str = "/run/netns";

/// Returns the file in which `ip netns` keeps the namespace.
pub fn path(name: &str) -> PathBuf {
    PathBuf::from(NETNS_DIR).join(name)
}

/// Creates a network namespace, with the loopback interface up and IPv4 forwarding off.
///
/// # Errors
/// If `ip` fails, for example because the name is in use.
pub fn create(name: &str) -> Result<()> {
    ip(&["netns", "add", name])?;
    ip(&["-n", name, "link", "set", "lo", "up"])?;
    // New namespaces may inherit this setting from the machine, where Docker enables it.
    sysctl(name, "net.ipv4.ip_forward", "0")
}

/// Changes a kernel setting of a network namespace.
pub(super) fn sysctl(name: &str, setting: &str, value: &str) -> Result<()> {
    let file = format!("/proc/sys/{}", setting.replace('.', "/"));
    inside(name, || {
        fs::write(&file, value).with_context(|| format!("cannot set {setting}"))
    })
}

/// Runs `ip ARGS…` and returns its output.
///
/// # Errors
/// If `ip` fails.
pub fn ip(args: &[&str]) -> Result<String> {
    match args {
        // `ip -n` would copy all mounts of the machine, which takes longer than the command itself.
        ["-n", name, rest @ ..] => run_in(name, &[&["ip"], rest].concat())?.ok(),
        _ => process::run(Command::new("ip").args(args), LIMIT)?.ok(),
    }
}

/// Makes `command` run in a network namespace. The mount namespace stays the same: `ip netns exec`
/// would mount /sys again, which hides the BPF file system.
///
/// # Errors
/// If the namespace does not exist.
pub fn enter(command: &mut Command, name: &str) -> Result<()> {
    let file = File::open(path(name)).with_context(|| format!("no network namespace {name}"))?;

    // SAFETY: between fork and exec only the setns system call is made.
    unsafe {
        command.pre_exec(
            move || match libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) {
                0 => Ok(()),
                _ => Err(io::Error::last_os_error()),
            },
        );
    }
    Ok(())
}

/// Runs a program in a network namespace and waits until it ends.
///
/// # Errors
/// If the program cannot be started or exceeds its time limit.
pub fn run_in(name: &str, args: &[&str]) -> Result<Output> {
    let (program, args) = args.split_first().context("no command given")?;
    let mut command = Command::new(program);
    command.args(args);
    enter(&mut command, name)?;
    process::run(&mut command, LIMIT)
}

/// Calls `f` on a thread in a network namespace. Sockets that `f` creates belong to this namespace.
///
/// # Errors
/// If the namespace does not exist, or `f` fails or panics.
pub fn inside<T: Send>(name: &str, f: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let file = File::open(path(name)).with_context(|| format!("no network namespace {name}"))?;
    std::thread::scope(|scope| {
        let thread = scope.spawn(move || {
            // SAFETY: changes the network namespace of this thread only, which ends with `f`.
            if unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) } != 0 {
                return Err(io::Error::last_os_error())
                    .context("cannot enter the network namespace");
            }
            f()
        });
        thread
            .join()
            .map_err(|_| anyhow!("panicked inside the network namespace"))?
    })
}

/// Sends an IPv4 datagram from a namespace, with a source that need not be its own. A guard inside
/// the namespace may drop it.
///
/// # Errors
/// If the namespace does not exist.
pub fn send_as(name: &str, source: IpAddr, destination: SocketAddr, message: &[u8]) -> Result<()> {
    inside(name, || {
        let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
        socket.set_ip_transparent_v4(true)?;
        socket.bind(&SocketAddr::new(source, 0).into())?;

        let _refused = socket.send_to(message, &destination.into());
        Ok(())
    })
}

/// Counter of a network device, by its column in `/proc/net/dev`.
#[derive(Clone, Copy, Debug)]
pub enum DeviceCounter {
    ReceivedBytes = 0,
    DroppedOnSending = 11,
}

/// Returns a counter of a device in a network namespace.
///
/// # Errors
/// If the namespace or the device does not exist.
pub fn counter(name: &str, device: &str, counter: DeviceCounter) -> Result<u64> {
    let devices = inside(name, || {
        Ok(fs::read_to_string("/proc/thread-self/net/dev")?)
    })?;

    let mut rows = devices
        .lines()
        .filter_map(|line| line.trim_start().split_once(':'));
    let row = rows.find(|(found, _)| *found == device);
    let value = row.and_then(|(_, values)| values.split_whitespace().nth(counter as usize));

    Ok(value
        .with_context(|| format!("{name} has no device {device}"))?
        .parse()?)
}

/// Returns the names of all network namespaces that start with `prefix`.
pub fn list(prefix: &str) -> Vec<String> {
    let Ok(entries) = fs::read_dir(NETNS_DIR) else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| name.starts_with(prefix))
        .collect()
}

/// Returns the process IDs of all processes in a network namespace.
pub fn pids(name: &str) -> Vec<i32> {
    let Ok(wanted) = fs::metadata(path(name)) else {
        return Vec::new();
    };
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };

    let pids = entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    pids.filter(|pid| {
        fs::metadata(format!("/proc/{pid}/ns/net"))
            .is_ok_and(|found| (found.ino(), found.dev()) == (wanted.ino(), wanted.dev()))
    })
    .collect()
}

/// Kills all processes in a network namespace, waits until they have ended, and deletes the
/// namespace.
///
/// # Errors
/// If a process does not end after SIGKILL, or `ip` fails.
pub fn destroy(name: &str) -> Result<()> {
    let gone = process::wait_for(
        &format!("processes in {name} to end"),
        Duration::from_secs(20),
        || {
            let pids = pids(name);
            pids.iter()
                .for_each(|pid| process::signal(*pid, libc::SIGKILL));
            Ok(pids.is_empty().then_some(()))
        },
    );

    let deleted = ip(&["netns", "del", name]);
    gone.and(deleted.map(drop))
}

/// Returns whether a process listens on a TCP port in the network namespace of the process `pid`.
pub fn listens(pid: u32, port: u16) -> bool {
    let suffix = format!(":{port:04X}");
    ["tcp", "tcp6"].iter().any(|table| {
        let text = fs::read_to_string(format!("/proc/{pid}/net/{table}")).unwrap_or_default();
        text.lines().any(|line| is_listener(line, &suffix))
    })
}

/// Returns whether a line of `/proc/net/tcp` is a listening socket whose local address ends with
/// `suffix`.
fn is_listener(line: &str, suffix: &str) -> bool {
    let fields: Vec<&str> = line.split_whitespace().collect();
    fields.get(1).is_some_and(|local| local.ends_with(suffix)) && fields.get(3) == Some(&"0A")
}
