//! The archive of `weave bugreport` (cli.md 4.18).
//!
//! The archive contains only the output of the commands in `SOURCES`. Each runs in its own process,
//! so that a hung daemon, Docker or kernel call only affects that command's file.

mod capture;
mod redact;

use std::io;
use std::path::Path;
use std::time::{Duration, SystemTime};

use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use tokio::process::Command;
use weave_client::{Env, Failure};

use capture::{CommandEnding, capture};
use redact::Redactor;

/// Files of the archive, each with the command that prints it.
///
/// No command may print secrets by design. That rules out environments, command lines (which the
/// kernel's log and `systemctl status` show), configuration and data files, `docker info`, `docker
/// inspect`, and the contents of BPF maps.
#[rustfmt::skip]
const SOURCES: &[(&str, &str)] = &[
    ("version.txt", "weave version --verbose"),
    ("options.txt", "weave options"),
    ("doctor.txt", "weave doctor"),
    ("status.txt", "weave status"),
    ("paths.txt", "weave status paths"),
    ("report.txt", "weave report"),
    ("containers.txt", "weave ps"),
    ("policies.txt", "weave policy list"),
    ("log.txt", "weave logs --lines=5000"),
    ("host/kernel.txt", "uname -a"),
    ("host/release.txt", "cat /etc/os-release"),
    ("host/load.txt", "grep . /proc/uptime /proc/loadavg /proc/meminfo"),
    ("host/units.txt", "systemctl show weave weave-standby weave-plugin.socket docker \
        --property=Id,ActiveState,SubState,UnitFileState,Result,NRestarts,StateChangeTimestamp"),
    ("host/standby-log.txt", "journalctl --no-pager --quiet --unit=weave-standby --lines=500"),
    ("docker/version.txt", "docker version"),
    ("docker/networks.txt", "docker network ls"),
    ("kernel/interfaces.txt", "ip -details -statistics address"),
    ("kernel/routes.txt", "ip route show table all"),
    ("kernel/rules.txt", "ip rule"),
    ("kernel/neighbours.txt", "ip neighbour"),
    ("kernel/bridges.txt", "bridge fdb show"),
    ("kernel/ipsec-states.txt", "ip -statistics xfrm state list nokeys"),
    ("kernel/ipsec-policies.txt", "ip xfrm policy"),
    ("kernel/nftables.txt", "nft list ruleset"),
    ("kernel/iptables.txt", "iptables-save --counters"),
    ("kernel/ip6tables.txt", "ip6tables-save --counters"),
    ("kernel/listeners.txt", "ss --listening --numeric --tcp --udp --processes"),
    ("kernel/counters.txt", "cat /proc/net/snmp /proc/net/netstat"),
    // Other settings of the network are keys, such as `tcp_fastopen_key`.
    ("kernel/settings.txt", r"sysctl --all --pattern \.(forwarding|rp_filter|disable_ipv6|gc_thresh3|nf_conntrack_(count|max)|bridge-nf-call-.*)$"),
];

/// Commands that stop waiting for a hung daemon after 5 s, and then print what they know without
/// it.
const SELF_LIMITED: [&str; 2] = ["weave version --verbose", "weave options"];
/// Shortest time limit for those commands.
const MIN_SELF_LIMITED: Duration = Duration::from_secs(30);

/// Collected state of a host.
#[derive(Debug)]
pub struct BugReport {
    /// Content of the .tar.gz.
    pub archive: Vec<u8>,
    /// Files that are missing or incomplete, each with the reason.
    pub gaps: Vec<String>,
}

/// Runs all commands concurrently, each with the time limit `limit`, and packs their output.
///
/// # Errors
/// If this program cannot find its own file. A command that fails only leaves a gap.
pub async fn collect(limit: Duration, env: &Env) -> Result<BugReport, Failure> {
    let weave =
        std::env::current_exe().map_err(|error| failure!("cannot find weave-ctl: {error}"))?;
    let redactor = Redactor::new(redact::passwords(env)).map_err(Failure::error)?;
    let captures = SOURCES
        .iter()
        .map(|(_, line)| capture(command(line, &weave), limit_for(line, limit)));

    let mut files = Vec::new();
    let mut index = Vec::new();
    let mut gaps = Vec::new();
    for ((name, line), (output, ending)) in SOURCES.iter().zip(join_all(captures).await) {
        // `doctor` exits with 1 or 2 when it finds problems. Its output is complete in that case.
        let has_findings =
            *line == "weave doctor" && matches!(ending, CommandEnding::Failed(1 | 2));
        let ending = if has_findings {
            CommandEnding::Complete
        } else {
            ending
        };

        let output = redactor.redact(&output);
        if ending != CommandEnding::Complete {
            gaps.push(format!("{name}: {}", ending.reason(&output)));
        }
        index.push(format!("{name}: {ending}\n    {line}\n"));
        files.push((*name, output));
    }

    files.push(("index.txt", index.concat()));
    let archive = pack(&files).map_err(|error| failure!("cannot create the archive: {error}"))?;
    Ok(BugReport { archive, gaps })
}

/// Returns the time limit of a command. Commands with their own timeout get enough time to reach it
/// and print their partial results.
fn limit_for(line: &str, limit: Duration) -> Duration {
    if SELF_LIMITED.contains(&line) {
        limit.max(MIN_SELF_LIMITED)
    } else {
        limit
    }
}

fn command(line: &str, weave: &Path) -> Command {
    let (program, args) = line.split_once(' ').unwrap_or((line, ""));
    let is_own = program == "weave";
    let mut command = Command::new(if is_own { weave } else { Path::new(program) });
    command.args(is_own.then_some("--local"));
    command.args(args.split_whitespace());
    command
}

fn pack(files: &[(&str, String)]) -> io::Result<Vec<u8>> {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO);
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in files {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_secs());
        archive.append_data(
            &mut header,
            format!("weave-bugreport/{name}"),
            text.as_bytes(),
        )?;
    }

    archive.into_inner()?.finish()
}
