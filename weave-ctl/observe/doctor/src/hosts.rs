//! Checks of a cluster with host keys.

use super::{Code, Finding, View};

pub(super) fn check(view: &View<'_>) -> Vec<Finding> {
    let Some(cluster) = &view.report.cluster else {
        return Vec::new();
    };
    let shut_out = cluster.shut_out.iter().map(|why| {
        Finding::problem(Code::NotAMember, why.clone()).why("no other host exchanges traffic with this one")
    });
    let warning = |what| Finding::warning(Code::HostKeys, what).run("weave hosts");
    shut_out.chain(cluster.warnings.iter().map(warning)).collect()
}
