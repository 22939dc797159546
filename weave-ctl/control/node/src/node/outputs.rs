//! Passes the outputs of the mesh and of the paths to the other parts.

use weave_mesh::core::{self as mesh};
use weave_mesh::message::Message;
use weave_mesh::pruning::NOT_NEEDED;
use weave_paths::{KernelCommand, NewConnection, PathCommand, PathOutput, SleeveCommand};

use super::{Node, Stage};
use crate::node::indirect::Occasion;
use crate::{ConnectionCommand, Output, Time};

impl Node {
    /// Handles all outputs of the mesh and of the paths, including those that result from handling others.
    pub(super) fn settle(&mut self, time: Time) {
        loop {
            for output in self.paths.take_outputs() {
                self.on_path_output(time, output);
            }
            let Some(output) = self.gossip.next_output() else {
                return;
            };
            self.on_mesh_output(time, output);
        }
    }

    fn on_path_output(&mut self, time: Time, output: PathOutput) {
        match output {
            PathOutput::Command(command) => self.out.push(Output::Path(command)),
            PathOutput::Control {
                conn,
                index,
                tag,
                data,
            } => self
                .gossip
                .send(time, conn, Message::OverlayControl { index, tag, data }),
            PathOutput::Unicast(to, message) => self.send_to_indirect(time, to, message),
            PathOutput::Established(conn) => {
                self.links.mark_proven(conn);
                self.connection(ConnectionCommand::Proven(conn));
                self.gossip.handle(time, mesh::Input::Established { conn });
                self.update_claim();
            }
            PathOutput::Close(conn, reason) => self.close(time, conn, reason),
            PathOutput::DirectAddress(peer, address) => {
                if self.config.paths.is_encrypted {
                    self.gossip
                        .handle(time, mesh::Input::DirectAddress { peer, address });
                }
            }
        }
    }

    fn on_mesh_output(&mut self, time: Time, output: mesh::Output) {
        match output {
            mesh::Output::Dial { target } => {
                let names = self
                    .gossip
                    .mesh
                    .direct_at(target)
                    .map(str::to_owned)
                    .collect();
                let effort = self.gossip.mesh.dial_effort(target);
                self.connection(ConnectionCommand::Dial {
                    target,
                    names,
                    effort,
                });
            }
            mesh::Output::Resolve { name } => self.connection(ConnectionCommand::Resolve(name)),
            mesh::Output::DialUdp { target } => {
                self.connection(ConnectionCommand::DialUdp { target })
            }
            mesh::Output::OpenUdp { target } => {
                self.connection(ConnectionCommand::OpenUdp { target })
            }
            mesh::Output::Added {
                conn,
                conn_uid,
                features,
                outbound,
            } => {
                let Some((local, remote, key)) = self.links.start(conn) else {
                    return;
                };

                self.connection(ConnectionCommand::Start(conn));
                let new = NewConnection {
                    conn,
                    conn_uid,
                    features: &features,
                    outbound,
                    local,
                    remote,
                    key,
                    is_over_udp: self.gossip.mesh.is_over_udp(conn),
                };
                self.paths.add(time.now, &self.gossip.mesh, new);

                self.prove_password(time, conn);
                self.prove_key(time, conn);
            }
            mesh::Output::SendAndClose { conn, body } => {
                self.connection(ConnectionCommand::SendAndClose(conn, body))
            }
            mesh::Output::Close { conn, reason } if reason == NOT_NEEDED => self.disconnect(conn),
            mesh::Output::Close { conn, reason } => {
                tracing::info!(error = %reason, "connection closed");
                self.disconnect(conn);
            }
            mesh::Output::Removed { conn, remote } => {
                tracing::info!(%remote, "connection ended");
                self.disconnect(conn);
                self.paths.remove(conn);
                self.publish_handshake_config();
            }
            mesh::Output::Ready { conn } => self.links.mark_ready(conn),
            mesh::Output::OverlayControlReceived {
                conn,
                index,
                tag,
                data,
            } => self
                .paths
                .on_control(time.now, &self.gossip.mesh, conn, (index, tag), &data),
            mesh::Output::RoutesChanged => {
                self.paths.topology_changed();
                self.gossip.parts.policy.topology_changed();
                if let Some(networks) = &mut self.gossip.parts.networks {
                    networks.topology_changed(time.now);
                }
                self.gossip.parts.multicast.topology_changed();

                let reachable = self
                    .gossip
                    .mesh
                    .unicast_routes()
                    .map(|(peer, _)| peer)
                    .collect();
                self.gossip
                    .names(time, |names, out| names.set_reachable(out, reachable));

                self.announce_known_peers();
                self.give_notice(time, Occasion::Event);
            }
            mesh::Output::WantedChanged => self.paths.topology_changed(),
            mesh::Output::ShortIdsChanged => {
                self.paths.topology_changed();
                self.gossip.parts.multicast.topology_changed();
            }
            mesh::Output::OwnShortIdChanged(id) => {
                tracing::info!(short_id = id.get(), "this host has a new short ID");
                self.out
                    .push(Output::Path(PathCommand::Kernel(KernelCommand::ShortId(
                        id,
                    ))));
                self.paths.topology_changed();

                self.identity.short_id = Some(id.get());
                if matches!(self.stage, Stage::Starting { .. } | Stage::Running) {
                    self.saving.update([self.identity.update()]);
                }
                self.publish_handshake_config();
            }
            mesh::Output::NameTaken(why) => self.take_new_name(time, &why),
            mesh::Output::PeerRemoved(peer) => self.out.push(Output::Path(PathCommand::Sleeve(
                SleeveCommand::ForgetPeer(peer),
            ))),
        }
    }
}
