//! Check for a container that still uses the former address of a service, because it has looked the
//! name up only once.

use weave_api_types::Dns;

use super::containers::RECENT;
use super::{CheckInput, Finding, FindingCode, seconds};
use crate::facts::FailedAttempt;

/// Time after a name has moved during which it is normal to use its old address, in seconds.
const GRACE: i64 = 5;
/// Maximum number of findings. Without a limit, a port scanner would cause one for every address.
const MAX_FINDINGS: usize = 10;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let Some(dns) = &view.report.dns else {
        return Vec::new();
    };

    let mut found: Vec<Finding> = view
        .facts
        .failed_attempts
        .iter()
        .filter(|attempt| attempt.seconds_ago < RECENT)
        .filter_map(|attempt| explain(attempt, dns))
        .collect();

    found.sort_by_key(|finding| finding.severity);
    found.truncate(MAX_FINDINGS);
    found
}

/// Explains a failed attempt as the use of an outdated address. Returns `None` if restarting the
/// client would not help.
fn explain(attempt: &FailedAttempt, dns: &Dns) -> Option<Finding> {
    let FailedAttempt {
        container, address, ..
    } = attempt;
    let ago = seconds(attempt.seconds_ago);

    let text = address.to_string();
    let entries: Vec<_> = dns
        .entries
        .iter()
        .filter(|entry| entry.address == text)
        .collect();
    let is_over = entries
        .iter()
        .all(|entry| entry.tombstone != 0 && entry.tombstone + GRACE < attempt.time);
    if !is_over {
        return None;
    }

    // WeaveDNS forgets a deleted name after half an hour, so an address without any entry may still
    // have belonged to a service.
    let finding = if entries.is_empty() {
        let what =
            format!("{container} has tried to reach {address} {ago} ago, which no container has");
        Finding::note(FindingCode::StaleAddress, what).run(format!(
            "if a service has had that address: docker restart {container}"
        ))
    } else {
        let moved = dns
            .entries
            .iter()
            .filter(|live| live.tombstone == 0)
            .find(|live| {
                entries.iter().any(|old| {
                    old.hostname == live.hostname
                        && old.namespace == live.namespace
                        && old.network == live.network
                })
            })?;

        let server = moved.container_name.as_ref().unwrap_or(&moved.hostname);
        let what = format!(
            "{container} has tried to reach {server} at its former address {address}, the last time {ago} ago"
        );
        Finding::warning(FindingCode::StaleAddress, what).run(format!("docker restart {container}"))
    };

    Some(
        finding
            .why("some programs, such as nginx, look a name up only when they start")
            .about([container]),
    )
}

#[cfg(test)]
mod tests {
    use weave_api_types::DnsEntry;

    use super::*;
    use crate::Severity;

    fn entry(address: &str, tombstone: i64) -> DnsEntry {
        DnsEntry {
            hostname: "app.weave.local.".to_owned(),
            address: address.to_owned(),
            tombstone,
            ..DnsEntry::default()
        }
    }

    #[test]
    fn only_a_client_that_misses_a_running_service_is_told_to_restart() {
        let attempt = FailedAttempt {
            container: "proxy".to_owned(),
            address: [10, 0, 0, 1].into(),
            seconds_ago: 1,
            time: 1000,
        };

        for (case, entries, expected) in [
            (
                "moved",
                vec![entry("10.0.0.1", 900), entry("10.0.0.2", 0)],
                Some(Severity::Warning),
            ),
            (
                "moving",
                vec![entry("10.0.0.1", 995), entry("10.0.0.2", 0)],
                None,
            ),
            ("stopped", vec![entry("10.0.0.1", 900)], None),
            ("cut off", vec![entry("10.0.0.1", 0)], None),
            (
                "moved long ago",
                vec![entry("10.0.0.2", 0)],
                Some(Severity::Note),
            ),
        ] {
            let dns = Dns {
                entries,
                ..Dns::default()
            };
            assert_eq!(
                explain(&attempt, &dns).map(|finding| finding.severity),
                expected,
                "{case}"
            );
        }
    }
}
