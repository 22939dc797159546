//! Process that consists of a mesh and its channels only, for tests of the mesh and of the insides
//! of one channel.

use std::time::Duration;

use rand::RngExt;
use weave_mesh::channel::{ChannelContext, Channels, FEATURE_IMPLEMENTATION};
use weave_mesh::core::{CompletedHandshake, Config, Mesh, MeshInput, MeshOutput};
use weave_mesh::handshake::PeerFeatures;
use weave_mesh::{ConnId, reconcile};
use weave_types::name::{PeerName, ShortId};

use super::link::{conn_id, end_of};
use super::{PORT, Process, Protocol, Settings, World, name};

/// Channels on top of a bare mesh.
pub trait Application: Channels {
    /// Name of the channel that [`World::act`] uses.
    const CHANNEL: &'static str;
    /// Interval of [`Self::on_tick`], if there is one.
    const TICK_INTERVAL: Option<Duration> = None;
    /// Called at the interval [`Self::TICK_INTERVAL`].
    fn on_tick(&mut self, _out: &mut dyn ChannelContext) {}
}

/// Mesh without overlays and without a disk.
pub struct BareMesh<A> {
    /// Mesh of the peer.
    pub mesh: Mesh,
    /// Application that runs on top of the mesh.
    pub app: A,
}

/// Network of bare meshes.
pub type MeshWorld<A> = World<BareMesh<A>>;

/// Event of a bare mesh.
pub enum BareMeshEvent {
    /// The application's interval has passed.
    Tick,
    /// An overlay would have worked on the connection by now.
    Established(ConnId),
}

impl<A: Application> Process for BareMesh<A> {
    type Event = BareMeshEvent;
    type Ledger = ();

    fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    fn broadcast_hops(&mut self, origin: PeerName) -> Vec<PeerName> {
        self.mesh.broadcast_hops(origin)
    }

    fn features(&self) -> PeerFeatures {
        let own = self.mesh.own().unwrap();
        let extra = [
            (reconcile::FEATURE, reconcile::FEATURE_VALUE),
            (FEATURE_IMPLEMENTATION, "weave-ctl"),
        ];

        PeerFeatures {
            name: own.name,
            nickname: own.nickname.clone(),
            uid: own.uid,
            conn_id: 0,
            short_id: own.short_id,
            trusted: false,
            overlays: None,
            extra: extra
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
        }
    }

    fn on_connected(world: &mut World<Self>, node: usize, handshake: CompletedHandshake) {
        world.input(node, MeshInput::HandshakeDone(Box::new(handshake)));
    }

    fn on_input(world: &mut World<Self>, node: usize, input: MeshInput) {
        let unix_time = world.unix_time(node);
        let Self { mesh, app } = &mut world.nodes[node].process;
        let outputs = mesh.handle(world.now, unix_time, input, app);
        world.carry_out(node, outputs);
    }

    fn on_written(world: &mut World<Self>, node: usize, conn: ConnId) {
        world.write_next(node, conn);
    }

    fn on_timer(world: &mut World<Self>, node: usize) {
        world.input(node, MeshInput::Tick);
    }

    fn on_event(world: &mut World<Self>, node: usize, event: BareMeshEvent) {
        match event {
            BareMeshEvent::Tick => {
                world.act(node, A::on_tick);
                world.post(node, A::TICK_INTERVAL.unwrap(), BareMeshEvent::Tick);
            }
            BareMeshEvent::Established(conn) if world.hosts_of(conn).is_some() => {
                world.input(node, MeshInput::Established { conn });
            }
            BareMeshEvent::Established(_) => {}
        }
    }
}

impl<A: Application> MeshWorld<A> {
    /// Creates the network with running peers that have no connections. `app` creates the
    /// application of each peer.
    pub fn new(settings: Settings, mut app: impl FnMut(usize) -> A) -> Self {
        let mut world = Self::empty(settings);
        for node in 0..world.settings.peers {
            let mesh = world.fresh_mesh(node);
            world.add_host(BareMesh {
                mesh,
                app: app(node),
            });
            world.start(node);
        }

        world
    }

    fn fresh_mesh(&mut self, node: usize) -> Mesh {
        let short = if self.settings.same_short_id {
            0
        } else {
            self.rng.random_range(0..4096)
        };
        let config = Config {
            name: name(node),
            nickname: format!("host{node}"),
            uid: self.rng.random_range(1..u64::MAX),
            short_id: ShortId::new(short).unwrap(),
            port: PORT,
            conn_limit: self.settings.conn_limit,
            discovery: self.settings.discovery,
            seed: self.rng.random(),
        };

        Mesh::new(config, self.now)
    }

    fn start(&mut self, node: usize) {
        self.mark_started(node);
        if let Some(every) = A::TICK_INTERVAL {
            let first = self.rng.random_range(0..every.as_millis() as u64);
            self.post(node, Duration::from_millis(first), BareMeshEvent::Tick);
        }

        self.carry_out(node, Vec::new());
    }

    /// Starts a new process with the state in `app` and the targets `direct`.
    pub fn restart(&mut self, node: usize, app: A, direct: &[usize]) {
        let mesh = self.fresh_mesh(node);
        self.nodes[node].process = BareMesh { mesh, app };
        self.start(node);
        self.connect(node, direct);
    }

    /// Runs `act` on the application of a peer, and handles the results.
    pub fn act<R>(
        &mut self,
        node: usize,
        act: impl FnOnce(&mut A, &mut dyn ChannelContext) -> R,
    ) -> R {
        let unix_time = self.unix_time(node);
        let BareMesh { mesh, app } = &mut self.nodes[node].process;
        let (result, outputs) = mesh.with_context(self.now, unix_time, A::CHANNEL, app, act);
        self.carry_out(node, outputs);
        result
    }

    fn carry_out(&mut self, node: usize, outputs: Vec<MeshOutput>) {
        for output in outputs {
            match output {
                MeshOutput::Dial { target } => self.dial(node, Protocol::Tcp, target),
                MeshOutput::Added { conn, .. } => {
                    for (side, host) in self.start_reading(conn).into_iter().flatten().enumerate() {
                        let wait = Duration::from_millis(self.rng.random_range(1..700));
                        self.post(
                            host,
                            wait,
                            BareMeshEvent::Established(conn_id(end_of(conn).0, side)),
                        );
                    }
                }
                MeshOutput::Close { conn, reason } => {
                    self.count_closed(&reason);
                    self.close(conn);
                }
                MeshOutput::Ready { conn } => self.write_next(node, conn),
                MeshOutput::PeerRemoved(_)
                | MeshOutput::Removed { .. }
                | MeshOutput::OverlayControlReceived { .. }
                | MeshOutput::RoutesChanged
                | MeshOutput::WantedChanged
                | MeshOutput::ShortIdsChanged
                | MeshOutput::SendAndClose { .. }
                | MeshOutput::DialUdp { .. }
                | MeshOutput::OpenUdp { .. }
                | MeshOutput::Resolve { .. }
                | MeshOutput::NameTaken(_)
                | MeshOutput::OwnShortIdChanged(_) => {}
            }
        }

        if let Some(at) = self.nodes[node].mesh.next_deadline() {
            self.wake_at(node, at);
        }
    }

    fn write_next(&mut self, node: usize, conn: ConnId) {
        if self.is_idle(conn) {
            let unix_time = self.unix_time(node);
            let BareMesh { mesh, app } = &mut self.nodes[node].process;
            if let Some(body) = mesh.poll_send(conn, unix_time, app) {
                self.write(conn, body);
            }
        }
    }
}
