//! Address allocation on this host.
//!
//! `HostAllocator` wraps the IPAM `Allocator`. It tracks the client requests that wait for the
//! allocator, converts the allocator's replies into answers, and detects the changes that other
//! parts of the node need to know about.

use std::collections::{BTreeMap, BTreeSet};

use weave_ipam::allocator::{Allocator, IpamChanges, PersistedIpam};
use weave_ipam::operations::{self as ipam, ClaimOptions, IpamError};
use weave_mesh::channel::ChannelContext;
use weave_types::address::{Cidr, Range};
use weave_types::name::PeerName;
use weave_types::owner::OwnerId;

use crate::request::Answer;
use crate::{ContainerLife, Reply, RequestError, RequestId, is_docker_id};

/// Request ID for claims without a client.
const NO_CLIENT: RequestId = 0;

/// When an answer of the allocator may be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AnswerTiming {
    /// At once; the client asks separately whether the change is saved.
    BeforeSave,
    /// Once the allocator's changes are saved.
    AfterSave,
}

/// The part of the allocator's state that determines which addresses each host may use. Most
/// allocations do not change it.
#[derive(PartialEq)]
struct AddressLayout {
    owners: Vec<(Range, PeerName)>,
    subnets_in_use: BTreeSet<Cidr>,
}

/// Returns whether the container with this ID is attached with the address of `wanted`, whatever
/// its prefix length.
fn is_attached_with(containers: &[(OwnerId, Vec<Cidr>)], id: &str, wanted: Cidr) -> bool {
    containers
        .iter()
        .filter(|(other, _)| other == id)
        .any(|(_, cidrs)| cidrs.iter().any(|cidr| cidr.addr == wanted.addr))
}

/// Allocator of this host.
pub(crate) struct HostAllocator {
    allocator: Allocator,
    /// Requests that wait for the allocator, each with the time at which it may be answered.
    waiting: BTreeMap<RequestId, AnswerTiming>,
    /// Parts of the range that this host owned at the last call of [`Self::take_own_ranges`].
    own_ranges: Vec<Cidr>,
    /// Layout at the last call of [`Self::take_layout_change`].
    layout: Option<AddressLayout>,
}

impl HostAllocator {
    pub(crate) fn new(allocator: Allocator) -> Self {
        Self {
            allocator,
            waiting: BTreeMap::new(),
            own_ranges: Vec::new(),
            layout: None,
        }
    }

    pub(crate) fn allocator(&self) -> &Allocator {
        &self.allocator
    }

    pub(crate) fn allocator_mut(&mut self) -> &mut Allocator {
        &mut self.allocator
    }

    /// Marks `request` as waiting, and returns the allocator so that the caller can submit it. The
    /// answer comes from [`Self::take_answers`].
    pub(crate) fn ask(&mut self, request: RequestId, timing: AnswerTiming) -> &mut Allocator {
        self.waiting.insert(request, timing);
        &mut self.allocator
    }

    /// Returns the addresses of an owner in all subnets, including those that it has lost to
    /// another host.
    pub(crate) fn of(&self, owner: &str) -> Vec<Cidr> {
        let mut all = self.allocator.addresses_of(owner).to_vec();
        for subnet in self.allocator.managed() {
            all.extend(self.allocator.lookup_lost(owner, Some(subnet)));
        }
        all
    }

    pub(crate) fn cancel(&mut self, request: RequestId) {
        if self.waiting.remove(&request).is_some() {
            self.allocator.cancel(request);
        }
    }

    /// Claims the addresses of containers that were already attached, unless they are recorded.
    pub(crate) fn claim_attached(
        &mut self,
        out: &mut dyn ChannelContext,
        containers: &[(OwnerId, Vec<Cidr>)],
    ) {
        let all = containers.iter();
        for (id, cidr) in all.flat_map(|(id, cidrs)| cidrs.iter().map(move |cidr| (id, *cidr))) {
            // An address that is recorded for another owner normally belongs to the same container
            // under another ID, given by Weave Net 2 or an API client. It is a real conflict only
            // if both are attached with this address.
            let owner = self.allocator.owner_of(cidr.addr);
            if let Some(owner) = owner
                .filter(|owner| owner.id != *id && !is_attached_with(containers, &owner.id, cidr))
            {
                tracing::debug!(%cidr, container = %id, owner = %owner.id, "the address is already recorded");
                continue;
            }

            let options = ClaimOptions {
                // Mark Docker containers as such, or their recovered addresses would never be
                // released (control.md 1.12).
                is_container: is_docker_id(id),
                no_error_on_unknown: true,
            };
            self.allocator.claim(out, NO_CLIENT, id, cidr, options);
        }

        self.allocator.on_attached_claimed(out);
    }

