//! Withholds this host's names from the cluster while their addresses are unusable, for example
//! because another host owns them now.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use weave_mesh::channel::ChannelContext;

use super::ipv6::is_internal;
use super::{Ids, MAX_PER_ORIGIN, NameError, Names};
use crate::entry::DnsEntryId;

/// Names of this host that are registered, but not published because their addresses are unusable.
#[derive(Debug, Default)]
pub(super) struct WithheldNames {
    pub(super) addresses: BTreeSet<IpAddr>,
    pub(super) ids: Ids,
}

/// Returns whether an entry is a name for one of these addresses.
fn is_affected(id: &DnsEntryId, addresses: &BTreeSet<IpAddr>) -> bool {
    !is_internal(id) && addresses.contains(&id.ip())
}

impl Names {
    pub(super) fn insert_withheld(&mut self, id: Arc<DnsEntryId>) -> Result<(), NameError> {
        if self.withheld.ids.len() >= MAX_PER_ORIGIN {
            return Err(NameError::TooMany(MAX_PER_ORIGIN));
        }
        self.local_changes.insert(Arc::clone(&id));
        self.withheld.ids.insert(id);
        Ok(())
    }

    /// Unpublishes this host's names for `addresses`, and republishes previously withheld names for
    /// all other addresses. Withheld names stay registered, so they are still saved and can still
    /// be removed.
    pub fn withhold(&mut self, out: &mut dyn ChannelContext, addresses: BTreeSet<IpAddr>) {
        if addresses == self.withheld.addresses {
            return;
        }

        let affected: Ids = self
            .own()
            .filter(|id| is_affected(id, &addresses))
            .cloned()
            .collect();
        self.delete_any_where(out, |id| is_affected(id, &addresses));
        self.withheld.ids.extend(affected);

        let released: Vec<_> = self
            .withheld
            .ids
            .extract_if(.., |id| !is_affected(id, &addresses))
            .collect();
        self.withheld.addresses = addresses;
        for id in released {
            if let Err(error) = self.insert(out, id.marked_container(), id.ip(), id.hostname()) {
                tracing::warn!(%error, hostname = id.hostname(), "cannot publish a name again");
            }
        }
    }
}
