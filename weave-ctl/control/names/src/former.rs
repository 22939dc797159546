//! Names that projects have had until recently.
//!
//! A service has no name while it is being replaced. Its clients keep connecting meanwhile, and
//! must not reach another project's container that has the same name on a shared network
//! (control.md 2.9).

use std::collections::BTreeMap;
use std::time::Duration;

use weave_types::Now;

use crate::entry::NameScope;

/// Time for which a name stays reserved after its last container has ended.
const LIFETIME: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of projects.
const MAX_SCOPES: usize = 256;
/// Maximum number of former names per project. The limit is per project, so that one project cannot
/// evict the names of another.
const MAX_NAMES: usize = 256;

/// Time at which a project has lost each name. Names are in wire format and in lower case, with
/// their final zero.
type LossTimes = BTreeMap<Box<[u8]>, Now>;

/// Former names of all projects.
#[derive(Debug, Default)]
pub(crate) struct FormerNames(BTreeMap<NameScope, LossTimes>);

impl FormerNames {
    pub(crate) fn insert(&mut self, now: Now, scope: &NameScope, name: &[u8]) {
        if !self.0.contains_key(scope) && self.0.len() >= MAX_SCOPES {
            self.remove_oldest_scope();
        }

        let names = self.0.entry(scope.clone()).or_default();
        names.insert(name.into(), now);

        if names.len() > MAX_NAMES
            && let Some(oldest) = names.values().min().copied()
        {
            names.retain(|_, lost| *lost > oldest);
        }
    }

    pub(crate) fn contains(&self, now: Now, scope: &NameScope, name: &[u8]) -> bool {
        let lost = self.0.get(scope).and_then(|names| names.get(name));

        lost.is_some_and(|lost| now.saturating_sub(*lost) < LIFETIME)
    }

    fn remove_oldest_scope(&mut self) {
        let oldest = self.0.iter().min_by_key(|(_, names)| names.values().max());

        if let Some(scope) = oldest.map(|(scope, _)| scope.clone()) {
            self.0.remove(&scope);
        }
    }
}
