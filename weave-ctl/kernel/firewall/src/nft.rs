//! Runs the command line programs `nft`, `iptables` and `firewall-cmd` in a network namespace,
//! with a time limit, and provides the parts that all nftables scripts share.
//!
//! `nft` runs each script as one transaction. It ignores indentation and blank lines, and a newline
//! ends a rule. So the templates in this crate put each placeholder for rules on a line of its own,
//! where it may expand to any number of rules, or to none.

use std::io::{self, ErrorKind};
use std::process::Stdio;
use std::time::{Duration, Instant};

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use weave_netlink::{NetError, Netns, nfnetlink};
use weave_process::time_limit;

/// Time limit of one run of a program. Listing the rules of thousands of Kubernetes Services takes
/// several seconds.
const TIME_LIMIT: Duration = Duration::from_secs(30);
/// Time limit that applies for a while after a program has reached [`TIME_LIMIT`]. The programs
/// share the kernel's locks, so the next ones would probably hang too, and the daemon runs a dozen
/// of them at startup.
const SHORT_LIMIT: Duration = Duration::from_secs(3);
/// How long `SHORT_LIMIT` applies.
const SHORT_LIMIT_LASTS: Duration = Duration::from_secs(60);

/// When a program last reached [`TIME_LIMIT`].
static HUNG_AT: Mutex<Option<Instant>> = Mutex::new(None);

/// Families of nftables, with their multicast addresses.
pub(crate) const FAMILIES: [(&str, &str); 2] = [("ip", "224.0.0.0/4"), ("ip6", "ff00::/8")];

/// Returns the name of IPv4 or IPv6 in nftables.
pub(crate) fn family(ipv6: bool) -> &'static str {
    if ipv6 { "ip6" } else { "ip" }
}

/// Runs an `nft` script in the namespace.
pub(crate) async fn run_script(ns: &Netns, script: String) -> Result<(), NetError> {
    run_program(ns, "nft", &["-f", "-"], script).await.map(drop)
}

/// Runs a firewall program in the namespace and returns its output.
pub(crate) async fn run_program(
    ns: &Netns,
    program: &'static str,
    args: &[&str],
    input: String,
) -> Result<String, NetError> {
    let mut command = Command::new(program);
    command
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command.process_group(0).kill_on_drop(true);

    let runtime = tokio::runtime::Handle::current();
    let child = ns.run(move || {
        let _entered = runtime.enter();
        command.spawn()
    });
    let child = child.await?;

    let done = async { output(program, child?, &input).await }.await;
    done.map_err(|source| match source.kind() {
        ErrorKind::NotFound => NetError::NoProgram(program),
        _ => NetError::kernel(format!("change the packet filter with {program}"), source),
    })
}

/// Returns a table, or one of its chains, in the format of `nft list`; `None` if it or `nft` is
/// missing.
pub async fn list(
    ns: &Netns,
    family: &'static str,
    table: &'static str,
    chain: Option<&str>,
) -> Option<String> {
    if lacks_table(ns, family, table).await {
        return None;
    }

    let args: &[&str] = match chain {
        Some(chain) => &["list", "chain", family, table, chain],
        None => &["list", "table", family, table],
    };
    run_program(ns, "nft", args, String::new()).await.ok()
}

/// Returns true if the namespace certainly has no such table. This asks the kernel directly, which
/// is much faster than starting `nft` for an optional table that most hosts don't have.
pub async fn lacks_table(ns: &Netns, family: &'static str, table: &'static str) -> bool {
    matches!(
        ns.run(move || is_missing(family, table)).await,
        Ok(Ok(true))
    )
}

/// Returns true if the namespace certainly has such a table.
pub async fn has_table(ns: &Netns, family: &'static str, table: &'static str) -> bool {
    matches!(
        ns.run(move || is_missing(family, table)).await,
        Ok(Ok(false))
    )
}

