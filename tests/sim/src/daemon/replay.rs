//! Playback of what a neighbour has once sent, to check that today's node understands it.

use weave_mesh::ConnId;
use weave_mesh::core::{self as mesh, CompletedHandshake};
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::PeerFeatures;
use weave_mesh::message::MeshMessage;
use weave_node::{Node, NodeHandshake, NodeInput, NodeOutput, Time};

use super::Daemon;
use crate::ephemeral::key;
use crate::{World, address};

impl World<Daemon> {
    /// Starts a node from the disk of host 1, and has it receive a [transcript](Daemon::transcript)
    /// of host 0 at a Unix time in seconds. Returns the node, and all that it has output.
    pub fn replay(&mut self, transcript: &[Vec<u8>], unix_s: u64) -> (Node, Vec<NodeOutput>) {
        let time = Time {
            unix_ms: unix_s * 1000,
            ..self.time(1)
        };
        let saved = self.open_disk(1);
        let mut node = Node::new(time, self.config(1, &[], &saved), saved).unwrap();

        let (features, bodies) = transcript.split_first().unwrap();
        let conn = ConnId(1);
        let handshake = NodeHandshake {
            mesh: CompletedHandshake {
                conn,
                outbound: false,
                dialled: None,
                remote: address(0),
                features: PeerFeatures::decode(features).unwrap(),
                our_conn_id: 1,
                is_over_udp: false,
            },
            local: address(1).ip(),
            key: Some((key(0).public(), Vec::new())),
            session: Some(SessionKey::new([1; 32])),
            proofs: None,
            is_trusted: false,
        };

        node.handle(time, NodeInput::Attached(Vec::new()));
        node.handle(time, NodeInput::Connected(Box::new(handshake)));

        let mut outputs = Vec::new();
        for body in bodies {
            let message = MeshMessage::decode(body)
                .unwrap()
                .expect("the tag is known");
            assert_eq!(
                message.encode(),
                *body,
                "{message:?} has another encoding now"
            );

            node.handle(
                time,
                NodeInput::Mesh(mesh::MeshInput::Received { conn, message }),
            );
            node.flush(time);
            for output in node.take_outputs() {
                if matches!(output, NodeOutput::Save(_)) {
                    node.handle(time, NodeInput::Saved(Ok(())));
                }
                outputs.push(output);
            }
        }

        node.handle(
            time,
            NodeInput::Stop {
                will_restart: false,
            },
        );
        node.flush(time);
        outputs.extend(node.take_outputs());

        (node, outputs)
    }
}
