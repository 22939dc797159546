//! API calls, executed by the event loop.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};

use tokio::sync::oneshot;
use weave_api::backend::{BackendError, OwnedList};
use weave_dns::entry::{Id, State};
use weave_dns::names::Filter;
use weave_docker::attachment::Attachment;
use weave_ipam::adopt::Adopted;
use weave_ipam::allocator::Allocator;
use weave_ipam::operations::{ClaimOptions, IpamError, Reply, RequestId};
use weave_mesh::core::Input;
use weave_mesh::summary::PeerSummary;
use weave_net::expose::Exposed;
use weave_net::service::Service;
use weave_types::address::{Address, Cidr};

use super::core::Daemon;
use super::event::Answer;
use super::peer_names::ParsedPeers;
use super::pending_writes::check_disk;
use super::saver::OnSaved;
use crate::store::StoreError;

/// Request ID for claims without a client.
const NO_CLIENT: RequestId = 0;

/// Converts the allocator's reply to the answer for the client.
type OnReply = Box<dyn FnOnce(Reply) -> OnSaved + Send>;

/// Calls that wait for the allocator or the disk.
#[derive(Default)]
pub struct PendingCalls {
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

fn disabled() -> BackendError {
    BackendError::BadRequest("IP address allocation is disabled".to_owned())
}

fn bad(error: IpamError) -> BackendError {
    match error {
        IpamError::NotSaved => BackendError::NotSaved(error.to_string()),
        error => BackendError::BadRequest(error.to_string()),
    }
}

fn unsaved(error: &StoreError) -> BackendError {
    BackendError::NotSaved(error.to_string())
}

/// Converts a reply without a value.
fn done(reply: Reply) -> Option<()> {
    matches!(reply, Reply::Done).then_some(())
}

/// Sends an answer; the client may have disconnected.
pub(super) fn send<T>(answer: Answer<T>, result: Result<T, BackendError>) {
    let _: Result<(), _> = oneshot::Sender::send(answer, result);
}

/// Delays an answer until the store has saved the current changes. If that fails, the client gets an error.
fn when_saved<T: Send + 'static>(answer: Answer<T>, result: Result<T, BackendError>) -> OnSaved {
    Box::new(move |saved| {
        let refused = || Err(bad(IpamError::NotSaved));
        send(answer, if saved { result } else { refused() });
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
                Reply::Failed(error) => Err(bad(error)),
                reply => read(reply).ok_or(BackendError::Cancelled),
            };
            when_saved(answer, result)
        });
        self.ipam.insert(request, on_reply);
    }

    /// Answers with an address as soon as the allocator has replied. The caller must not use the address for good before
    /// it is saved.
    fn reply_early(&mut self, request: RequestId, answer: Answer<UnsavedAddress>) {
        let on_reply: OnReply = Box::new(move |reply| match reply {
            Reply::Allocated(cidr) => {
                let (on_saved, saved) = oneshot::channel();
                send(answer, Ok(UnsavedAddress { cidr, saved }));
                when_saved(on_saved, Ok(()))
            }
            Reply::Failed(error) => when_saved(answer, Err(bad(error))),
            _ => when_saved(answer, Err(BackendError::Cancelled)),
        });
        self.ipam.insert(request, on_reply);
    }
}

/// API calls. Calls with a [`RequestId`] may wait for other peers until cancelled.
impl Daemon {
    /// Allocates an address, in the default subnet unless another is given.
    pub(super) fn allocate(
        &mut self,
        request: RequestId,
        id: &str,
        subnet: Option<Cidr>,
        is_container: bool,
        answer: Answer<Cidr>,
    ) {
        self.calls.pending.reply(request, answer, |reply| match reply {
            Reply::Allocated(cidr) => Some(cidr),
            _ => None,
        });
        self.request_address(request, id, subnet, is_container);
    }

    /// Allocates an address, and answers while it is being saved.
    pub(super) fn allocate_early(
        &mut self,
        request: RequestId,
        id: &str,
        subnet: Cidr,
        answer: Answer<UnsavedAddress>,
    ) {
        self.calls.pending.reply_early(request, answer);
        self.request_address(request, id, Some(subnet), false);
    }

    fn request_address(&mut self, request: RequestId, id: &str, subnet: Option<Cidr>, is_container: bool) {
        self.containers.vanished.cancel_release(id);
        self.containers.attaching.on_request(id);
        self.with_ipam(|ipam, out| {
            let subnet = subnet.unwrap_or(ipam.default_subnet());
            ipam.allocate(out, request, id, subnet, is_container);
        });
    }