/// Returns whether the calling thread's namespace has no such table.
fn is_missing(family: &str, table: &str) -> io::Result<bool> {
    let family = match family {
        "ip" => libc::NFPROTO_IPV4,
        "ip6" => libc::NFPROTO_IPV6,
        "inet" => libc::NFPROTO_INET,
        "bridge" => libc::NFPROTO_BRIDGE,
        _ => return Err(ErrorKind::InvalidInput.into()),
    };

    Ok(!nfnetlink::has_table(
        &Socket::new(NETLINK_NETFILTER)?,
        family as u8,
        table,
    )?)
}

/// Deletes a table, whether or not it exists.
///
/// # Errors
/// If the kernel refuses. Without the program `nft` no table can exist, which is not an error.
pub(crate) async fn remove_table(
    ns: &Netns,
    family: &'static str,
    table: &'static str,
) -> Result<(), NetError> {
    // This also covers a kernel that was built without tables of this family.
    if lacks_table(ns, family, table).await {
        return Ok(());
    }

    match run_script(ns, delete_table(family, table)).await {
        Err(NetError::NoProgram(_)) => Ok(()),
        other => other,
    }
}

/// Returns a script that deletes a table, whether or not it exists. `family`: `ip`, `ip6`, `inet`
/// or `bridge`.
pub(crate) fn delete_table(family: &str, table: &str) -> String {
    format!("add table {family} {table}\ndelete table {family} {table}\n")
}

/// Returns a script that replaces a table, whether or not it exists, with one that has this
/// content.
pub(crate) fn replace_table(family: &str, table: &str, content: &str) -> String {
    let delete = delete_table(family, table);

    format!(
        r#"
        {delete}
        table {family} {table} {{
            {content}
        }}
        "#
    )
}

/// Returns whether a name can be used in a script without quoting.
pub(crate) fn is_safe_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

/// Writes the input of a program and returns its output. At the time limit, the program is killed
/// with its children.
async fn output(program: &str, mut child: Child, input: &str) -> io::Result<String> {
    let group = child.id().map(|id| Pid::from_raw(id.cast_signed()));
    let stdin = child.stdin.take();
    let write = async {
        // Ignore write errors: a program that exits early explains why on its standard error.
        let _ = stdin?.write_all(input.as_bytes()).await;
        Some(())
    };
    let mut run = std::pin::pin!(async { tokio::join!(write, child.wait_with_output()).1 });

    let is_hurried = HUNG_AT
        .lock()
        .is_some_and(|at| at.elapsed() < SHORT_LIMIT_LASTS);
    let limit = if is_hurried {
        SHORT_LIMIT
    } else {
        Duration::MAX
    };
    let out = match tokio::time::timeout(limit, time_limit::within(TIME_LIMIT, program, &mut run))
        .await
    {
        Ok(Ok(out)) => Ok(out),
        Ok(Err(late)) => {
            *HUNG_AT.lock() = Some(Instant::now());
            Err(late.to_string())
        }
        Err(_) => Err(format!("{program} does not answer")),
    };

    let out = out.map_err(|why| {
        // The child has not been reaped yet, so its ID cannot have been reused by another process.
        let _ = group.map(|group| killpg(group, Signal::SIGKILL));
        io::Error::new(ErrorKind::TimedOut, why)
    })??;

    if out.status.success() {
        return Ok(String::from_utf8_lossy(&out.stdout).into_owned());
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&out.stderr).trim().to_owned(),
    ))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use weave_net_testkit::new_host;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn missing_tables_are_detected_in_each_family() {
        let nl = new_host().await;

        for family in ["ip", "ip6", "inet"] {
            assert!(
                nl.ns()
                    .run(|| is_missing(family, "t"))
                    .await
                    .unwrap()
                    .unwrap()
            );

            run_script(nl.ns(), format!("add table {family} t"))
                .await
                .unwrap();
            assert!(list(nl.ns(), family, "t", None).await.is_some());
        }
    }
}
