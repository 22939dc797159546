//! A member whose root is hostile, in a cluster with host keys. It runs the real daemon, withholds
//! some of what that sends and receives, and adds the messages of `attacks.rs`. The other hosts are
//! connected without it.

mod attacks;

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use rand::RngExt as _;
use rand::seq::IndexedRandom as _;
use weave_mesh::ConnId;
use weave_mesh::message::MeshMessage;
use weave_networks::NetworkRequest;
use weave_node::TrustRequest;
use weave_types::address::{Address, Cidr};
use weave_types::network::{NetworkReference, NetworkSpec, NetworkStanding};

use crate::daemon::DOMAIN;
use crate::ephemeral::key;
use crate::{ClientRequest, Daemon, World, name};

const HOSTS: usize = 5;
const ADMIN: usize = 0;
/// Policy that the admin applies, with its edition.
const POLICY: (&str, u16) = ("guard", 80);
/// Named network of the honest hosts.
const NETWORK: &str = "shop";
/// Number of messages that the hostile member adds in one run.
const ATTACKS: usize = 400;
/// Time that honest hosts get to agree, in seconds: several rounds of periodic gossip.
const AGREEMENT: u64 = 120;

/// Position between a hostile member's daemon and its connections.
#[derive(Default)]
pub(crate) struct Tap {
    /// Gossip that the daemon has sent or received.
    pub(crate) recorded: Vec<MeshMessage>,
    pub(crate) connections: BTreeSet<ConnId>,
    /// Share of the gossip that is withheld, in percent.
    pub(crate) withheld: u32,
}

impl World<Daemon> {
    /// Records a message of a tapped host, and returns whether it is withheld.
    pub(crate) fn withholds(&mut self, node: usize, conn: ConnId, message: &MeshMessage) -> bool {
        let Some(tap) = &mut self.nodes[node].process.tap else {
            return false;
        };

        tap.connections.insert(conn);
        if matches!(
            message,
            MeshMessage::Heartbeat
                | MeshMessage::Checksum { .. }
                | MeshMessage::OverlayControl { .. }
        ) {
            return false;
        }

        tap.recorded.push(message.clone());
        self.rng.random_ratio(tap.withheld, 100)
    }
}

/// Container of an honest host. Its ID is also its name in WeaveDNS.
struct HonestContainer {
    host: usize,
    id: String,
    address: Address,
}

/// One run.
struct HostileRun {
    world: World<Daemon>,
    hostile: usize,
    /// Whether the hostile member is limited to a project that nobody else runs.
    has_scope: bool,
    /// Containers that all honest hosts know.
    containers: Vec<HonestContainer>,
    subnet: Option<Cidr>,
}

/// Lets a hostile member attack a cluster, and revokes it. The seed also decides whether the member
/// has a scope, how much it withholds, whether the admin is down meanwhile, and whether the mesh is
/// partial.
///
/// # Panics
/// If an honest host loses an address, a name or a verdict, cannot start a container, or keeps
/// something of the revoked member.
pub fn run(seed: u64) {
    let mut run = HostileRun::new(seed);
    let is_admin_down = run.world.rng.random_ratio(1, 3);
    if is_admin_down {
        run.world.crash(ADMIN);
    }
    run.tap().withheld = *[0, 30, 100].choose(&mut run.world.rng).unwrap();

    run.attack(ATTACKS / 2);
    let later = run.start_containers("later");
    run.attack(ATTACKS / 2);
    run.containers.extend(later);

    if is_admin_down {
        run.world.launch(ADMIN, &[]);
    }

    run.wait("agreement under attack", HostileRun::check_honest);
    run.revoke();
}