    pub(crate) fn on_container(&mut self, out: &mut dyn ChannelContext, life: &ContainerLife) {
        match life {
            ContainerLife::Started(id) => self.allocator.container_started(id),
            ContainerLife::Died(id) => self.allocator.container_died(out, id),
            ContainerLife::Destroyed(id) => self.allocator.container_destroyed(id),
            ContainerLife::Running { ids, first: true } => self.allocator.retain_containers(ids),
            ContainerLife::Running { ids, first: false } => {
                self.allocator.containers_died_except(out, ids)
            }
        }
    }

    /// Returns the new answers of the allocator, each with whether it may be sent before its
    /// changes are saved.
    pub(crate) fn take_answers(&mut self) -> Vec<(Answer, AnswerTiming)> {
        let mut answers = Vec::new();
        for (request, reply) in self.allocator.take_replies() {
            let timing = match (self.waiting.remove(&request), &reply) {
                (Some(timing), ipam::IpamReply::Allocated(_)) => timing,
                (Some(_), _) => AnswerTiming::AfterSave,
                // Both errors are expected. `InUse`: the Docker plugin has allocated the address
                // for this container. `NotSaved`: the claim is repeated when the disk works again.
                (None, ipam::IpamReply::Failed(IpamError::InUse(_) | IpamError::NotSaved)) => {
                    continue;
                }
                (None, ipam::IpamReply::Failed(error)) if request == NO_CLIENT => {
                    tracing::warn!(%error, "cannot claim the address of an attached container");
                    continue;
                }
                (None, _) => continue,
            };

            let result = match reply {
                ipam::IpamReply::Allocated(cidr) => Ok(cidr.into()),
                ipam::IpamReply::Done => Ok(Reply::Done(())),
                ipam::IpamReply::Removed(count) => Ok(Reply::Removed(Some(count))),
                ipam::IpamReply::Adopted(adopted) => Ok(adopted.into()),
                ipam::IpamReply::Cancelled => Err(RequestError::Cancelled),
                ipam::IpamReply::Failed(error) => Err(error.into()),
            };
            answers.push(((request, result), timing));
        }

        answers
    }

    /// Returns the changes to save.
    pub(crate) fn take_changes(&mut self) -> Option<IpamChanges> {
        self.allocator.take_changes()
    }

    /// Returns the parts of the range that this host owns, if they have changed since the last
    /// call.
    pub(crate) fn take_own_ranges(&mut self) -> Option<Vec<Cidr>> {
        let ranges: Vec<_> = self
            .allocator
            .our_ranges()
            .into_iter()
            .flat_map(Range::cidrs)
            .collect();
        let earlier = std::mem::replace(&mut self.own_ranges, ranges);
        (earlier != self.own_ranges).then(|| self.own_ranges.clone())
    }

    /// Returns whether the owners of the range, or the subnets in use on this host, have changed
    /// since the last call.
    pub(crate) fn take_layout_change(&mut self) -> bool {
        let in_use = self.allocator.addresses_in_use();
        let layout = AddressLayout {
            owners: self.allocator.owned_ranges(),
            subnets_in_use: in_use.map(Cidr::network).collect(),
        };
        let earlier = self.layout.replace(layout);
        earlier != self.layout
    }

    /// Returns to the state on the disk, as after a crash. This is safe because nobody has seen the
    /// newer state. Returns the requests that were waiting.
    pub(crate) fn roll_back(&mut self, on_disk: Option<PersistedIpam>) -> Vec<RequestId> {
        self.allocator.take_replies();
        self.allocator.undo(on_disk);
        self.layout = None;
        std::mem::take(&mut self.waiting).into_keys().collect()
    }
}
