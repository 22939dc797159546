//! Keeps an ephemeral host, whose membership is a lease, from using addresses that may have passed
//! to other hosts (control.md 1.22).
//!
//! The BPF programs drop all its frames when the lease ends, even if no daemon runs. The daemon
//! also closes the containers' ports, and removes the host's own addresses from the bridge. A host
//! that was restored from a backup is treated the same way until its addresses are confirmed
//! (control.md 8.8), and so are the addresses that a Kubernetes node has lost (control.md 5.6).

use std::time::Duration;

use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_node::AddressUse;

use crate::overlays::Overlays;

/// Addresses that this host may use.
#[derive(Default)]
pub(crate) struct LeaseGuard {
    /// `None` until the node has reported them.
    allowed: Option<AddressUse>,
    /// Whether the lease was given up. Any later lease is then ignored.
    is_given_up: bool,
}

/// Returns the end of the lease that an earlier daemon has left in the kernel, as a time since
/// boot.
pub(crate) fn inherited(overlays: &mut Overlays) -> anyhow::Result<Option<Duration>> {
    match overlays.port_programs() {
        Ok(datapath) => Ok(datapath.maps().lease_end()?),
        Err(_without_bpf) => Ok(None),
    }
}

impl LeaseGuard {
    /// Stores the addresses that the node allows. Returns whether the change may require opening or
    /// closing a port.
    pub(crate) fn set(&mut self, allowed: AddressUse) -> bool {
        use AddressUse::{Leased, Unlimited};

        if self.is_given_up {
            return false;
        }

        match (self.allowed.replace(allowed), &self.allowed) {
            (Some(Leased { ranges: old, .. }), Some(Leased { ranges, .. })) => old != *ranges,
            (None | Some(Unlimited), Some(Unlimited)) => false,
            _ => true,
        }
    }

    /// Ends the lease for good.
    pub(crate) fn give_up(&mut self) {
        self.allowed = Some(AddressUse::Forbidden);
        self.is_given_up = true;
    }

    /// Returns whether a port has to be closed; `None` if that is not known yet.
    pub(crate) fn forbids(&self, port: &Link) -> Option<bool> {
        let allowed = self.allowed.as_ref()?;

        Some(match allowed {
            AddressUse::Unlimited => false,
            AddressUse::AllBut(_) | AddressUse::Leased { .. } => {
                port.identity().is_some_and(|identity| {
                    identity
                        .addrs
                        .iter()
                        .any(|address| !allowed.allows(*address))
                })
            }
            AddressUse::Forbidden => true,
        })
    }

    /// Returns the addresses that this host may use; `None` if that is not known yet.
    pub(crate) fn allowed(&self) -> Option<&AddressUse> {
        self.allowed.as_ref()
    }

    /// Tells the BPF programs, if there are any, when the lease ends.
    pub(crate) fn write(&self, overlays: &mut Overlays) -> anyhow::Result<()> {
        let end = match &self.allowed {
            None => return Ok(()),
            Some(AddressUse::Unlimited | AddressUse::AllBut(_)) => None,
            Some(AddressUse::Forbidden) => Some(Duration::ZERO),
            Some(AddressUse::Leased { until, .. }) => Some(*until),
        };

        if let Ok(datapath) = overlays.port_programs() {
            datapath.set_lease_end(end)?;
        }
        Ok(())
    }
}