impl HostileRun {
    fn new(seed: u64) -> Self {
        let full_mesh_limit = if seed % 4 == 3 { 3 } else { 32 };
        let mut world = World::with_members(seed, HOSTS, 0, full_mesh_limit);
        let hostile = world.rng.random_range(1..HOSTS);
        world.nodes[hostile].tap = Some(Tap::default());
        world.run_until("answers", 60, |world| world.ledger.all_answered());

        // The checks of the ledger are for honest hosts.
        world.ledger.forget(hostile);

        let mut run = Self {
            has_scope: world.rng.random(),
            world,
            hostile,
            containers: Vec::new(),
            subnet: None,
        };
        if run.has_scope {
            run.command(
                &serde_json::json!({"grant": {"host": format!("host{hostile}"), "projects": ["guest"]}}),
            );
        }

        // Earlier states of everything give the member something to replay.
        let (policy, edition) = POLICY;
        for edition in [Some(1), None, Some(edition)] {
            run.world
                .send_request(ADMIN, ClientRequest::Document(policy.to_owned(), edition));
            run.world.run(1);
        }

        run.containers = run.start_containers("first");
        run.world.run(2);
        for HonestContainer { host, id, address } in &run.containers {
            run.world.send_request(
                *host,
                ClientRequest::Name {
                    name: id.clone(),
                    exists: false,
                },
            );
            run.world.run(1);
            run.world
                .send_request(*host, ClientRequest::NameAddress(id.clone(), *address));
        }

        let spec = NetworkSpec::from(
            NETWORK
                .parse::<weave_types::network::NetworkName>()
                .unwrap(),
        );
        let creator = hostile % (HOSTS - 1) + 1;
        run.world.send_request(
            creator,
            ClientRequest::Network(NetworkRequest::Acquire(
                spec,
                NetworkReference::User,
                Vec::new(),
            )),
        );
        run.world.run(20);

        let networks = run.world.nodes[ADMIN].node().networks();
        run.subnet = networks.named(NETWORK).map(|entry| entry.network.subnet);
        run.wait("agreement before the attack", Self::check_honest);
        run
    }

    fn tap(&mut self) -> &mut Tap {
        self.world.nodes[self.hostile].process.tap.as_mut().unwrap()
    }

    fn honest(&self) -> Vec<usize> {
        let mut hosts = self.world.running_nodes();
        hosts.retain(|host| *host != self.hostile);
        hosts
    }

    fn command(&mut self, request: &serde_json::Value) {
        self.world
            .send_request(ADMIN, ClientRequest::Trust(request.to_string()));
    }

    fn start_containers(&mut self, prefix: &str) -> Vec<HonestContainer> {
        let mut containers = Vec::new();

        for host in self.honest() {
            let id = format!("{prefix}{host}");
            let address = self.world.start_container(host, &id);
            self.world
                .send_request(host, ClientRequest::NameAddress(id.clone(), address));
            containers.push(HonestContainer { host, id, address });
        }

        containers
    }

    fn wait(&mut self, what: &str, check: impl Fn(&Self) -> Result<(), String>) {
        for _ in 0..AGREEMENT {
            if check(self).is_ok() {
                return;
            }
            self.world.run(1);
        }

        if let Err(why) = check(self) {
            self.world.fail(&format!("no {what}: {why}"));
        }
    }

    /// Sends hostile messages, and checks after each that it has done no harm.
    fn attack(&mut self, count: usize) {
        for _ in 0..count {
            if let Some(message) = self.invent() {
                let connections: Vec<_> = self.tap().connections.iter().copied().collect();
                let is_to_all = self.world.rng.random();
                for conn in connections {
                    if is_to_all || self.world.rng.random() {
                        self.world.inject(conn, &message);
                    }
                }
            }

            let pause = self.world.rng.random_range(1..300);
            self.world.run_for(Duration::from_millis(pause));
            if let Err(why) = self.check_honest() {
                self.world
                    .fail(&format!("host{} does harm: {why}", self.hostile));
            }
        }
    }

    fn check_honest(&self) -> Result<(), String> {
        self.world.check_addresses_kept()?;
        for host in self.honest() {
            let checked = self
                .check_containers(host)
                .and_then(|()| self.check_rest(host));
            checked.map_err(|why| format!("on host{host}, {why}"))?;
        }

        Ok(())
    }

