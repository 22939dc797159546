//! Checks that network policy is enforced as it is written.

use super::{Code, Finding, View};

pub(super) fn check(view: &View<'_>) -> Vec<Finding> {
    let Some(policy) = &view.report.policy else {
        return Vec::new();
    };
    let failing = policy.trouble.iter().map(|why| {
        Finding::problem(Code::PolicyFailing, format!("this host cannot enforce network policy: {why}"))
            .why("running containers keep their earlier rules, or none; new containers that a policy selects are refused")
            .run("fix the error above, or run these containers on other hosts; weave tries again every 10 s")
    });
    let incomplete = policy.problems.iter().map(|problem| {
        Finding::warning(Code::PolicyIncomplete, format!("network policy: {problem}"))
            .why("the rules in force may differ from those that you expect")
            .run("weave policy list")
    });
    let flows = policy.usage.flows;
    let capacity = policy.usage.flow_capacity as usize;
    let full = (flows * 10 > capacity * 9).then(|| {
        Finding::note(Code::PolicyFlows, format!("a container has almost filled its table of flows for network policy: {flows} of {capacity} entries"))
            .why("late replies of or to this container may be dropped; other containers have tables of their own")
            .run(format!("weave stop && WEAVE_POLICY_FLOWS={} weave launch --resume", capacity * 4))
    });
    failing.chain(incomplete).chain(full).collect()
}
