//! Metrics of network policy, including those of Weave Net's `weave-npc` (control.md 6.8).

use weave_report::policy::Policy;

use super::COUNTER;
use super::page::Page;

pub(super) fn policy(page: &mut Page, policy: &Policy) {
    let usage = &policy.usage;
    let name = "weavenpc_blocked_connections_total";
    page.family(name, "Connection attempts blocked by policy controller.", COUNTER);
    for (protocol, port, count) in &usage.blocked {
        page.sample(
            name,
            &[("dport", &port.to_string()), ("protocol", protocol)],
            count,
        );
    }
    page.single(
        "weavenpc_policy_enforcement_errors",
        "Failures to read or enforce a policy.",
        COUNTER,
        policy.errors,
    );
    page.gauge(
        "weave_policy_documents",
        "Number of network policies.",
        policy.documents,
    );
    page.gauge(
        "weave_policy_failing",
        "1 while the kernel does not have the current rules.",
        u8::from(policy.trouble.is_some()),
    );
    page.gauge(
        "weave_policy_rule_entries",
        "Entries in the kernel's map of rules.",
        usage.rule_entries,
    );
    page.gauge(
        "weave_policy_flows",
        "Entries in the fullest table of flows of any container.",
        usage.flows,
    );
    page.gauge(
        "weave_policy_flows_capacity",
        "Size of each table of flows of a container.",
        usage.flow_capacity,
    );
    let denied = usage.denied.iter().map(|rule| {
        let mode = if rule.audit { "audit" } else { "enforce" };
        (
            vec![
                ("document", rule.document.as_str()),
                ("rule", &rule.rule),
                ("mode", mode),
            ],
            rule.packets,
        )
    });
    page.samples(
        (
            "weave_policy_denied_packets_total",
            "Packets that a rule denied, or would deny without audit mode.",
            COUNTER,
        ),
        denied,
    );
}