    /// Claims a specific address.
    pub(super) fn claim_address(
        &mut self,
        request: RequestId,
        id: &str,
        cidr: Cidr,
        options: ClaimOptions,
        answer: Answer<()>,
    ) {
        self.calls.pending.reply(request, answer, done);
        self.containers.vanished.cancel_release(id);
        self.containers.attaching.on_request(id);
        self.with_ipam(|ipam, out| ipam.claim(out, request, id, cidr, options));
    }

    /// Answers once the address ring exists.
    pub(super) fn prime(&mut self, request: RequestId, answer: Answer<()>) {
        self.calls.pending.reply(request, answer, done);
        self.with_ipam(|ipam, out| ipam.prime(out, request));
    }

    /// Resolves a conflict by adopting the address ring of another peer. `peer` is the name or nickname, needed if
    /// there are several conflicts.
    pub(super) fn adopt(&mut self, request: RequestId, peer: Option<&str>, answer: Answer<Adopted>) {
        self.calls.pending.reply(request, answer, |reply| match reply {
            Reply::Adopted(adopted) => Some(adopted),
            _ => None,
        });
        self.with_ipam(|ipam, out| ipam.adopt(out, request, peer));
    }

    /// Cancels a call whose client has disconnected.
    pub(super) fn cancel(&mut self, request: RequestId) {
        self.calls.pending.ipam.remove(&request);
        self.with_ipam(|ipam, _| ipam.cancel(request));
    }

    /// Answers with the addresses of an owner, optionally within a subnet.
    pub(super) fn lookup(&mut self, id: &str, subnet: Option<Cidr>, answer: Answer<Vec<Cidr>>) {
        let found =
            self.with_ipam(|ipam, _| [ipam.lookup(id, subnet), ipam.lookup_lost(id, subnet)].concat());
        self.calls.pending.answer(answer, found.ok_or_else(disabled));
    }

    /// Answers with the addresses of all owners.
    pub(super) fn owned(&mut self, answer: Answer<OwnedList>) {
        let owned = self.with_ipam(|ipam, _| ipam.owned());
        self.calls.pending.answer(answer, owned.ok_or_else(disabled));
    }

    /// Releases one address of an owner, and the names at that address.
    pub(super) fn free(&mut self, id: &str, addr: Address, answer: Answer<()>) {
        let result = self.with_ipam(|ipam, _| ipam.free(id, addr));
        let result = result.ok_or_else(disabled).and_then(|r| r.map_err(bad));
        if result.is_ok() {
            self.remove_names_at(id, &[addr]);
        }
        self.calls.pending.answer(answer, result);
    }

    /// Releases all addresses of an owner, and the names at those addresses.
    pub(super) fn free_all(&mut self, id: &str, answer: Answer<()>) {
        let owned = self.with_ipam(|ipam, _| ipam.lookup(id, None));
        let result = self.with_ipam(|ipam, _| ipam.free_all(id));
        let result = result.ok_or_else(disabled).and_then(|r| r.map_err(bad));
        if result.is_ok() {
            let addrs: Vec<Address> = owned.iter().flatten().map(|cidr| cidr.addr).collect();
            self.remove_names_at(id, &addrs);
        }
        self.calls.pending.answer(answer, result);
    }

    /// Adds direct peers, or replaces the existing ones.
    pub(super) fn connect(&mut self, given: ParsedPeers, replace: bool, answer: Answer<()>) {
        let known = given.known.iter().map(|peer| &peer.text);
        let texts: Vec<String> = known.chain(&given.names).cloned().collect();
        let new = |text: &&str| !replace && texts.iter().all(|new| new != text);
        let remaining = self.mesh.targets().filter(new).map(str::to_owned);
        let targets: Vec<String> = remaining.chain(texts.iter().cloned()).collect();
        let saved = self.storage.store.save_direct_peers(&targets);
        if saved.is_ok() {
            let peers = given.known;
            self.mesh_input(Input::Connect { peers, replace });
            self.mesh_input(Input::ConnectByName { names: given.names });
            self.update_claim();
        }
        send(answer, saved.map_err(|error| unsaved(&error)));
    }

    /// Removes direct peers.
    pub(super) fn forget(&mut self, peers: Vec<String>, answer: Answer<()>) {
        let remaining = self.mesh.targets().map(str::to_owned);
        let remaining: Vec<String> = remaining.filter(|text| !peers.contains(text)).collect();
        let saved = self.storage.store.save_direct_peers(&remaining);
        if saved.is_ok() {
            self.mesh_input(Input::Forget { peers });
        }
        send(answer, saved.map_err(|error| unsaved(&error)));
    }

    /// Gives this host's address space to another peer.
    pub(super) fn depart(&mut self, answer: Answer<()>) {
        if self.channels.ipam.as_ref().is_some_and(Allocator::is_read_only) {
            return send(answer, Err(bad(IpamError::NotSaved)));
        }
        self.with_ipam(|ipam, out| ipam.depart(out));
        self.calls.pending.answer(answer, Ok(()));
    }

