//! Retry schedule for DNS lookups of direct peers (those named by the user) that have no address
//! yet.

use std::time::Duration;

use weave_types::Now;

/// First and longest interval between two lookups. Both are short, because a DNS query costs
/// little.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LONGEST_PAUSE: Duration = Duration::from_secs(30);

/// Direct peer without an address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PendingLookup {
    /// Name as given by the user.
    pub(crate) text: String,
    /// Error of the latest lookup; `None` until the first lookup has ended.
    pub(crate) error: Option<String>,
    /// Time of the next lookup; `None` during a lookup.
    try_at: Option<Now>,
    pause: Duration,
}

/// Unresolved direct peers, in order of their addition.
#[derive(Debug, Default)]
pub(crate) struct PendingLookups(Vec<PendingLookup>);

impl PendingLookups {
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PendingLookup> {
        self.0.iter()
    }

    /// Schedules an immediate lookup, also for a name that is already listed.
    pub(crate) fn add(&mut self, now: Now, text: String) {
        match self.0.iter_mut().find(|lookup| lookup.text == text) {
            Some(known) => known.try_at = known.try_at.map(|_| now),
            None => self.0.push(PendingLookup {
                text,
                error: None,
                try_at: Some(now),
                pause: FIRST_PAUSE,
            }),
        }
    }

    /// Removes a name that was resolved or forgotten; returns whether the name was listed.
    pub(crate) fn remove(&mut self, text: &str) -> bool {
        let before = self.0.len();
        self.0.retain(|lookup| lookup.text != text);
        self.0.len() < before
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }

    /// Records a failed lookup and schedules the next one.
    pub(crate) fn failed(&mut self, now: Now, text: &str, error: String) {
        if let Some(lookup) = self.0.iter_mut().find(|lookup| lookup.text == text) {
            lookup.error = Some(error);
            lookup.try_at = Some(now + lookup.pause);
            lookup.pause = (lookup.pause * 3 / 2).min(LONGEST_PAUSE);
        }
    }

    /// Returns the names to look up now; each is answered by [`PendingLookups::failed`] or
    /// [`PendingLookups::remove`].
    pub(crate) fn due(&mut self, now: Now) -> Vec<String> {
        let mut due = Vec::new();
        for lookup in &mut self.0 {
            if lookup.try_at.is_some_and(|at| at <= now) {
                lookup.try_at = None;
                due.push(lookup.text.clone());
            }
        }

        due
    }

    /// Time of the next lookup.
    #[must_use]
    pub(crate) fn next(&self) -> Option<Now> {
        self.0.iter().filter_map(|lookup| lookup.try_at).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_looked_up_until_it_resolves() {
        let mut lookups = PendingLookups::default();
        let mut now = Duration::ZERO;
        lookups.add(now, "host".to_owned());

        for _ in 0..20 {
            assert_eq!(lookups.due(now), ["host"]);
            assert_eq!(
                (lookups.due(now).len(), lookups.next()),
                (0, None),
                "under way"
            );
            lookups.failed(now, "host", "unknown".to_owned());
            let next = lookups.next().unwrap_or_default();
            assert!(next > now && next <= now + LONGEST_PAUSE);
            now = next;
        }

        let errors: Vec<_> = lookups.iter().map(|l| l.error.as_deref()).collect();
        assert_eq!(errors, [Some("unknown")]);
        assert!(lookups.remove("host") && !lookups.remove("host"));
        assert_eq!(lookups.next(), None);
    }
}
