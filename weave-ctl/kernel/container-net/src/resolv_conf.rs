//! Adds WeaveDNS to the `resolv.conf` of a container, and removes it again (control.md 2.5).
//!
//! WeaveDNS becomes the first nameserver and its domain the first search domain, before the
//! existing ones. While the daemon is down, queries to WeaveDNS are refused or fail, and the
//! resolver moves on to the next nameserver. Added lines are marked and replaced lines become
//! comments, so that the change can be undone.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use weave_types::EMBEDDED_DNS;
use weave_types::text::Append as _;

use crate::container_file;

const BEGIN: &str = "# WeaveDNS - BEGIN (added by 'weave attach', removed by 'weave detach')";
const END: &str = "# WeaveDNS - END";
/// Prefix that turns a replaced line into a comment.
const REPLACED: &str = "#weave# ";

/// Result of [`add`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddOutcome {
    /// The file now lists WeaveDNS as a nameserver.
    Added,
    /// The file is unchanged: it contains Docker's embedded DNS server, which is needed for names
    /// on Docker's networks.
    Embedded,
}

/// Returns the text of the file.
///
/// # Errors
/// If the file is not a regular file, or cannot be read.
pub fn read(path: &Path) -> io::Result<String> {
    container_file::read(path)
}

/// Returns the upstream servers of Docker's embedded DNS server, which Docker 28 lists in a comment
/// such as `# ExtServers: [host(192.0.2.1)]`.
///
/// Returns `None` unless Docker queries all of them from the host. Queries that it sends from
/// inside the container may take a different path, such as a VPN in the container.
#[must_use]
pub fn forwarders(text: &str) -> Option<Vec<IpAddr>> {
    let list = text
        .lines()
        .find_map(|line| line.strip_prefix("# ExtServers: ["))?;

    list.strip_suffix(']')?
        .split(' ')
        .map(|word| word.strip_prefix("host(")?.strip_suffix(')')?.parse().ok())
        .collect()
}

/// Adds the DNS server and its domain to the file.
///
/// # Errors
/// If the file is not a regular file, or cannot be read or written.
pub fn add(path: &Path, server: Ipv4Addr, domain: &str) -> io::Result<AddOutcome> {
    let text = container_file::read(path)?;
    let before = without_weave_dns(&text);
    if nameservers(&before).any(|server| server == EMBEDDED_DNS) {
        return Ok(AddOutcome::Embedded);
    }

    change(path, &text, &with_weave_dns(&before, server, domain))?;
    Ok(AddOutcome::Added)
}

/// Restores the original contents of the file. Idempotent.
///
/// # Errors
/// If the file is not a regular file, or cannot be read or written.
pub fn remove(path: &Path) -> io::Result<()> {
    let text = container_file::read(path)?;
    change(path, &text, &without_weave_dns(&text))
}

fn change(path: &Path, from: &str, to: &str) -> io::Result<()> {
    if from == to {
        return Ok(());
    }
    container_file::write(path, to).map(drop)
}

/// Returns the rest of a line that begins with one of the keywords.
fn value<'a>(line: &'a str, keywords: &[&str]) -> Option<&'a str> {
    let (word, rest) = line.trim_start().split_once([' ', '\t'])?;
    keywords.contains(&word).then_some(rest)
}

fn nameservers(text: &str) -> impl Iterator<Item = IpAddr> {
    text.lines()
        .filter_map(|line| value(line, &["nameserver"])?.trim().parse().ok())
}

