//! API calls that add and remove peers, and change the password.

use weave_api::backend::BackendError;
use weave_api::http::peers::PeerCalls;
use weave_ipam::allocator::Allocator;
use weave_ipam::operations::{IpamError, Reply};
use weave_mesh::core::Input;
use weave_mesh::crypto::Password;
use weave_mesh::summary::PeerSummary;

use super::{not_saved_error, refused, send};
use crate::event::CallPhase;
use crate::handle::Handle;
use crate::peer_names::ParsedPeers;

impl PeerCalls for Handle {
    async fn connect(&self, peers: Vec<String>, replace: bool) -> Result<(), BackendError> {
        // Host names are resolved later: the name server may be slow or not available yet.
        let mut given = ParsedPeers::new(&peers, self.port);
        let errors = std::mem::take(&mut given.errors);
        self.ask_at(CallPhase::AtOnce, move |daemon, answer| {
            let known = given.known.iter().map(|peer| &peer.text);
            let texts: Vec<String> = known.chain(&given.names).cloned().collect();
            let is_kept = |text: &&str| !replace && texts.iter().all(|new| new != text);
            let remaining = daemon.mesh.targets().filter(is_kept).map(str::to_owned);
            let targets: Vec<String> = remaining.chain(texts.iter().cloned()).collect();
            let saved = daemon.storage.store.save_direct_peers(&targets);
            if saved.is_ok() {
                let peers = given.known;
                daemon.mesh_input(Input::Connect { peers, replace });
                daemon.mesh_input(Input::ConnectByName { names: given.names });
                daemon.update_claim();
            }
            send(answer, saved.map_err(|error| not_saved_error(&error)));
        })
        .await?;
        if errors.is_empty() {
            Ok(())
        } else {
            Err(BackendError::BadRequest(errors.join("\n")))
        }
    }

    async fn forget(&self, peers: Vec<String>) -> Result<(), BackendError> {
        self.ask_at(CallPhase::AtOnce, move |daemon, answer| {
            let remaining = daemon.mesh.targets().map(str::to_owned);
            let remaining: Vec<String> = remaining.filter(|text| !peers.contains(text)).collect();
            let saved = daemon.storage.store.save_direct_peers(&remaining);
            if saved.is_ok() {
                daemon.mesh_input(Input::Forget { peers });
            }
            send(answer, saved.map_err(|error| not_saved_error(&error)));
        })
        .await
    }

    async fn depart(&self) -> Result<(), BackendError> {
        self.ask(|daemon, answer| {
            if daemon.channels.ipam.as_ref().is_some_and(Allocator::is_read_only) {
                return send(answer, Err(refused(IpamError::NotSaved)));
            }
            daemon.with_ipam(|ipam, out| ipam.depart(out));
            daemon.calls.pending.answer(answer, Ok(()));
        })
        .await
    }

    async fn remove_peer(&self, peer: String, force: bool) -> Result<Option<u32>, BackendError> {
        self.ask_cancellable(move |daemon, request, answer| {
            let is_match = |p: &PeerSummary| p.nickname == peer || p.name.to_string() == peer;
            if !daemon.mesh.peers().any(is_match) {
                // Stops dialling the peer, even if it has no address space to take over.
                daemon.mesh.mark_left(&peer);
            }
            if daemon.channels.ipam.is_none() {
                return daemon.calls.pending.answer(answer, Ok(None));
            }
            daemon.calls.pending.reply(request, answer, |reply| match reply {
                Reply::Removed(count) => Some(Some(count)),
                _ => None,
            });
            daemon.with_ipam(|ipam, out| ipam.remove_peer(out, request, &peer, force));
        })
        .await
    }

    async fn change_password(&self, new: Password) -> Result<String, BackendError> {
        self.ask(move |daemon, answer| send(answer, daemon.change_password(new)))
            .await
    }

    async fn finish_password(&self, force: bool) -> Result<String, BackendError> {
        self.ask(move |daemon, answer| send(answer, daemon.finish_password(force)))
            .await
    }
}
