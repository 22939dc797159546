//! Queries about the daemon's systemd service.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::{fs, io};

/// Name of the daemon's unit.
pub const SERVICE: &str = "weave.service";

/// Returns whether this process can install the service. That is impossible outside systemd's mount
/// namespace, and from within the service itself.
pub fn is_available() -> bool {
    let groups = fs::read_to_string("/proc/self/cgroup");
    is_init() && shares_namespace("mnt") && groups.is_ok_and(|groups| !groups.contains(SERVICE))
}

/// Returns whether systemd is the init process here, which is not the case in containers and other
/// network namespaces.
pub fn is_init() -> bool {
    Path::new("/run/systemd/system").is_dir() && shares_namespace("net") && shares_namespace("pid")
}

/// Returns whether this process and the init process share this kind of namespace.
fn shares_namespace(kind: &str) -> bool {
    matches!(
    (namespace_of("1", kind), namespace_of("self", kind)),
    (Ok(first), Ok(ours)) if first == ours
    )
}

/// Returns the identifier of a process's namespace, as `/proc` shows it.
fn namespace_of(process: &str, kind: &str) -> io::Result<std::path::PathBuf> {
    fs::read_link(format!("/proc/{process}/ns/{kind}"))
}

/// Runs `systemctl` with these arguments.
///
/// # Errors
/// If the program can't be started.
pub fn systemctl(args: &[&str]) -> io::Result<Output> {
    systemctl_command(args).output()
}

/// Returns a `systemctl` command that never prompts.
pub fn systemctl_command(args: &[&str]) -> Command {
    let mut command = Command::new("systemctl");
    command.args(["--quiet", "--no-ask-password"]).args(args);
    command.stdin(Stdio::null());
    command
}

/// Value of a property of the service.
pub fn property(name: &str) -> String {
    property_of(SERVICE, name)
}

/// Value of a property of a unit; empty if systemd doesn't answer.
pub fn property_of(unit: &str, name: &str) -> String {
    systemctl(&["show", "--value", "--property", name, unit]).map_or_else(
        |_| String::new(),
        |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
    )
}

/// Returns whether the service is about to restart.
pub fn is_restarting() -> bool {
    is_available() && property("ActiveState") == "activating"
}