    /// Takes over the address space of a removed peer, or with `force` of any peer. Answers with the number of
    /// addresses; `None` if address allocation is disabled.
    pub(super) fn remove_peer(
        &mut self,
        request: RequestId,
        peer: &str,
        force: bool,
        answer: Answer<Option<u32>>,
    ) {
        let is_it = |p: &PeerSummary| p.nickname == peer || p.name.to_string() == peer;
        if !self.mesh.peers().any(is_it) {
            // Also applies to a peer without address space.
            self.mesh.has_left(peer);
        }
        if self.channels.ipam.is_none() {
            return self.calls.pending.answer(answer, Ok(None));
        }
        self.calls.pending.reply(request, answer, |reply| match reply {
            Reply::Removed(count) => Some(Some(count)),
            _ => None,
        });
        self.with_ipam(|ipam, out| ipam.remove_peer(out, request, peer, force));
    }

    /// Saves the exposed addresses of the bridge.
    pub(super) fn save_exposed(&mut self, exposed: &[Exposed], answer: Answer<()>) {
        let saved = self.storage.store.save_exposed(exposed);
        send(answer, saved.map_err(|error| unsaved(&error)));
    }

    /// Saves the exported, imported and routed ports.
    pub(super) fn save_services(&mut self, services: &[Service], answer: Answer<()>) {
        let saved = self.storage.store.save_services(services);
        send(answer, saved.map_err(|error| unsaved(&error)));
    }

    /// Saves how a container was attached; `None` removes the record.
    pub(super) fn save_attachment(&mut self, id: &str, attachment: Option<&Attachment>, answer: Answer<()>) {
        let saved = self.storage.store.save_attachment(id, attachment);
        send(answer, saved.map_err(|error| unsaved(&error)));
    }

    /// Answers with the ID of a vanished container, given the name that its user knows (`pid:N`).
    pub(super) fn vanished_id(&mut self, text: &str, answer: Answer<Option<String>>) {
        let process = text.strip_prefix("pid:");
        let id = process.and_then(|pid| self.containers.vanished.of_process(pid));
        send(answer, Ok(id.map(str::to_owned)));
    }

    /// Registers a DNS name. With `unless_removed`, a name that the user has removed is skipped.
    pub(super) fn register_name(
        &mut self,
        id: &str,
        addr: IpAddr,
        name: &str,
        unless_removed: bool,
        answer: Answer<()>,
    ) {
        let added = check_disk(&self.storage.store).and_then(|()| {
            match unless_removed && self.is_removed(id, addr, name) {
                true => Ok(()),
                false => self.add_name(id, addr, name),
            }
        });
        match added {
            Ok(()) => self.answer_when_written(answer),
            Err(error) => send(answer, Err(error)),
        }
    }

    /// Removes DNS names that were registered on this host.
    pub(super) fn delete_names(&mut self, filter: &Filter, answer: Answer<()>) {
        if let Err(error) = check_disk(&self.storage.store) {
            return send(answer, Err(error));
        }
        self.remove_names(filter);
        self.update_zone();
        self.answer_when_written(answer);
    }

    /// Answers with all DNS names, including deleted ones.
    pub(super) fn all_names(&mut self, answer: Answer<Vec<(Id, State)>>) {
        let all = self.with_names(|names, _| names.names().map(|(id, state)| (id.clone(), state)).collect());
        send(answer, Ok(all.unwrap_or_default()));
    }

    /// Removes the names at released addresses, so that they do not lead to the next owner.
    fn remove_names_at(&mut self, id: &str, addrs: &[Address]) {
        for addr in addrs {
            let filter = Filter {
                container: Some(id.to_owned()),
                addr: Some(Ipv4Addr::from(*addr).into()),
                name: None,
            };
            self.remove_names(&filter);
        }
        self.update_zone();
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
        let has = |id: &str, addr| {
            let mut all = containers.iter().filter(|(other, _)| other == id);
            all.any(|(_, cidrs)| cidrs.iter().any(|cidr| cidr.addr == addr))
        };
        for (id, cidrs) in &containers {
            for cidr in cidrs.iter().copied() {
                let ipam = self.channels.ipam.as_ref();
                let owner = ipam.and_then(|ipam| ipam.owner_of(cidr.addr));
                // Another record of the address stands for the same container under another ID (Weave Net 2, API
                // clients), unless two containers have the address.
                if let Some(owner) = owner.filter(|owner| owner.id != *id && !has(&owner.id, cidr.addr)) {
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
                // In use: the Docker plugin has allocated the address for this container. Not saved: the claim is
                // repeated later.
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
