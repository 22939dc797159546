//! Metrics of network policy, including those of Weave Net's `weave-npc` (control.md 6.8).

use weave_api_types::policy::Policy;

use super::COUNTER;
use super::page::MetricsPage;

pub(super) fn policy(page: &mut MetricsPage, policy: &Policy) {
    let usage = &policy.usage;
    let name = "weavenpc_blocked_connections_total";
    page.family(
        name,
        "Connection attempts blocked by policy controller.",
        COUNTER,
    );
    for (protocol, port, count) in &usage.blocked {
        let port = port.to_string();
        page.sample(name, &[("dport", &port), ("protocol", protocol)], count);
    }

    let help = "Failures to read or enforce a policy.";
    page.counter("weavenpc_policy_enforcement_errors", help, policy.errors);
    let help = "Number of network policies.";
    page.gauge("weave_policy_documents", help, policy.documents);
    let help = "1 while the kernel does not have the current rules.";
    page.gauge(
        "weave_policy_failing",
        help,
        u8::from(policy.failure.is_some()),
    );

    let help = "Entries in the kernel's map of rules.";
    page.gauge("weave_policy_rule_entries", help, usage.rule_entries);
    let help = "Entries in the fullest table of flows of any container.";
    page.gauge("weave_policy_flows", help, usage.flows);
    let help = "Size of each table of flows of a container.";
    page.gauge("weave_policy_flows_capacity", help, usage.flow_capacity);

    let denied = usage.denied.iter().map(|rule| {
        let mode = if rule.audit { "audit" } else { "enforce" };
        let document = rule.document.as_str();
        let name = rule.rule.as_str();
        let labels = vec![("document", document), ("rule", name), ("mode", mode)];
        (labels, rule.packets)
    });
    let help = "Packets that a rule denied, or would deny without audit mode.";
    page.samples("weave_policy_denied_packets_total", help, COUNTER, denied);
}
