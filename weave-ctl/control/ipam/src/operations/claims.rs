//! Claims: requests for an address that the client has chosen.

use std::net::Ipv4Addr;

use tracing::warn;
use weave_mesh::channel::ChannelContext;
use weave_types::Now;
use weave_types::address::{Cidr, Range};
use weave_types::name::PeerName;

use super::{ANONYMOUS, AddressClaim, ClaimOptions, IpamError, IpamReply, RequestId};
use crate::allocator::Allocator;
use crate::message::IpamUnicast;
use crate::space::single;

/// Number of retries before a claim fails if its address belongs to an unreachable peer.
const MAX_CLAIM_TRIES: u32 = 5;

impl Allocator {
    /// Assigns the address `cidr` to `id`. The request stays pending until the owner of the address
    /// is known.
    pub fn claim(
        &mut self,
        out: &mut dyn ChannelContext,
        request: RequestId,
        id: &str,
        cidr: Cidr,
        options: ClaimOptions,
    ) {
        if self.admit(request) {
            let claim = AddressClaim {
                request,
                id: id.into(),
                cidr,
                options,
                tries: 0,
                answered: false,
            };
            self.attempt_claim(out, claim);
        }
        self.finish();
    }

    pub(super) fn attempt_claim(&mut self, out: &mut dyn ChannelContext, mut claim: AddressClaim) {
        match self.try_claim(out, &mut claim) {
            Some(result) => self.answer_claim(&mut claim, result),
            None => self.pending.claims.push(claim),
        }
    }

    fn answer_claim(&mut self, claim: &mut AddressClaim, result: Result<(), IpamError>) {
        if !claim.answered {
            claim.answered = true;
            let reply = result.map_or_else(IpamReply::Failed, |()| IpamReply::Done);
            self.outbox.reply(claim.request, reply);
        } else if let Err(error) = result {
            warn!(%error, owner = %claim.id, "cannot claim an address");
        }
    }

    fn try_claim(
        &mut self,
        out: &mut dyn ChannelContext,
        claim: &mut AddressClaim,
    ) -> Option<Result<(), IpamError>> {
        claim.tries = claim.tries.saturating_add(1);
        let owner = self.owned.owner(claim.cidr.addr);
        if self.lifecycle.read_only
            && owner
                .is_none_or(|owner| claim.id != owner && self.containers.dead.contains_key(owner))
        {
            return Some(Err(IpamError::NotSaved));
        }

        if !self.manages(claim.cidr.addr) {
            return Some(self.claim_outside_range(claim));
        }
        if !self.is_synchronised(out) {
            return None;
        }

        self.start_bootstrap(out);
        self.containers.dead.remove(&claim.id);

        let addr = claim.cidr.addr;
        let is_covered = self.ring.range.contains(addr);
        let (true, Some(owner)) = (is_covered, self.ring.owner(addr)) else {
            if claim.options.no_error_on_unknown {
                self.answer_claim(claim, Ok(()));
            }
            return None;
        };

        if owner == self.config.name {
            if self.is_paused() && self.owned.owner(addr).is_none() {
                return None;
            }
            return Some(self.claim_local(claim));
        }

        let wanted = Cidr {
            addr,
            prefix_len: 32,
        };
        if let Some(error) = self.limit_error(wanted)
            && !claim.options.no_error_on_unknown
        {
            return Some(Err(error));
        }

        let reason = self
            .send(out, owner, &IpamUnicast::SpaceRequest(single(addr)))
            .err()?;
        if claim.options.no_error_on_unknown {
            self.answer_claim(claim, Ok(()));
            return None;
        }

        (claim.tries > MAX_CLAIM_TRIES)
            .then(|| Err(self.other_peer_error(claim.cidr, owner, Some(&reason.to_string()))))
    }

    fn claim_outside_range(&mut self, claim: &AddressClaim) -> Result<(), IpamError> {
        let id = claim.id.as_str();
        let cidr = claim.cidr;
        let Some(owner) = self.owned.owner(cidr.addr).map(str::to_owned) else {
            self.record(id, claim.options.kind(), cidr);
            return Ok(());
        };

        if owner == id || id == ANONYMOUS {
            return Ok(());
        }
        if !self.containers.dead.contains_key(owner.as_str()) {
            return Err(IpamError::InUseBy(cidr, owner));
        }

        self.owned.remove(&owner, cidr.addr);
        self.record(id, claim.options.kind(), cidr);
        Ok(())
    }

    fn claim_local(&mut self, claim: &AddressClaim) -> Result<(), IpamError> {
        let id = claim.id.as_str();
        let cidr = claim.cidr;
        let Some(owner) = self.owned.owner(cidr.addr) else {
            self.space.claim(cidr.addr)?;
            self.record(id, claim.options.kind(), cidr);
            return Ok(());
        };

        if owner == id || id == ANONYMOUS {
            return Ok(());
        }
        if owner == Ipv4Addr::from(cidr.addr).to_string() {
            return Err(IpamError::InUse(cidr));
        }
        Err(IpamError::OwnedBy(cidr, owner.to_owned()))
    }

    fn other_peer_error(&self, cidr: Cidr, owner: PeerName, reason: Option<&str>) -> IpamError {
        let mut details = String::new();
        if let Some(nickname) = self.peers.nicknames.get(&owner) {
            details += &format!(" ({nickname})");
        }
        if let Some(reason) = reason {
            details += &format!(" - {reason}");
        }

        IpamError::OtherPeer(cidr, owner, details)
    }

    /// Handles the refusal of the peer `from` to give up `range`. A pending claim fails only if
    /// `range` is exactly the claimed address and `from` owns it. All other claims stay pending.
    pub(crate) fn on_space_denied(&mut self, now: Now, from: PeerName, range: Range) {
        if range.size() == 1 && self.ring.owner(range.start) == Some(from) {
            self.on_recovery_refused(now, from, range.start);
        }

        for mut claim in std::mem::take(&mut self.pending.claims) {
            let addr = claim.cidr.addr;
            let requested = range.start == addr && range.size() == 1;
            if requested && self.ring.owner(addr) == Some(from) && from != self.config.name {
                let error = self.other_peer_error(claim.cidr, from, None);
                self.answer_claim(&mut claim, Err(error));
            } else {
                self.pending.claims.push(claim);
            }
        }
    }
}
