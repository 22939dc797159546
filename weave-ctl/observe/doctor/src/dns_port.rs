//! Conflicts between WeaveDNS and other programs about port 53.

use super::facts::DnsConflicts;
use super::{CheckInput, Finding, FindingCode, list};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let Some(dns) = &view.report.dns else {
        return Vec::new();
    };

    let DnsConflicts { blocked, misled } = &view.facts.dns_conflicts;
    let mut found = Vec::new();

    if !blocked.is_empty() {
        let sockets = list(
            &dns.sockets
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        );
        let what = format!(
            "{} cannot start: WeaveDNS has the published port, at {sockets}",
            list(blocked)
        );
        found.push(
            Finding::problem(FindingCode::DnsPort, what)
                .why("a port cannot be published on all addresses while a program has it on one of them")
                .run("publish it on one address of this host: docker run -p ADDRESS:53:53/udp ...")
                .run("or, if all containers use --net=weave: weave options set --dns-listen-address 127.0.0.1:5300"),
        );
    }

    if !dns.taken.is_empty() {
        let taken = list(
            &dns.taken
                .iter()
                .map(ToString::to_string)
                .collect::<Vec<_>>(),
        );
        let what = format!("another program has port 53 of {taken}");
        let finding = if misled.is_empty() {
            Finding::note(FindingCode::DnsPort, what)
        } else {
            Finding::warning(
                FindingCode::DnsPort,
                format!("{what}, so WeaveDNS does not answer {}", list(misled)),
            )
        };
        found.push(
            finding
                .why("containers of the proxy and of 'weave dns-args' ask WeaveDNS there; those with --net=weave do not need it")
                .run("bind that program, which \"ss -lunp 'sport = 53'\" names, to other addresses, and run 'weave restart'"),
        );
    }

    found
}
