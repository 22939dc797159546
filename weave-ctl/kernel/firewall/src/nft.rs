//! Runs the command line programs `nft`, `iptables` and `firewall-cmd` in a network namespace,
//! with a time limit, and provides the parts that all nftables scripts share.
//!
//! `nft` runs each script as one transaction. It ignores indentation and blank lines, and a newline
//! ends a rule. So the templates in this crate put each placeholder for rules on a line of its own,
//! where it may expand to any number of rules, or to none.

use std::io::{self, ErrorKind};
use std::process::Stdio;
use std::time::Duration;

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;

use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use weave_netlink::{NetError, Netns, nfnetlink};
use weave_process::time_limit;

/// Time limit of one run of a program. Listing the rules of thousands of Kubernetes Services takes
/// several seconds.
const TIME_LIMIT: Duration = Duration::from_secs(30);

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

/// Returns a table in the format of `nft list`; `None` if it doesn't exist.
pub(crate) async fn list(
    ns: &Netns,
    family: &'static str,
    table: &'static str,
) -> Result<Option<String>, NetError> {
    if !has_table(ns, family, table).await? {
        return Ok(None);
    }

    let args = ["list", "table", family, table];
    run_program(ns, "nft", &args, String::new()).await.map(Some)
}

/// Returns true if the namespace certainly has no such table.
pub async fn lacks_table(ns: &Netns, family: &'static str, table: &'static str) -> bool {
    matches!(has_table(ns, family, table).await, Ok(false))
}

/// Returns whether the namespace has such a table. This asks the kernel directly, which is much
/// faster than starting `nft` for an optional table that most hosts don't have.
///
/// # Errors
/// If the namespace cannot be entered, or the kernel doesn't answer.
pub async fn has_table(
    ns: &Netns,
    family: &'static str,
    table: &'static str,
) -> Result<bool, NetError> {
    ns.try_run("look for a table of nftables", move || {
        has_table_here(family, table)
    })
    .await
}

/// Returns the kernel's number for a family of tables.
pub(crate) fn family_number(family: &str) -> io::Result<u8> {
    let number = match family {
        "ip" => libc::NFPROTO_IPV4,
        "ip6" => libc::NFPROTO_IPV6,
        "inet" => libc::NFPROTO_INET,
        "bridge" => libc::NFPROTO_BRIDGE,
        _ => return Err(ErrorKind::InvalidInput.into()),
    };
    Ok(number as u8)
}

/// Like [`has_table`], for the calling thread's namespace.
pub(crate) fn has_table_here(family: &str, table: &str) -> io::Result<bool> {
    let family = family_number(family)?;
    let found = Socket::new(NETLINK_NETFILTER)
        .and_then(|socket| nfnetlink::has_table(&socket, family, table));
    match found {
        // The kernel has no netlink interface to netfilter, or no nftables.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::EPROTONOSUPPORT | libc::EINVAL)
            ) =>
        {
            Ok(false)
        }
        found => found,
    }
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
        #[expect(
            clippy::let_underscore_must_use,
            reason = "a program that exits early explains why on its standard error"
        )]
        let _ = stdin?.write_all(input.as_bytes()).await;
        Some(())
    };
    let mut run = std::pin::pin!(async { tokio::join!(write, child.wait_with_output()).1 });

    let out = time_limit::within(TIME_LIMIT, program, &mut run)
        .await
        .map_err(|late| {
            // The child has not been reaped yet, so its ID cannot have been reused by another process.
            if let Some(Err(error)) = group.map(|group| killpg(group, Signal::SIGKILL)) {
                tracing::warn!(%error, program, "cannot kill a program that hangs");
            }
            io::Error::new(ErrorKind::TimedOut, late)
        })??;

    if out.status.success() {
        return Ok(String::from_utf8_lossy(&out.stdout).into_owned());
    }
    Err(io::Error::other(ProgramFailure {
        code: out.status.code(),
        message: String::from_utf8_lossy(&out.stderr).trim().to_owned(),
    }))
}

#[derive(Debug, thiserror::Error)]
#[error("{message}")]
struct ProgramFailure {
    code: Option<i32>,
    message: String,
}

/// Returns the exit code of the program that has failed in [`run_program`].
pub(crate) fn exit_code(error: &NetError) -> Option<i32> {
    let NetError::Kernel { source, .. } = error else {
        return None;
    };
    source.get_ref()?.downcast_ref::<ProgramFailure>()?.code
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
            assert!(!has_table(nl.ns(), family, "t").await.unwrap());

            run_script(nl.ns(), format!("add table {family} t"))
                .await
                .unwrap();
            assert!(list(nl.ns(), family, "t").await.unwrap().is_some());
        }
    }
}
