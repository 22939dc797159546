//! End of each iteration of the event loop: updates the forwarding tables, saves changed state, then sends answers and
//! messages. Also shuts the daemon down.

use weave_ipam::allocator::Allocator;
use weave_mesh::core::Input;

use super::core::{Daemon, ExitReason, unix_now};
use super::saver::PendingOutput;
use super::start::STOPPED;

impl Daemon {
    /// Writes forwarding tables, then saves changed state and sends what depends on it. While an earlier save is in
    /// progress, all further changes wait and are saved together.
    pub(super) fn commit(&mut self) -> anyhow::Result<()> {
        if std::mem::take(&mut self.forwarding.is_stale) {
            let written = self.update_forwarding();
            self.record_failure(written);
        }
        self.update_zone();
        if self.storage.saver.is_busy() {
            return Ok(());
        }
        // Messages are encoded before the changes are taken, so that this save covers everything they contain.
        let pending = self.take_output();
        let ipam = self.channels.ipam.as_mut();
        let is_paused = ipam.as_ref().is_some_and(|ipam| ipam.is_read_only());
        match ipam.and_then(Allocator::take_changes) {
            // The disk fails and the allocator is paused: these changes came from other peers.
            Some(changes) if is_paused => {
                self.storage.store.save_ipam_or_delay(&changes)?;
                self.send_output(pending);
            }
            Some(changes) => self.storage.saver.save(changes, pending)?,
            None => {
                self.send_output(pending);
                self.pause_allocator();
            }
        }
        Ok(())
    }

    /// Returns the answers and messages that may be sent once the current changes are on disk.
    fn take_output(&mut self) -> PendingOutput {
        let mut messages = Vec::new();
        let unix = unix_now();
        let mut writable = std::mem::take(&mut self.transport.writable);
        writable.append(&mut self.transport.send_quota.take_waiting());
        for conn in writable {
            let is_unproven = self.transport.connections.is_unproven(conn);
            for _ in 0..self.transport.connections.free_slots(conn) {
                if is_unproven && !self.transport.send_quota.has_room(conn) {
                    break;
                }
                let Some(body) = self.mesh.poll_send(conn, unix, &mut self.channels) else {
                    break;
                };
                if is_unproven {
                    self.transport
                        .send_quota
                        .add(self.started.elapsed(), conn, body.len());
                }
                messages.push((conn, body));
            }
        }
        let answers = self.answers();
        PendingOutput { answers, messages }
    }

    pub(super) fn send_output(&mut self, pending: PendingOutput) {
        pending.answers.into_iter().for_each(|answer| answer(true));
        for (conn, body) in pending.messages {
            self.transport.connections.send(conn, body);
        }
    }

    /// Saves all state, answers pending calls, and stops the data path unless it is handed over to the next daemon.
    pub(super) async fn shut_down(mut self, reason: ExitReason) -> anyhow::Result<()> {
        self.finish_writes().await;
        if let Err(error) = self.storage.store.set_flag(STOPPED, "yes") {
            tracing::warn!(
                "cannot save that the daemon has stopped; the next launch will assume a crash: {error}"
            );
        }
        self.mesh_input(Input::Shutdown);
        // After a change of name, clients repeat their calls to the next daemon instead of failing.
        if reason != ExitReason::Renamed {
            self.with_ipam(|ipam, _| ipam.stop());
        }
        let answers = self.answers();
        let ipam = self.channels.ipam.as_mut();
        let is_paused = ipam.as_ref().is_some_and(|ipam| ipam.is_read_only());
        let changes = ipam.and_then(Allocator::take_changes);
        let (previous, mut result) = self.storage.saver.finish().await?;
        if let Some(changes) = changes.filter(|_| result.is_ok() && !is_paused) {
            result = self.storage.store.save_ipam(&changes);
        }
        // Last attempt to save delayed changes.
        let _ = self.storage.store.recover();
        if let Err(error) = &result {
            tracing::error!("cannot save the latest changes; their requests were refused: {error}");
        }
        let answers = previous.answers.into_iter().chain(answers);
        answers.for_each(|answer| answer(result.is_ok()));
        if reason == ExitReason::HandOver {
            return Ok(());
        }
        if let Ok(datapath) = &mut self.overlays.fastdp {
            datapath.stop()?;
        }
        // Sleeve's threads also send VXLAN packets, so they must stop before the ESP tunnels are removed.
        drop(self.overlays.sleeve);
        if let Ok(tunnels) = self.overlays.tunnels {
            tunnels.clear()?;
        }
        Ok(())
    }
}
