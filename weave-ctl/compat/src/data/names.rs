//! Imports the WeaveDNS names of Weave Net 2. Weave Net keeps them only in memory, so they are read
//! from the saved output of `weave report` (docs/guides/migrating.md).

use std::fs::File;
use std::io::{self, ErrorKind, Read as _};
use std::path::Path;

use serde::Deserialize;
use weave_api_types::DnsEntry;
use weave_types::address::Address;
use weave_types::name::PeerName;

use super::MAX_FILE;

/// Name of the file in the data directory that contains the output of `weave report`.
pub const FILE_NAME: &str = "weave-report.json";

/// DNS name with its address and container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisteredName {
    /// Container ID, or the placeholder that the user gave.
    pub container: String,
    pub addr: Address,
    /// Fully qualified, with the final dot.
    pub hostname: String,
}

#[derive(Deserialize)]
struct LegacyReport {
    #[serde(rename = "DNS")]
    dns: Option<LegacyDnsReport>,
}

#[derive(Deserialize)]
struct LegacyDnsReport {
    #[serde(rename = "Entries")]
    entries: Option<Vec<DnsEntry>>,
}

/// Returns the live names of peer `ours` in the report, or `None` without a report.
///
/// # Errors
/// Fails if the file cannot be read or is not a report.
pub fn find(data_dir: &Path, ours: PeerName) -> io::Result<Option<Vec<RegisteredName>>> {
    let file = match File::open(data_dir.join(FILE_NAME)) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        file => file?,
    };

    let mut text = Vec::new();
    file.take(MAX_FILE).read_to_end(&mut text)?;
    let report: LegacyReport = serde_json::from_slice(&text)?;

    let entries = report.dns.and_then(|dns| dns.entries).unwrap_or_default();
    let names = entries
        .into_iter()
        .filter(|entry| entry.tombstone == 0 && entry.origin.parse() == Ok(ours))
        .filter_map(|entry| {
            let addr: std::net::Ipv4Addr = entry.address.parse().ok()?;
            Some(RegisteredName {
                container: entry.container_id,
                addr: addr.into(),
                hostname: entry.hostname,
            })
        });

    Ok(Some(names.collect()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn write(data_dir: &Path, text: &str) {
        std::fs::write(data_dir.join(FILE_NAME), text).unwrap();
    }

    #[test]
    fn only_live_names_of_the_peer_are_imported() {
        let dir = tempfile::tempdir().unwrap();
        let ours = "7a:00:00:00:00:01".parse().unwrap();
        assert_eq!(find(dir.path(), ours).unwrap(), None);

        // Report of a Weave Net 2.8.1 peer that has removed one of its names.
        write(
            dir.path(),
            include_str!(
                "../../../../tests/testkit/fixtures/golden/06-connect-unreachable.h1.report.json"
            ),
        );
        let names = find(dir.path(), ours).unwrap().unwrap();
        let names: Vec<_> = names
            .iter()
            .map(|name| (name.container.as_str(), name.addr, name.hostname.as_str()))
            .collect();
        assert_eq!(names, [("c1", 0x0a20_0001, "one.weave.local.")]);

        write(dir.path(), r#"{"DNS": null}"#);
        assert_eq!(find(dir.path(), ours).unwrap(), Some(Vec::new()));

        for text in ["", "weave is not running", "[]"] {
            write(dir.path(), text);
            assert!(find(dir.path(), ours).is_err(), "{text}");
        }
    }
}
