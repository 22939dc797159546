//! Checks that network policy is enforced as it is written.

use weave_api_types::policy::Quarantine;

use super::{CheckInput, Finding, FindingCode, list};

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let Some(policy) = &view.report.policy else {
        return Vec::new();
    };

    let failing = policy.failure.iter().map(|why| {
        Finding::problem(FindingCode::PolicyFailing, format!("this host cannot enforce network policy: {why}"))
            .why("running containers keep their earlier rules, or none; new containers that a policy selects are refused")
            .run("fix the error above, or run these containers on other hosts; weave tries again every 10 s")
    });
    let incomplete = policy.problems.iter().map(|problem| {
        Finding::warning(
            FindingCode::PolicyIncomplete,
            format!("network policy: {problem}"),
        )
        .why("the rules in force may differ from those that you expect")
        .run("weave policy list")
    });

    let flows = policy.usage.flows;
    let capacity = policy.usage.flow_capacity as usize;
    let full = (flows * 10 > capacity * 9).then(|| {
        Finding::note(FindingCode::PolicyFlows, format!("a container has almost filled its table of flows for network policy: {flows} of {capacity} entries"))
            .why("late replies of or to this container may be dropped; other containers have tables of their own")
            .run(format!("weave options set --max-flows={}", capacity * 4))
    });

    let quarantines = policy
        .quarantines
        .iter()
        .map(|quarantine| quarantined(view, quarantine));
    failing
        .chain(incomplete)
        .chain(full)
        .chain(quarantines)
        .collect()
}

fn quarantined(view: &CheckInput<'_>, Quarantine { container, hosts }: &Quarantine) -> Finding {
    let names: Vec<_> = hosts.iter().map(|host| view.names.display(host)).collect();
    let what = format!(
        "{container} is in quarantine: its traffic with {} is denied",
        list(&names)
    );

    Finding::warning(FindingCode::Quarantined, what)
        .why("a host that has not confirmed the container may give it the rights of an earlier holder of its address")
        .run("run 'weave doctor' on these hosts; the quarantine ends by itself once they answer")
        .run("remove a host that will not return: 'weave revoke', or without host keys 'weave rmpeer'")
        .temporary()
}