    fn check_containers(&self, host: usize) -> Result<(), String> {
        let daemon = &self.world.nodes[host];
        let allowed = daemon.allowed.as_ref().ok_or("addresses are not checked")?;
        for container in self
            .containers
            .iter()
            .filter(|container| self.world.nodes[container.host].up)
        {
            let HonestContainer { id, address, .. } = container;
            let ip = Ipv4Addr::from(*address);
            if !allowed.allows(name(container.host), ip.into())
                || allowed.allows(name(self.hostile), ip.into())
            {
                return Err(format!(
                    "{ip} of {id} belongs to {:?}",
                    allowed.owner(ip.into())
                ));
            }

            let holder = self.world.enforced_owner(host, *address);
            if holder != Some(id) {
                return Err(format!("{id} has the rights of {holder:?}"));
            }

            let answers = daemon.zone().lookup(id, DOMAIN).unwrap_or_default();
            if !answers
                .iter()
                .any(|answer| answer.addr == Some(ip) && answer.reachable)
            {
                return Err(format!("the name {id} has the answers {answers:?}"));
            }

            // A member without a scope may run a replica of any service, at its own addresses.
            let is_replica = |address: Ipv4Addr| {
                !self.has_scope && allowed.owner(IpAddr::V4(address)) == Some(name(self.hostile))
            };
            if let Some(wrong) = answers
                .iter()
                .filter_map(|answer| answer.addr)
                .find(|other| *other != ip && !is_replica(*other))
            {
                return Err(format!("the name {id} leads to {wrong}"));
            }
        }

        Ok(())
    }

    fn check_rest(&self, host: usize) -> Result<(), String> {
        let daemon = &self.world.nodes[host];
        let documents = daemon
            .containers
            .enforced
            .iter()
            .flat_map(|world| &world.documents);
        if documents.count() != 1 || !self.world.enforces(host, POLICY.0, Some(POLICY.1)) {
            return Err("the policies are not the admin's".to_owned());
        }

        if self.world.resolves(host, &format!("example.com.{DOMAIN}")) {
            return Err("a search domain hides example.com".to_owned());
        }

        let networks = daemon.node().networks();
        let network = networks
            .named(NETWORK)
            .filter(|entry| entry.state == NetworkStanding::Active);
        if network.is_none() || network.map(|entry| entry.network.subnet) != self.subnet {
            return Err(format!("the network {NETWORK} is {network:?}"));
        }

        let roster = &daemon.saved_credentials().unwrap().roster;
        if roster.admins().count() != 1
            || self
                .honest()
                .iter()
                .any(|member| roster.member(key(*member).public()).is_none())
        {
            return Err("the roster is not the admin's".to_owned());
        }

        for other in self.honest() {
            let record = daemon.node().mesh().peer(name(other));
            if record.is_none_or(|record| record.nickname != format!("host{other}")) {
                return Err(format!("the topology has {record:?} for host{other}"));
            }
        }

        Ok(())
    }

    fn revoke(&mut self) {
        let host = key(self.hostile).public().to_string();
        self.command(&serde_json::json!(TrustRequest::Revoke {
            host,
            recovery: None
        }));

        self.attack(ATTACKS / 20);
        self.wait("end of the revoked member", Self::check_gone);

        let last = self.start_containers("last");
        self.containers.extend(last);
        self.wait("agreement after the revocation", Self::check_honest);
    }

    fn check_gone(&self) -> Result<(), String> {
        let revoked = name(self.hostile);
        for host in self.honest() {
            let daemon = &self.world.nodes[host];
            let networks = daemon.node().networks();
            let mut users = networks.all().iter().flat_map(|entry| &entry.users);
            let allowed = daemon.allowed.as_ref().unwrap();
            let ids = self
                .containers
                .iter()
                .map(|container| container.id.as_str());
            let mut answers =
                ids.flat_map(|id| daemon.zone().lookup(id, DOMAIN).unwrap_or_default());
            let mut labelled = self.world.nodes[self.hostile].containers.ports.values();

            let remains = [
                ("its topology", daemon.node().mesh().peer(revoked).is_some()),
                (
                    "its address space",
                    daemon.allocator().ring().owners().contains(&revoked),
                ),
                (
                    "its allowed addresses",
                    allowed.owners.values().any(|owner| *owner == revoked),
                ),
                ("its networks", users.any(|user| user.peer == revoked)),
                ("its names", answers.any(|answer| answer.origin == revoked)),
                (
                    "its labels",
                    labelled.any(|(_, address)| {
                        self.world.enforced_owner(host, *address) == Some("lasting")
                    }),
                ),
                (
                    "other owners than the admin",
                    allowed.owners != self.world.nodes[ADMIN].allowed.as_ref().unwrap().owners,
                ),
            ];

            if let Some((what, _)) = remains.iter().find(|(_, remains)| *remains) {
                return Err(format!("host{host} has {what}"));
            }
        }

        Ok(())
    }
}
