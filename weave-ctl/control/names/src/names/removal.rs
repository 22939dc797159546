//! Removal of this host's names.

use std::collections::BTreeSet;
use std::sync::Arc;

use weave_mesh::channel::ChannelContext;

use super::ipv6::is_internal;
use super::{Filter, Names, TOMBSTONE_LIFE, tombstone};
use crate::entry::{Id, State};

impl Names {
    /// Deletes the matching names of this host, also in their projects, and returns their number.
    pub fn remove(&mut self, out: &mut dyn ChannelContext, filter: &Filter) -> usize {
        let is_owned = |id: &Id| {
            filter
                .container
                .as_deref()
                .is_none_or(|c| c == id.container())
                && filter.addr.is_none_or(|addr| addr == id.ip())
        };
        let Some(name) = &filter.name else {
            return self.delete_where(out, is_owned);
        };
        let Some(name) = self.qualify(name) else {
            return 0;
        };
        let lower = name.to_ascii_lowercase();
        let named = self
            .answers(&lower)
            .chain(self.withheld.ids.iter().map(|id| &**id))
            .filter(|id| is_owned(id) && id.hostname() == name);
        let full = named
            .filter_map(|id| Some((id.scope(), self.in_project(&name, id.marked_container())?)));
        let full = Vec::from_iter(full);
        let is_full_name = |id: &Id| {
            full.iter()
                .any(|(scope, full)| id.hostname() == full && id.scope() == *scope)
        };
        self.delete_where(out, |id| {
            is_owned(id) && (id.hostname() == name || is_full_name(id))
        })
    }

    /// Deletes the names of a container that has stopped.
    pub fn remove_container(&mut self, out: &mut dyn ChannelContext, container: &str) {
        self.delete_where(out, |id| id.container() == container);
    }

    /// Deletes the names of all Docker containers that are not running. `is_docker` recognises the IDs of Docker
    /// containers.
    pub fn remove_stopped_containers(
        &mut self,
        out: &mut dyn ChannelContext,
        running: &[String],
        is_docker: impl Fn(&str) -> bool,
    ) {
        let running: BTreeSet<&str> = running.iter().map(String::as_str).collect();
        self.delete_where(out, |id| {
            is_docker(id.container()) && !running.contains(id.container())
        });
    }

    pub(super) fn delete_where(
        &mut self,
        out: &mut dyn ChannelContext,
        predicate: impl Fn(&Id) -> bool,
    ) -> usize {
        let withheld = Vec::from_iter(self.withheld.ids.extract_if(.., |id| predicate(id)));
        let count = withheld.len();
        self.local_changes.extend(withheld);
        count + self.delete_any_where(out, |id| !is_internal(id) && predicate(id))
    }

    pub(super) fn delete_any_where(
        &mut self,
        out: &mut dyn ChannelContext,
        predicate: impl Fn(&Id) -> bool,
    ) -> usize {
        let own = self.of_origin(self.local_peer);
        let deleted = own.filter(|(id, state)| state.is_live() && predicate(id));
        let deleted =
            Vec::from_iter(deleted.map(|(id, state)| (Arc::clone(id), state.next_version())));
        self.latest = out.now();
        for (id, version) in &deleted {
            let state = State {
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
