//! Passes the outputs of the mesh and of the paths to the other parts.

use std::net::SocketAddr;

use weave_mesh::ConnId;
use weave_mesh::core::{self as mesh};
use weave_mesh::handshake::PeerFeatures;
use weave_mesh::message::MeshMessage;
use weave_mesh::pruning::NOT_NEEDED;
use weave_paths::{KernelCommand, NewConnection, PathCommand, PathOutput, SleeveCommand};
use weave_types::name::ShortId;

use super::{Node, NodeStage};
use crate::links::OverlayParameters;
use crate::node::indirect::NoticeTrigger;
use crate::{ConnectionCommand, NodeOutput, Time};

impl Node {
    /// Handles all outputs of the mesh and of the paths, including those that result from handling
    /// others.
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
            PathOutput::Command(command) => self.out.push(NodeOutput::Path(command)),
            PathOutput::Control {
                conn,
                index,
                tag,
                data,
            } => self
                .gossip
                .send(time, conn, MeshMessage::OverlayControl { index, tag, data }),
            PathOutput::Unicast(to, message) => self.send_to_indirect(time, to, message),
            PathOutput::Established(conn) => {
                self.links.mark_proven(conn);
                self.connection(ConnectionCommand::Proven(conn));
                self.gossip
                    .handle(time, mesh::MeshInput::Established { conn });
                self.update_claim();
            }
            PathOutput::Close(conn, reason) => self.close(time, conn, reason),
            PathOutput::DirectAddress(peer, address) => {
                if self.config.paths.is_encrypted {
                    self.gossip
                        .handle(time, mesh::MeshInput::DirectAddress { peer, address });
                }
            }
        }
    }

    fn on_mesh_output(&mut self, time: Time, output: mesh::MeshOutput) {
        match output {
            mesh::MeshOutput::Dial { target } => self.dial(target),
            mesh::MeshOutput::Resolve { name } => self.connection(ConnectionCommand::Resolve(name)),
            mesh::MeshOutput::DialUdp { target } => {
                self.connection(ConnectionCommand::DialUdp { target })
            }
            mesh::MeshOutput::OpenUdp { target } => {
                self.connection(ConnectionCommand::OpenUdp { target })
            }
            mesh::MeshOutput::Added {
                conn,
                conn_uid,
                features,
                outbound,
            } => self.start_connection(time, conn, conn_uid, &features, outbound),
            mesh::MeshOutput::SendAndClose { conn, body } => {
                self.connection(ConnectionCommand::SendAndClose(conn, body))
            }
            mesh::MeshOutput::Close { conn, reason } if reason == NOT_NEEDED => {
                self.disconnect(conn)
            }
            mesh::MeshOutput::Close { conn, reason } => {
                tracing::info!(error = %reason, "connection closed");
                self.disconnect(conn);
            }
            mesh::MeshOutput::Removed { conn, remote } => {
                tracing::info!(%remote, "connection ended");
                self.disconnect(conn);
                self.paths.remove(conn);
                self.publish_handshake_config();
            }
            mesh::MeshOutput::Ready { conn } => self.links.mark_ready(conn),
            mesh::MeshOutput::OverlayControlReceived {
                conn,
                index,
                tag,
                data,
            } => self
                .paths
                .on_control(time.now, &self.gossip.mesh, conn, (index, tag), &data),
            mesh::MeshOutput::RoutesChanged => self.on_routes_changed(time),
            mesh::MeshOutput::WantedChanged => self.paths.topology_changed(),
            mesh::MeshOutput::ShortIdsChanged => {
                self.paths.topology_changed();
                self.gossip.parts.multicast.topology_changed();
            }
            mesh::MeshOutput::OwnShortIdChanged(id) => self.on_own_short_id_changed(id),
            mesh::MeshOutput::NameTaken(why) => self.take_new_name(time, &why),
            mesh::MeshOutput::PeerRemoved(peer) => self.out.push(NodeOutput::Path(
                PathCommand::Sleeve(SleeveCommand::ForgetPeer(peer)),
            )),
        }
    }

    /// Asks the daemon to dial `target` over TCP.
    fn dial(&mut self, target: SocketAddr) {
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

    /// Starts the I/O and the overlays of a connection that the mesh has admitted, and sends this
    /// host's proofs.
    fn start_connection(
        &mut self,
        time: Time,
        conn: ConnId,
        conn_uid: u64,
        features: &PeerFeatures,
        outbound: bool,
    ) {
        let Some(OverlayParameters { local, remote, key }) = self.links.start(conn) else {
            return;
        };

        self.connection(ConnectionCommand::Start(conn));
        let new = NewConnection {
            conn,
            conn_uid,
            features,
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

    /// Notifies all parts that depend on the routes.
    fn on_routes_changed(&mut self, time: Time) {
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
        self.give_notice(time, NoticeTrigger::Event);
    }

    /// Passes this host's new short ID to the kernel and to future handshakes, and saves it.
    fn on_own_short_id_changed(&mut self, id: ShortId) {
        tracing::info!(short_id = id.get(), "this host has a new short ID");
        self.out.push(NodeOutput::Path(PathCommand::Kernel(
            KernelCommand::ShortId(id),
        )));
        self.paths.topology_changed();

        self.identity.short_id = Some(id.get());
        if matches!(self.stage, NodeStage::Starting { .. } | NodeStage::Running) {
            self.saving.update([self.identity.update()]);
        }
        self.publish_handshake_config();
    }
}
