//! Calls of the HTTP API. Each submodule implements the trait of the module with the same name in `weave_api::http`;
//! the traits for policy, services and exposed addresses are implemented in the modules of those features.
//!
//! This file delays the answers until the allocator has replied and all changes are on disk.

mod addresses;
mod names;
mod peers;
mod status;

use std::collections::BTreeMap;

use tokio::sync::oneshot;
use weave_api::backend::BackendError;
use weave_ipam::allocator::Allocator;
use weave_ipam::operations::{ClaimOptions, IpamError, Reply, RequestId};
use weave_net::expose::Exposed;
use weave_net::service::Service;
use weave_types::address::Cidr;

use super::core::Daemon;
use super::event::Answer;
use super::saver::OnSaved;
use crate::store::StoreError;

/// Request ID for claims without a client.
const NO_CLIENT: RequestId = 0;

/// Converts the allocator's reply to the answer for the client.
type OnReply = Box<dyn FnOnce(Reply) -> OnSaved + Send>;

/// Calls that wait for the allocator or the disk.
#[derive(Default)]
pub(crate) struct PendingCalls {
    /// Calls that wait for the allocator.
    ipam: BTreeMap<RequestId, OnReply>,
    /// Answers that wait for the disk.
    answers: Vec<OnSaved>,
}

/// Allocated address that is not on disk yet.
pub(super) struct UnsavedAddress {
    pub(super) cidr: Cidr,
    /// Receives the result of saving.
    pub(super) saved: oneshot::Receiver<Result<(), BackendError>>,
}

/// Returns whether the text is a full container ID of 64 hexadecimal digits.
pub(super) fn is_docker_id(id: &str) -> bool {
    id.len() == 64 && id.bytes().all(|b| b.is_ascii_hexdigit())
}

fn refused(error: IpamError) -> BackendError {
    match error {
        IpamError::NotSaved => BackendError::NotSaved(error.to_string()),
        error => BackendError::BadRequest(error.to_string()),
    }
}

fn not_saved_error(error: &StoreError) -> BackendError {
    BackendError::NotSaved(error.to_string())
}

/// Sends an answer; the client may have disconnected.
pub(super) fn send<T>(answer: Answer<T>, result: Result<T, BackendError>) {
    let _: Result<(), _> = oneshot::Sender::send(answer, result);
}

/// Delays an answer until the store has saved the current changes. If that fails, the client gets an error.
fn when_saved<T: Send + 'static>(answer: Answer<T>, result: Result<T, BackendError>) -> OnSaved {
    Box::new(move |saved| {
        let not_saved = || Err(refused(IpamError::NotSaved));
        send(answer, if saved { result } else { not_saved() });
    })
}

impl PendingCalls {
    /// Answers after the current changes are saved.
    fn answer<T: Send + 'static>(&mut self, answer: Answer<T>, result: Result<T, BackendError>) {
        self.answers.push(when_saved(answer, result));
    }

    /// Answers after the allocator has replied and its changes are saved; `read` extracts the value from the reply.
    fn reply<T: Send + 'static>(
        &mut self,
        request: RequestId,
        answer: Answer<T>,
        read: fn(Reply) -> Option<T>,
    ) {
        let on_reply: OnReply = Box::new(move |reply| {
            let result = match reply {
                Reply::Failed(error) => Err(refused(error)),
                reply => read(reply).ok_or(BackendError::Cancelled),
            };
            when_saved(answer, result)
        });
        self.ipam.insert(request, on_reply);
    }

    /// Answers with an address as soon as the allocator has replied. The caller must not report success before the
    /// address is saved.
    fn reply_early(&mut self, request: RequestId, answer: Answer<UnsavedAddress>) {
        let on_reply: OnReply = Box::new(move |reply| match reply {
            Reply::Allocated(cidr) => {
                let (on_saved, saved) = oneshot::channel();
                send(answer, Ok(UnsavedAddress { cidr, saved }));
                when_saved(on_saved, Ok(()))
            }
            Reply::Failed(error) => when_saved(answer, Err(refused(error))),
            _ => when_saved(answer, Err(BackendError::Cancelled)),
        });
        self.ipam.insert(request, on_reply);
    }
}

impl Daemon {
    /// Cancels a call whose client has disconnected.
    pub(super) fn cancel(&mut self, request: RequestId) {
        self.calls.pending.ipam.remove(&request);
        self.with_ipam(|ipam, _| ipam.cancel(request));
    }

    /// Saves the exposed addresses of the bridge.
    pub(super) fn save_exposed(&mut self, exposed: &[Exposed], answer: Answer<()>) {
        let saved = self.storage.store.save_exposed(exposed);
        send(answer, saved.map_err(|error| not_saved_error(&error)));
    }

    /// Saves the exported, imported and routed ports.
    pub(super) fn save_services(&mut self, services: &[Service], answer: Answer<()>) {
        let saved = self.storage.store.save_services(services);
        send(answer, saved.map_err(|error| not_saved_error(&error)));
    }

    /// Refuses all calls that wait for the allocator, after its state was rolled back.
    pub(super) fn refuse_pending(&mut self) {
        for (_, on_reply) in std::mem::take(&mut self.calls.pending.ipam) {
            on_reply(Reply::Failed(IpamError::NotSaved))(true);
        }
    }

    /// Claims the addresses of containers that were already attached. Does nothing for addresses that are already
    /// recorded.
    pub(super) fn claim_attached(&mut self, containers: Vec<(String, Vec<Cidr>)>) {
        let has_address = |id: &str, addr| {
            let mut all = containers.iter().filter(|(other, _)| other == id);
            all.any(|(_, cidrs)| cidrs.iter().any(|cidr| cidr.addr == addr))
        };
        for (id, cidrs) in &containers {
            for cidr in cidrs.iter().copied() {
                let ipam = self.channels.ipam.as_ref();
                let owner = ipam.and_then(|ipam| ipam.owner_of(cidr.addr));
                // An address that is recorded for another owner normally belongs to the same container under another
                // ID, given by Weave Net 2 or an API client. It is a real conflict only if both owners are attached
                // with this address.
                if let Some(owner) =
                    owner.filter(|owner| owner.id != *id && !has_address(&owner.id, cidr.addr))
                {
                    tracing::debug!("{cidr} of {id} is already recorded for owner {}", owner.id);
                    continue;
                }
                let options = ClaimOptions {
                    // Otherwise recovered addresses would never be released (control.md 1.12).
                    is_container: is_docker_id(id),
                    no_error_on_unknown: true,
                };
                self.with_ipam(|ipam, out| ipam.claim(out, NO_CLIENT, id, cidr, options));
            }
        }
    }

    /// Returns the answers that may be sent once the current changes are on disk.
    pub(super) fn answers(&mut self) -> Vec<OnSaved> {
        let replies = self.channels.ipam.as_mut().map(Allocator::take_replies);
        let waiting = &mut self.calls.pending;
        for (request, reply) in replies.into_iter().flatten() {
            match (waiting.ipam.remove(&request), reply) {
                (Some(on_reply), reply) => waiting.answers.push(on_reply(reply)),
                // Both errors are expected. `InUse`: the Docker plugin has allocated the address for this container.
                // `NotSaved`: the claim is repeated when the disk works again.
                (None, Reply::Failed(IpamError::InUse(_) | IpamError::NotSaved)) if request == NO_CLIENT => {}
                (None, Reply::Failed(error)) if request == NO_CLIENT => {
                    tracing::warn!("cannot claim the address of an attached container: {error}");
                }
                (None, _) => {}
            }
        }
        std::mem::take(&mut waiting.answers)
    }
}
