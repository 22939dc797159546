//! Chooses label selectors that distinguish similar workloads, such as two installations of the
//! same application, so that a suggested policy doesn't mix them up.

use std::collections::{BTreeMap, BTreeSet};

use weave_policy::workload::Labels;

use crate::messages::End;

/// The distinct workloads in each namespace: one container for each set of stable labels.
pub(super) struct Workloads<'a>(BTreeMap<&'a str, BTreeMap<Labels, &'a End>>);

impl End {
    pub(super) fn all_labels(&self) -> Labels {
        let mut all = self.selector.clone();
        all.extend(self.labels.clone());
        all
    }
}

impl<'a> Workloads<'a> {
    pub(super) fn new(ends: impl Iterator<Item = &'a End>) -> Self {
        let mut all = BTreeMap::<&str, BTreeMap<_, _>>::new();
        for end in ends.filter(|end| !end.selector.is_empty()) {
            all.entry(&end.namespace)
                .or_default()
                .insert(end.all_labels(), end);
        }
        Self(all)
    }

    fn selected_by(&self, end: &End) -> Vec<(&Labels, &End)> {
        self.0
            .get(end.namespace.as_str())
            .into_iter()
            .flatten()
            .filter(|(labels, _)| {
                end.selector
                    .iter()
                    .all(|(key, value)| labels.get(key) == Some(value))
            })
            .map(|(labels, selected)| (labels, *selected))
            .collect()
    }

    /// Returns `end` with its selector extended by the labels that distinguish it from other
    /// workloads.
    pub(super) fn narrowed(&self, end: &End) -> End {
        let mut narrowed = end.clone();
        if end.labels.is_empty() {
            return narrowed;
        }

        let selected = self.selected_by(end);
        for (key, value) in &end.labels {
            if selected
                .iter()
                .any(|(labels, _)| labels.get(key) != Some(value))
            {
                narrowed.selector.insert(key.clone(), value.clone());
                narrowed.service = format!("{}-{value}", narrowed.service);
            }
        }

        narrowed
    }

    /// Returns a warning for each of `ends` whose selector also selects other workloads, because
    /// they have all its labels.
    pub(super) fn overlaps<'e>(&self, ends: impl Iterator<Item = &'e End>) -> BTreeSet<String> {
        let distinct: BTreeMap<_, _> = ends
            .filter(|end| !end.selector.is_empty())
            .map(|end| ((&end.namespace, end.all_labels()), end))
            .collect();

        let mut warnings = BTreeSet::new();
        for ((_, own), end) in distinct {
            let names: Vec<_> = self
                .selected_by(end)
                .into_iter()
                .filter(|(labels, _)| **labels != own)
                .map(|(_, other)| other.to_string())
                .collect();
            if !names.is_empty() {
                warnings.insert(format!(
                    "the rules for {} also apply to {}: give it a label that they lack",
                    end.folded(),
                    crate::merge::some_of(names)
                ));
            }
        }

        warnings
    }
}
