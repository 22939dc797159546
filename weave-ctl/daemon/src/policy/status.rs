//! Network policy in the daemon's report.

use weave_api::backend::BackendError;
use weave_policy::records::Published;
use weave_report::policy::{Policy, PolicyUsage};

use crate::core::Daemon;
use crate::handle::Handle;

impl Handle {
    /// Returns `None` while network policy is not in use.
    pub(crate) async fn policy_report(&self) -> Result<Option<Policy>, BackendError> {
        let state = self.with_daemon(|daemon| Some((daemon.policy_report()?, daemon.policy.kernel.clone())));
        let Some((report, kernel)) = state.await? else {
            return Ok(None);
        };
        Ok(Some(Policy {
            usage: kernel.usage().await,
            ..report
        }))
    }
}

impl Daemon {
    fn policy_report(&self) -> Option<Policy> {
        let (policy, is_kubernetes) = (&self.policy, self.options.policy.kubernetes);
        let mut problems = policy.folder_problems.clone().unwrap_or_default();
        let is_from_folder =
            |published: Published<'_>| published.origin == self.local.name && published.file.is_some();
        if let Some(why) = &policy.missing_folder
            && self.channels.policy.records.documents().any(is_from_folder)
        {
            problems.push(format!(
                "{why}; its documents stay in force until it is back, or 'weave policy delete' withdraws them"
            ));
        }
        if policy.dropped_documents > 0 {
            problems.push(format!(
                "{} documents of unreachable hosts were dropped for lack of room; delete those that are forged",
                policy.dropped_documents
            ));
        }
        problems.extend(policy.cluster.problems());
        if is_kubernetes && !policy.cluster.has_synced() {
            problems.push(
                "the API server has not listed pods and policies yet; the stored ones apply".to_owned(),
            );
        }
        // An enforced policy may select containers whose labels are unknown.
        if policy.last_attempt.world.enforced_on(None).is_some() {
            let denied = policy
                .ports
                .iter()
                .filter(|(_, port)| port.endpoint.is_none())
                .filter_map(|(_, port)| {
                    let why = port.why_unknown?;
                    Some(format!(
                        "traffic of the container on interface {} is denied, because its labels are unknown: {why}",
                        port.name
                    ))
                });
            problems.extend(denied);
        }
        let report = Policy {
            documents: self.policies().count(),
            audited: self.policies().filter(|document| document.is_audit).count(),
            trouble: policy.last_attempt.outcome.first_error().cloned(),
            problems,
            errors: policy.errors + self.channels.policy.refused,
            usage: PolicyUsage::default(),
        };
        (is_kubernetes || report != Policy::default()).then_some(report)
    }
}
