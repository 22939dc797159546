//! Registers the names of an interface in WeaveDNS.

use std::collections::BTreeSet;
use std::net::IpAddr;

use futures_util::FutureExt as _;
use futures_util::future::join_all;
use weave_node::RequestError;
use weave_node_handle::IfRemoved;

use crate::{EndpointsState, Record};

impl EndpointsState {
    /// Returns the entries for WeaveDNS, including those that follow from being on a named network.
    pub(crate) fn dns_entries(&self, record: &Record) -> BTreeSet<(IpAddr, String)> {
        let mut entries: BTreeSet<_> = record
            .dns_entries()
            .into_iter()
            .map(|(ip, name)| (ip, name.to_owned()))
            .collect();
        let Some(domain) = &self.settings.domain else {
            return entries;
        };

        let networks = self.control.node.networks();
        for ip in record.addresses_at(None) {
            if networks.at(ip).is_some() {
                let names = record.implicit_names().into_iter();
                entries.extend(names.map(|name| (ip, crate::qualify(name, domain))));
            }
        }

        entries
    }

    /// Changes the container's names in WeaveDNS from those that it had `before`. Returns warnings, as the container works without its names.
    pub(crate) async fn register(
        &self,
        before: Option<&Record>,
        record: &Record,
        is_explicit: bool,
    ) -> Vec<String> {
        let control = &self.control;
        let before = before.filter(|before| before.container.namespace.is_some());
        let old = before
            .map(|before| self.dns_entries(before))
            .unwrap_or_default();
        let new = self.dns_entries(record);

        let removals = old.difference(&new).map(|(ip, name)| {
            control
                .remove_names(&record.owner, Some(*ip), Some(name))
                .boxed()
        });

        let scope = record.scope();
        let if_removed = if before.is_some() && !is_explicit {
            IfRemoved::Skip
        } else {
            IfRemoved::Restore
        };
        let additions = new.iter().map(|(ip, name)| {
            control
                .node
                .add_name(&record.owner, Some(&scope), *ip, name, if_removed)
                .boxed()
        });

        // A name that moves to another address must not be missing in between.
        let changes: Vec<_> = additions.chain(removals).collect();
        join_all(changes)
            .await
            .into_iter()
            .filter_map(Result::err)
            // Such a name is in force, and the node saves it later.
            .filter(|error| !matches!(error, RequestError::NotSaved(_)))
            .map(|error| format!("cannot register {}: {error}", record.container.name))
            .collect()
    }
}