/// Returns the text with WeaveDNS added. Resolvers use only the last `search` or `domain` line, so
/// the existing lines are replaced by one that contains the domains of both.
fn with_weave_dns(text: &str, server: Ipv4Addr, domain: &str) -> String {
    let searches = ["search", "domain"];
    let existing = text
        .lines()
        .filter_map(|line| value(line, &searches))
        .next_back();

    let mut search = format!("search {}", domain.trim_end_matches('.'));
    for other in existing.unwrap_or_default().split_whitespace() {
        if !is_same_domain(other, domain) {
            write!(search, " {other}");
        }
    }

    let mut new = format!("{BEGIN}\n{search}\nnameserver {server}\n{END}\n");
    for line in text.lines() {
        let ours = value(line, &["nameserver"]).is_some_and(|t| t.trim() == server.to_string());
        let replaced = ours || value(line, &searches).is_some();
        let mark = if replaced { REPLACED } else { "" };
        writeln!(new, "{mark}{line}");
    }

    new
}

fn is_same_domain(a: &str, b: &str) -> bool {
    a.trim_end_matches('.')
        .eq_ignore_ascii_case(b.trim_end_matches('.'))
}

fn without_weave_dns(text: &str) -> String {
    let mut old = String::new();
    let mut ours = false;

    for line in text.split_inclusive('\n') {
        match line.trim_end() {
            BEGIN => ours = true,
            END => ours = false,
            _ if ours => {}
            _ => old.push_str(line.strip_prefix(REPLACED).unwrap_or(line)),
        }
    }

    old
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    const SERVER: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);

    #[test]
    fn weave_dns_is_first_and_removal_restores_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        let old = "# by Docker\ndomain old.example\nsearch corp.example WEAVE.local b.example\n\
                   nameserver 8.8.8.8\nnameserver 172.17.0.1\noptions ndots:2\n";
        std::fs::write(&path, old).unwrap();

        // Add twice with different domains, as happens when the daemon restarts with other options.
        for domain in ["other.", "weave.local."] {
            assert_eq!(add(&path, SERVER, domain).unwrap(), AddOutcome::Added);
        }

        let new = std::fs::read_to_string(&path).unwrap();
        let effective: Vec<&str> = new.lines().filter(|l| !l.starts_with('#')).collect();
        assert_eq!(
            effective,
            [
                "search weave.local corp.example b.example",
                "nameserver 172.17.0.1",
                "nameserver 8.8.8.8",
                "options ndots:2"
            ]
        );

        for _ in 0..2 {
            remove(&path).unwrap();
            assert_eq!(std::fs::read_to_string(&path).unwrap(), old);
        }
    }

    #[test]
    fn weave_dns_is_added_to_an_empty_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("resolv.conf");
        std::fs::write(&path, "").unwrap();

        add(&path, SERVER, "weave.local.").unwrap();
        let new = std::fs::read_to_string(&path).unwrap();
        assert!(
            new.contains("search weave.local\nnameserver 172.17.0.1\n"),
            "{new}"
        );

        remove(&path).unwrap();
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "");
    }

    #[test]
    fn unsuitable_files_are_not_changed() {
        let dir = tempfile::tempdir().unwrap();
        let [path, link] = ["resolv.conf", "link"].map(|name| dir.path().join(name));
        let embedded = "nameserver 127.0.0.11\noptions ndots:0\n";
        std::fs::write(&path, embedded).unwrap();

        assert_eq!(
            add(&path, SERVER, "weave.local.").unwrap(),
            AddOutcome::Embedded
        );

        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(add(&link, SERVER, "weave.local.").is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), embedded);

        std::fs::write(&path, "x".repeat(65_537)).unwrap();
        assert!(add(&path, SERVER, "weave.local.").is_err());
        assert!(add(dir.path(), SERVER, "weave.local.").is_err());
    }

    #[test]
    fn forwarders_count_only_if_all_are_asked_from_the_host() {
        let count = |list: &str| {
            forwarders(&format!("nameserver 127.0.0.11\n# ExtServers: [{list}]\n"))
                .map(|all| all.len())
        };

        assert_eq!(count("host(192.0.2.1) host(2001:db8::1)"), Some(2));
        assert_eq!(count("host(127.0.0.53) 192.0.2.1"), None);
        assert_eq!(count(""), None);
    }
}
