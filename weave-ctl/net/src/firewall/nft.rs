//! Runs the command line programs `nft`, `iptables` and `firewall-cmd`. Each script is one transaction.

use std::io::{self, ErrorKind, Write as _};
use std::process::{Command, Stdio};

use crate::{NetError, Netns};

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
    let args: Vec<String> = args.iter().map(|a| (*a).to_owned()).collect();
    let done = ns.run(move || spawn(program, &args, &input)).await?;
    done.map_err(|source| match source.kind() {
        ErrorKind::NotFound => NetError::NoProgram(program),
        _ => NetError::kernel(format!("change the packet filter with {program}"), source),
    })
}

/// Deletes a table, whether or not it exists.
///
/// # Errors
/// If the kernel refuses. Without the program `nft` no table can exist, which is no error.
pub(crate) async fn remove_table(ns: &Netns, family: &str, table: &str) -> Result<(), NetError> {
    match run_script(ns, delete_table(family, table)).await {
        Err(NetError::NoProgram(_)) => Ok(()),
        other => other,
    }
}

/// Returns a script that deletes a table, whether or not it exists. `family`: `ip`, `ip6` or `inet`.
pub(crate) fn delete_table(family: &str, table: &str) -> String {
    format!("add table {family} {table}\ndelete table {family} {table}\n")
}

/// Returns whether a name can be used in a script without quoting.
pub(crate) fn is_safe_name(name: &str) -> bool {
    !name.is_empty()
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
}

fn spawn(program: &str, args: &[String], input: &str) -> io::Result<String> {
    let mut child = Command::new(program)
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes())?;
    }
    let out = child.wait_with_output()?;
    if out.status.success() {
        return Ok(String::from_utf8_lossy(&out.stdout).into_owned());
    }
    Err(io::Error::other(
        String::from_utf8_lossy(&out.stderr).trim().to_owned(),
    ))
}
