//! Lets programs on the host resolve the names of containers, by adding a routing domain to
//! systemd-resolved (systemd-resolved.service(8)).
//!
//! The settings are attached to one interface, so WeaveDNS receives no unrelated queries, and the
//! settings disappear together with the interface.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;

/// Socket that exists while systemd-resolved runs.
const SOCKET: &str = "/run/systemd/resolve/io.systemd.Resolve";
const STUB_ADDRESS: &str = "127.0.0.53";
const TIMEOUT: Duration = Duration::from_secs(10);

/// Returns whether this host's programs resolve names through systemd-resolved.
#[must_use]
pub fn is_in_use() -> bool {
    let is_configured = has_setting("/etc/resolv.conf", "nameserver", STUB_ADDRESS)
        || has_setting("/etc/nsswitch.conf", "hosts:", "resolve");

    is_configured && Path::new(SOCKET).exists()
}

/// Returns whether a file has a line that begins with `key`, and contains the word `value`.
fn has_setting(file: &str, key: &str, value: &str) -> bool {
    #[expect(
        clippy::disallowed_methods,
        reason = "the resolver cannot read the file either"
    )]
    let text = fs::read_to_string(file).unwrap_or_default();

    text.lines().any(|line| {
        let mut words = line.split_whitespace();
        words.next() == Some(key) && words.any(|word| word == value)
    })
}

/// Tells systemd-resolved to send queries for `domain`, and no others, to `server` on `interface`.
///
/// # Errors
/// If `resolvectl` is missing, or systemd-resolved refuses.
pub async fn route_domain(interface: &str, domain: &str, server: Ipv4Addr) -> io::Result<()> {
    // Set the server last, so that it never gets queries for other domains. It supports neither
    // DNSSEC nor TLS, so turn both off, whatever the host's default is.
    for (setting, value) in [
        ("default-route", "no".to_owned()),
        ("dnssec", "no".to_owned()),
        ("dnsovertls", "no".to_owned()),
        ("domain", format!("~{}", domain.trim_end_matches('.'))),
        ("dns", server.to_string()),
    ] {
        resolvectl(&[setting, interface, &value]).await?;
    }

    Ok(())
}

/// Undoes [`route_domain`].
///
/// # Errors
/// If `resolvectl` is missing, or systemd-resolved refuses.
pub async fn revert(interface: &str) -> io::Result<()> {
    resolvectl(&["revert", interface]).await
}

async fn resolvectl(arguments: &[&str]) -> io::Result<()> {
    let mut command = Command::new("resolvectl");
    command
        .args(arguments)
        .stdin(Stdio::null())
        .kill_on_drop(true);

    let output = tokio::time::timeout(TIMEOUT, command.output()).await??;
    if !output.status.success() {
        return Err(io::Error::other(
            String::from_utf8_lossy(&output.stderr).trim(),
        ));
    }

    Ok(())
}
