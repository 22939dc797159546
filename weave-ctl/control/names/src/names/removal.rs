//! Removal of this host's names.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_mesh::channel::ChannelContext;
use weave_types::owner::OwnerId;

use super::ipv6::is_internal;
use super::{NameFilter, Names, TOMBSTONE_LIFE, tombstone};
use crate::entry::{DnsEntryId, DnsEntryState};

impl NameFilter {
    /// Returns whether an entry has the container and the address of the filter, whatever its name.
    fn matches_owner(&self, id: &DnsEntryId) -> bool {
        self.container
            .as_deref()
            .is_none_or(|c| c == id.container())
            && self.addr.is_none_or(|addr| addr == id.ip())
    }
}

impl Names {
    /// Deletes this host's names that match `filter`, along with their project-qualified forms.
    /// Returns the number of deleted entries.
    pub fn remove(&mut self, out: &mut dyn ChannelContext, filter: &NameFilter) -> usize {
        let Some(name) = &filter.name else {
            return self.delete_where(out, |id| filter.matches_owner(id));
        };
        let Some(name) = self.qualify(name) else {
            return 0;
        };

        let lower = name.to_ascii_lowercase();
        let full_names: Vec<_> = self
            .answers(&lower)
            .chain(self.withheld.ids.iter().map(|id| &**id))
            .filter(|id| filter.matches_owner(id) && id.hostname() == name)
            .filter_map(|id| Some((id.scope(), self.in_project(&name, id.marked_container())?)))
            .collect();

        self.delete_where(out, |id| {
            filter.matches_owner(id)
                && (id.hostname() == name
                    || full_names
                        .iter()
                        .any(|(scope, full)| id.hostname() == full && id.scope() == *scope))
        })
    }

    /// Deletes the names of a container that has stopped.
    pub fn remove_container(&mut self, out: &mut dyn ChannelContext, container: &str) {
        self.delete_where(out, |id| id.container() == container);
    }

    /// Deletes the names of all Docker containers that are not running. `is_docker` recognises the
    /// IDs of Docker containers.
    pub fn remove_stopped_containers(
        &mut self,
        out: &mut dyn ChannelContext,
        running: &[OwnerId],
        is_docker: impl Fn(&str) -> bool,
    ) {
        let running: BTreeSet<&str> = running.iter().map(OwnerId::as_str).collect();
        self.delete_where(out, |id| {
            is_docker(id.container()) && !running.contains(id.container())
        });
    }

    pub(super) fn delete_where(
        &mut self,
        out: &mut dyn ChannelContext,
        predicate: impl Fn(&DnsEntryId) -> bool,
    ) -> usize {
        let withheld: Vec<_> = self
            .withheld
            .ids
            .extract_if(.., |id| predicate(id))
            .collect();
        let count = withheld.len();
        self.local_changes.extend(withheld);
        count + self.delete_any_where(out, |id| !is_internal(id) && predicate(id))
    }

    pub(super) fn delete_any_where(
        &mut self,
        out: &mut dyn ChannelContext,
        predicate: impl Fn(&DnsEntryId) -> bool,
    ) -> usize {
        let deleted: Vec<_> = self
            .of_origin(self.local_peer)
            .filter(|(id, state)| state.is_live() && predicate(id))
            .map(|(id, state)| (Arc::clone(id), state.next_version()))
            .collect();

        self.latest = out.now();
        for (id, version) in &deleted {
            let state = DnsEntryState {
                version: *version,
                tombstone: tombstone(out),
            };
            self.set(id, state, out.now() + TOMBSTONE_LIFE);
        }

        let count = deleted.len();
        self.announce(out, deleted.into_iter().map(|(id, _)| id).collect());
        count
    }
}
