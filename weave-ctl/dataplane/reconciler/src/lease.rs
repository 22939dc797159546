//! Keeps an ephemeral host from using addresses that may belong to others (control.md 1.22). The BPF programs stop all its
//! frames at the end of the lease, with or without a daemon. The daemon also closes the ports of the containers.

use std::net::IpAddr;
use std::time::Duration;

use weave_linux::link::Link;
use weave_node::AddressUse;
use weave_types::address::Cidr;

use crate::overlays::Overlays;

/// Addresses that this host may use.
#[derive(Default)]
pub(crate) struct Lease {
    /// `None` until the node has told them.
    allowed: Option<AddressUse>,
    /// Whether the lease was given up, so that no later one counts.
    is_given_up: bool,
}

/// Returns the end of the lease that an earlier daemon has left in the kernel, as a time since boot.
pub(crate) fn inherited(overlays: &mut Overlays) -> Option<Duration> {
    overlays.port_programs().ok()?.maps().lease_end().ok()?
}

impl Lease {
    /// Takes what the node allows. Returns whether that may open or close a port.
    pub(crate) fn set(&mut self, allowed: AddressUse) -> bool {
        use AddressUse::{Leased, Unlimited};
        if self.is_given_up {
            return false;
        }
        match (self.allowed.replace(allowed), &self.allowed) {
            (Some(Leased { ranges: old, .. }), Some(Leased { ranges, .. })) => old != *ranges,
            (_, Some(Unlimited)) => false,
            _ => true,
        }
    }

    /// Ends the lease for good.
    pub(crate) fn give_up(&mut self) {
        self.allowed = Some(AddressUse::Forbidden);
        self.is_given_up = true;
    }

    /// Returns whether a port has to be closed; `None` if that is not known yet. `range` is the allocation range.
    pub(crate) fn forbids(&self, range: Option<Cidr>, port: &Link) -> Option<bool> {
        let ranges = match self.allowed.as_ref()? {
            AddressUse::Unlimited => return Some(false),
            AddressUse::Forbidden => return Some(true),
            AddressUse::Leased { ranges, .. } => ranges,
        };
        let is_foreign = |address: &IpAddr| {
            let (IpAddr::V4(address), Some(range)) = (address, range) else {
                return false;
            };
            let address = u32::from(*address);
            range.range().contains(address) && !ranges.iter().any(|own| own.contains(address))
        };
        Some(
            port.identity()
                .is_some_and(|identity| identity.addrs.iter().any(is_foreign)),
        )
    }

    /// Tells the BPF programs, if there are any, when the lease ends.
    pub(crate) fn write(&self, overlays: &mut Overlays) -> anyhow::Result<()> {
        let end = match &self.allowed {
            None => return Ok(()),
            Some(AddressUse::Unlimited) => None,
            Some(AddressUse::Forbidden) => Some(Duration::ZERO),
            Some(AddressUse::Leased { until, .. }) => Some(*until),
        };
        if let Ok(datapath) = overlays.port_programs() {
            datapath.set_lease_end(end)?;
        }
        Ok(())
    }
}
