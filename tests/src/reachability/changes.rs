//! Changes of a configuration: how they are drawn, and what they mean. [`super::site`] has their
//! commands.
//!
//! No draw may depend on which addresses weave allocates, or [`super::coverage`] would see other
//! changes than the lab.

use std::net::{Ipv4Addr, SocketAddrV4};

use anyhow::Result;

use super::PER_LAB;
use super::config::{
    ADMIN, AttachMethod, BRIDGED, Config, Container, DEFAULT, FLOATING, Firewall, HOSTS, MEMBER,
    METADATA, Membership, NAMED, NAMES, NAMESPACES, NETWORKS, PORTS, PROJECT, PUBLIC, SUBNETS,
    Service, ServiceKind, SubnetPresence, in_subnet, is_named, lan, on_docker0, on_gwbridge,
    uplink,
};
use super::rules::{Action, App, Direction, Peers, Policy, Rule, Tier};
use crate::random::Random;

pub(super) const APPS: [App; 3] = ["a", "b", "c"];
pub(super) const SERVICE_PORTS: [u16; 3] = [2000, 2001, 2002];
const MAX_CONTAINERS: usize = 6;
const MAX_POLICIES: u64 = 4;

/// Form in which a command names the target of a service.
#[derive(Clone, Copy, Debug)]
pub(super) enum TargetNaming {
    Ipv4,
    Ipv6,
    Both,
    /// As a container of the same host.
    Container(usize),
}

/// Something that an operator does on a host.
#[derive(Clone, Debug)]
pub(super) enum ConfigChange {
    /// Attaches a new container, or a known one again with another label, bandwidth limit and
    /// `--allow-source`. A new one that has an address gets that.
    Attach(Container),
    Detach(usize),
    /// Gives a container on a named network a name that the upstream resolvers have too.
    ClaimOutsideName(usize),
    Expose {
        subnet: usize,
        without_masquerade: bool,
    },
    Hide {
        subnet: usize,
    },
    AddService(Service, TargetNaming),
    RemoveService(Service),
    ApplyPolicy(usize, Policy),
    DeletePolicy(usize),
    Forwarding(bool),
    Firewall(Firewall),
    Restart {
        is_killed: bool,
    },
    /// Kills the daemon, which stays away until [`Self::Return`].
    Vanish,
    Return,
    /// Takes its weave network from a sandbox, without a command of weave. The model doesn't know
    /// what it reaches then, except that it is nothing unlisted, so it has to leave before the next
    /// probes.
    Disconnect(usize),
    /// Deletes weave's tables from the host's nftables.
    DeleteTables,
    /// Revokes the member. This cannot be undone, so it is the last change of a lab.
    Revoke,
}

impl ConfigChange {
    /// Returns whether the change takes away something that a sandbox's restriction might depend
    /// on.
    pub fn is_loss(&self) -> bool {
        matches!(
            self,
            Self::Detach(_) | Self::Disconnect(_) | Self::DeleteTables | Self::Restart { .. }
        )
    }
}

/// Place in which the changes of a seed are made.
pub(super) trait Stage {
    /// Returns the configuration that the changes so far have made.
    fn config(&self) -> &Config;
    /// Makes a change on a host, or tries one that the host may not make.
    fn change(&mut self, host: usize, change: &ConfigChange) -> Result<()>;
    /// Examines the present configuration. `seed` is for the random choices that the examination
    /// makes.
    fn examine(&mut self, seed: u64) -> Result<()>;
    /// Examines the traffic between containers while the member's daemon is away.
    fn examine_absence(&mut self) -> Result<()>;
    /// Examines only what WeaveDNS answers, and to whom.
    fn examine_names(&mut self) -> Result<()>;
}

impl Config {
    /// Returns whether a host may make a change (docs/reference/hosts.md). Otherwise its command
    /// must fail, without any effect.
    pub fn permits(&self, host: usize, change: &ConfigChange) -> bool {
        match change {
            ConfigChange::ApplyPolicy(..) | ConfigChange::DeletePolicy(_) => {
                host == ADMIN || self.membership != Membership::Keys
            }
            ConfigChange::Expose { subnet, .. } => self.may_join(host, *subnet),
            _ => true,
        }
    }

    /// Records a change. Addresses that weave allocates are entered afterwards.
    pub fn apply(&mut self, host: usize, change: &ConfigChange) {
        let this = &mut self.hosts[host];
        match change.clone() {
            ConfigChange::Attach(container) => {
                this.subnets[container.subnets[0]].is_gateway |=
                    container.method == AttachMethod::Cni;
                self.containers.insert(container.number, container);
            }
            ConfigChange::Detach(number) => {
                self.containers.remove(&number);
                self.claimant.take_if(|claimant| *claimant == number);
            }
            ConfigChange::ClaimOutsideName(number) => self.claimant = Some(number),
            ConfigChange::Expose {
                subnet,
                without_masquerade,
            } => {
                this.subnets[subnet].is_exposed = true;
                this.subnets[subnet].without_masquerade = without_masquerade;
            }
            ConfigChange::Hide { subnet } => {
                let before = this.subnets[subnet];
                this.subnets[subnet] = SubnetPresence {
                    is_gateway: before.is_gateway && before.is_exposed,
                    ..SubnetPresence::default()
                };
            }
            ConfigChange::AddService(service, _) => this.services.push(service),
            ConfigChange::RemoveService(service) => {
                this.services.retain(|other| other.port != service.port)
            }
            ConfigChange::ApplyPolicy(number, policy) => drop(self.policies.insert(number, policy)),
            ConfigChange::DeletePolicy(number) => drop(self.policies.remove(&number)),
            ConfigChange::Forwarding(is_on) => this.forwards = is_on,
            ConfigChange::Firewall(firewall) => this.firewall = firewall,
            ConfigChange::Restart { .. }
            | ConfigChange::Disconnect(_)
            | ConfigChange::DeleteTables => {}
            ConfigChange::Vanish => self.before_absence = Some(Box::new(self.clone())),
            ConfigChange::Return => self.before_absence = None,
            ConfigChange::Revoke => self.is_revoked = true,
        }
    }
}

fn is_service_target(config: &Config, container: &Container) -> bool {
    config
        .hosts
        .iter()
        .flat_map(|host| &host.services)
        .any(|service| container.addresses.contains(service.target.ip()))
}

/// Returns whether a container keeps the gateway of a named network in place. That gateway is
/// removed only some seconds after its last container, which is too long to wait for.
fn holds_named_gateway(container: &Container) -> bool {
    container.method == AttachMethod::Cni && is_named(container.subnets[0])
}

/// Returns whether a container that is attached by this method can be in both subnets.
fn can_combine(method: AttachMethod, first: usize, second: usize) -> bool {
    match method {
        AttachMethod::Command | AttachMethod::Proxy => second != first,
        AttachMethod::Plugin => NETWORKS[second] != NETWORKS[first],
        AttachMethod::Cni => false,
    }
}

/// Source of random configurations and changes.
pub(super) struct ConfigGenerator {
    pub random: Random,
    seed: u64,
    containers_drawn: usize,
}

impl ConfigGenerator {
    pub fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            seed,
            containers_drawn: 0,
        }
    }

    /// Returns one of the items; `None` if there is none.
    pub fn pick<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        let items: Vec<T> = items.into_iter().collect();
        let index = self.random.below(items.len().max(1) as u64);
        items.into_iter().nth(index as usize)
    }

    /// Returns one of the items with a probability of `percent` per cent.
    fn maybe<T>(&mut self, percent: u64, items: impl IntoIterator<Item = T>) -> Option<T> {
        let item = self.pick(items)?;
        self.random.chance(percent).then_some(item)
    }

    /// Returns a configuration with only what is chosen at launch.
    pub fn launch_options(&mut self) -> Config {
        let membership = match self.random.below(100) {
            0..15 => Membership::Open,
            15..30 => Membership::Password,
            _ => Membership::Keys,
        };
        let mut config = Config {
            membership,
            ..Config::default()
        };

        if membership == Membership::Keys {
            config.is_trusted = self.random.chance(50);
            config.scope = self.maybe(40, SUBNETS.into_iter().filter(|subnet| is_named(*subnet)));
        }

        // A scope comes from a token, and the recorded cluster has a password.
        config.began_as_weave_net =
            self.seed.is_multiple_of(2) && membership != Membership::Open && config.scope.is_none();
        // An engine and its containers take several times as long to start.
        config.hosts[MEMBER].has_engine = self.random.chance(30);
        for host in &mut config.hosts {
            host.no_fastdp = self.random.chance(15);
        }

        config
    }

    /// Takes a stage that has the [`Self::launch_options`] through all configurations of the seed.
    pub fn play(&mut self, stage: &mut impl Stage) -> Result<()> {
        for host in HOSTS {
            if let Some(firewall) = self.firewall(stage.config(), host) {
                stage.change(host, &firewall)?;
            }
            // Docker turns forwarding on, and many users expose each host right after the launch.
            let forwards = stage.config().hosts[host].has_engine || self.random.chance(70);
            stage.change(host, &ConfigChange::Forwarding(forwards))?;
            if self.random.chance(35) {
                let expose = ConfigChange::Expose {
                    subnet: 0,
                    without_masquerade: false,
                };
                stage.change(host, &expose)?;
            }
        }

        for number in 1..=PER_LAB {
            // The first four changes attach containers.
            let count = if number == 1 {
                7
            } else {
                2 + self.random.below(3)
            };
            for _ in 0..count {
                let (host, change) = self.change(stage.config());
                stage.change(host, &change)?;
            }
            stage.examine(self.random.below(1 << 32))?;
        }

        self.contest_names(stage)?;
        self.leave_member_behind(stage)?;
        self.take_away(stage)?;
        if stage.config().membership == Membership::Keys {
            stage.change(ADMIN, &ConfigChange::Revoke)?;
            stage.examine(self.random.below(1 << 32))?;
        }
        Ok(())
    }

    /// Has the member claim the name of another project's server, and an outside name, on a network
    /// that it shares with a client of that project. Draws nothing.
    fn contest_names(&mut self, stage: &mut impl Stage) -> Result<()> {
        // Such a policy may deny DNS.
        let policies = stage.config().policies.clone();
        for (number, _) in policies
            .iter()
            .filter(|(_, policy)| policy.tier == Tier::Admin)
        {
            stage.change(ADMIN, &ConfigChange::DeletePolicy(*number))?;
        }

        let config = stage.config();
        let shared = config.scope.unwrap_or(2);
        let victim = NAMESPACES[2];

        let mut server = self.container_with_exit(config, ADMIN);
        server.namespace = victim;

        let mut client = self.container_with_exit(config, ADMIN);
        client.namespace = victim;
        client.name = NAMES[1];
        client.subnets.push(shared);

        let mut thief = self.container_with_exit(config, MEMBER);
        thief.subnets = vec![shared];
        thief.eth0 = None;
        let claim = ConfigChange::ClaimOutsideName(thief.number);

        // With an engine, this one is on `docker_gwbridge`.
        let forger = self.container_with_exit(config, MEMBER);

        let all = [server, client, thief, forger];
        for container in &all {
            stage.change(container.host, &ConfigChange::Attach(container.clone()))?;
        }
        stage.change(MEMBER, &claim)?;
        stage.examine_names()?;

        for container in &all {
            stage.change(container.host, &ConfigChange::Detach(container.number))?;
        }

        Ok(())
    }

    /// Changes policies, labels and the holder of an address while the member's daemon is away, and
    /// restarts the admin's, in any order.
    fn leave_member_behind(&mut self, stage: &mut impl Stage) -> Result<()> {
        // The two hosts may disagree about the labels of a member with a scope.
        if stage.config().scope.is_some() {
            return Ok(());
        }
        // With dice of its own, this changes none of the other draws of a seed.
        let mut dice = Self::new(!self.seed);

        let [guarded, admitted, other] = APPS;
        let only_from = |app| {
            let rule = Rule {
                action: Action::Accept,
                peers: Peers::Containers(Some(app)),
                port: None,
            };
            let policy = Policy {
                tier: Tier::Namespace,
                subject: Some(guarded),
                direction: Direction::Ingress,
                rules: vec![rule],
            };
            ConfigChange::ApplyPolicy(MAX_POLICIES as usize, policy)
        };
        let mut new = |host, app| Container {
            app,
            ..self.container_with_exit(stage.config(), host)
        };
        let server = new(MEMBER, guarded);
        let clients = [(); 3].map(|()| new(ADMIN, admitted));
        // No policy selects the second, so only the old rules can tell that it must wait.
        let guests = [guarded, "guest"].map(|app| new(ADMIN, app));

        stage.change(ADMIN, &only_from(admitted))?;
        for container in clients.iter().chain([&server]) {
            stage.change(container.host, &ConfigChange::Attach(container.clone()))?;
        }
        stage.change(MEMBER, &ConfigChange::Vanish)?;
        stage.examine_absence()?;

        let [first, second, relabelled] =
            clients.map(|client| stage.config().containers[&client.number].clone());
        let succession = |client: &Container, guest: &Container| {
            let heir = Container {
                addresses: client.addresses.clone(),
                ..guest.clone()
            };
            vec![
                ConfigChange::Detach(client.number),
                ConfigChange::Attach(heir),
            ]
        };
        let mut steps = vec![
            succession(&first, &guests[0]),
            [vec![only_from(other)], succession(&second, &guests[1])].concat(),
            vec![ConfigChange::Attach(Container {
                app: other,
                ..relabelled.clone()
            })],
            vec![ConfigChange::Restart {
                is_killed: dice.random.chance(50),
            }],
        ];
        while let Some(index) = dice.pick(0..steps.len()) {
            for change in steps.swap_remove(index) {
                stage.change(ADMIN, &change)?;
            }
            stage.examine_absence()?;
        }

        stage.change(MEMBER, &ConfigChange::Return)?;
        for container in guests.iter().chain([&server, &relabelled]) {
            stage.change(container.host, &ConfigChange::Detach(container.number))?;
        }
        stage.change(ADMIN, &ConfigChange::DeletePolicy(MAX_POLICIES as usize))
    }

    /// Starts two sandboxes on the member. Takes away one of them, the other's network and the
    /// host's tables, in any order, and then the daemon.
    fn take_away(&mut self, stage: &mut impl Stage) -> Result<()> {
        stage.change(MEMBER, &ConfigChange::Forwarding(true))?;
        let sandboxes = [(); 2].map(|()| self.sandbox_with_exit(stage.config()));
        let [first, second] = sandboxes.each_ref().map(|sandbox| sandbox.number);
        for sandbox in sandboxes {
            stage.change(MEMBER, &ConfigChange::Attach(sandbox))?;
        }

        let mut losses = vec![
            ConfigChange::Detach(first),
            ConfigChange::Disconnect(second),
            ConfigChange::DeleteTables,
        ];
        while let Some(index) = self.pick(0..losses.len()) {
            stage.change(MEMBER, &losses.swap_remove(index))?;
        }

        let is_killed = self.random.chance(50);
        stage.change(MEMBER, &ConfigChange::Restart { is_killed })?;
        stage.change(MEMBER, &ConfigChange::Detach(second))
    }

    /// Returns a new sandbox for the member, which only its label keeps from the outside.
    fn sandbox_with_exit(&mut self, config: &Config) -> Container {
        Container {
            sandbox: Some(self.sandbox(0)),
            ..self.container_with_exit(config, MEMBER)
        }
    }

    /// Returns a new container on the default network, with an interface on one of Docker's
    /// bridges.
    fn container_with_exit(&mut self, config: &Config, host: usize) -> Container {
        self.containers_drawn += 1;
        let last = 100 + self.containers_drawn as u8;
        let (method, eth0) = if config.hosts[host].has_engine {
            (AttachMethod::Plugin, on_gwbridge(last))
        } else {
            (AttachMethod::Command, on_docker0(last))
        };

        Container {
            number: self.containers_drawn,
            host,
            method,
            app: APPS[0],
            subnets: vec![0],
            is_limited: false,
            namespace: PROJECT,
            name: NAMES[0],
            may_float: false,
            addresses: Vec::new(),
            eth0: Some(eth0),
            sandbox: None,
        }
    }

    /// Returns a change that is possible in this configuration, and its host. Half of those that
    /// aren't permitted are kept.
    fn change(&mut self, config: &Config) -> (usize, ConfigChange) {
        loop {
            let host = self.random.below(2) as usize;
            let Some(change) = self.try_change(config, host) else {
                continue;
            };
            if config.permits(host, &change) || self.random.chance(50) {
                return (host, change);
            }
        }
    }

    fn try_change(&mut self, config: &Config, host: usize) -> Option<ConfigChange> {
        let (this, subnet) = (&config.hosts[host], self.subnet(config));
        let own = config
            .containers
            .values()
            .filter(|container| container.host == host);
        let may_leave = |container: &&Container| {
            !is_service_target(config, container) && !holds_named_gateway(container)
        };
        let may_have_address = this.subnets[subnet].is_open() || this.has_weave_services();

        Some(match self.random.below(100) {
            _ if config.containers.len() < 4 => self.attach(config, host)?,
            0..6 if config.containers.len() < MAX_CONTAINERS => self.attach(config, host)?,
            6..10 => ConfigChange::Detach(self.pick(own.filter(may_leave))?.number),
            10..14 if !this.has_engine => ConfigChange::Attach(Container {
                app: self.pick(APPS)?,
                is_limited: self.random.chance(50),
                may_float: self.random.chance(50),
                ..self
                    .pick(own.filter(|container| container.method == AttachMethod::Command))?
                    .clone()
            }),
            14..24 if !this.subnets[subnet].is_exposed => ConfigChange::Expose {
                subnet,
                without_masquerade: self.random.chance(25),
            },
            24..31 if may_have_address && config.may_join(host, subnet) => {
                ConfigChange::Hide { subnet }
            }
            31..53 => self.service(config, host)?,
            53..61 => ConfigChange::RemoveService(*self.pick(&this.services)?),
            61..81 => ConfigChange::ApplyPolicy(
                self.random.below(MAX_POLICIES) as usize,
                self.policy(config)?,
            ),
            81..87 => ConfigChange::DeletePolicy(*self.pick(config.policies.keys())?),
            87..91 => ConfigChange::Forwarding(!this.forwards),
            91..95 => self.firewall(config, host)?,
            95.. => ConfigChange::Restart {
                is_killed: self.random.chance(50),
            },
            _ => return None,
        })
    }

    fn firewall(&mut self, config: &Config, host: usize) -> Option<ConfigChange> {
        let firewall = self.pick([Firewall::None, Firewall::Docker, Firewall::Ufw])?;
        (!config.hosts[host].has_engine).then_some(ConfigChange::Firewall(firewall))
    }

    /// Prefers the subnets that are in use, so that most containers have neighbours.
    fn subnet(&mut self, config: &Config) -> usize {
        let used = config
            .containers
            .values()
            .flat_map(|container| container.subnets.clone());
        self.pick(used.chain(SUBNETS)).unwrap_or_default()
    }

    /// Returns the subnets of a new container: `first`, and sometimes another one that its host may
    /// join.
    fn subnets(
        &mut self,
        config: &Config,
        host: usize,
        first: usize,
        method: AttachMethod,
    ) -> Vec<usize> {
        let mut subnets = vec![first];
        let permitted = SUBNETS
            .into_iter()
            .filter(|second| config.may_join(host, *second) && can_combine(method, first, *second));
        subnets.extend(self.maybe(30, permitted));
        subnets.sort_unstable();
        subnets
    }

    fn attach(&mut self, config: &Config, host: usize) -> Option<ConfigChange> {
        let (this, subnet) = (&config.hosts[host], self.subnet(config));
        if !config.may_join(host, subnet) {
            return None;
        }

        let method = if this.has_engine {
            self.pick([
                AttachMethod::Command,
                AttachMethod::Proxy,
                AttachMethod::Plugin,
                AttachMethod::Plugin,
            ])?
        } else {
            self.pick([
                AttachMethod::Command,
                AttachMethod::Command,
                AttachMethod::Command,
                AttachMethod::Cni,
            ])?
        };

        self.containers_drawn += 1;
        let subnets = self.subnets(config, host, subnet, method);
        let last = 100 + self.containers_drawn as u8;
        let eth0 = match method {
            AttachMethod::Command | AttachMethod::Proxy => {
                self.random.chance(50).then(|| on_docker0(last))
            }
            AttachMethod::Plugin => {
                let is_on = |network| subnets.iter().any(|subnet| NETWORKS[*subnet] == network);
                (is_on(DEFAULT) && !is_on(NAMED)).then(|| on_gwbridge(last))
            }
            AttachMethod::Cni => None,
        };

        let may_be_sandbox = match method {
            // The proxy refuses a sandbox with WEAVE_CIDR on Docker's default bridge.
            AttachMethod::Proxy => eth0.is_none(),
            // Before Docker 28, weave refuses a sandbox on a named network.
            AttachMethod::Plugin if this.has_engine_before(28) => {
                !subnets.iter().copied().any(is_named)
            }
            _ => true,
        };
        // A member with a scope mostly runs what it is meant to.
        let has_scope = host == MEMBER && config.scope.is_some();
        let namespace = if has_scope && self.random.chance(40) {
            PROJECT
        } else {
            self.pick(NAMESPACES)?
        };

        Some(ConfigChange::Attach(Container {
            number: self.containers_drawn,
            host,
            method,
            app: self.pick(APPS)?,
            subnets,
            is_limited: self.random.chance(20),
            namespace,
            name: self.pick(NAMES)?,
            may_float: self.random.chance(30),
            addresses: Vec::new(),
            eth0,
            sandbox: self
                .random
                .chance(20)
                .then(|| self.sandbox(subnet))
                .filter(|_| may_be_sandbox),
        }))
    }

    /// Returns the rules of a label `weave.egress` for a container in this subnet.
    fn sandbox(&mut self, subnet: usize) -> Policy {
        let blocks = [
            (PUBLIC, 32),
            (METADATA, 32),
            (uplink(0), 32),
            (on_docker0(0), 24),
            (in_subnet(subnet, 0), 24),
        ];

        let mut entries = Vec::new();
        for (network, prefix) in blocks {
            if self.random.chance(50) {
                entries.push(Rule {
                    action: Action::Pass,
                    peers: Peers::Block {
                        network,
                        prefix,
                        except: None,
                    },
                    port: self.maybe(40, PORTS),
                });
            }
        }
        Policy::sandbox(entries)
    }

    fn service(&mut self, config: &Config, host: usize) -> Option<ConfigChange> {
        use ServiceKind::{Export, Import, Published, Route};
        let (this, other) = (&config.hosts[host], &config.hosts[1 - host]);
        let is_free = |port: &u16| this.services.iter().all(|service| service.port != *port);
        let port = self.pick(SERVICE_PORTS.into_iter().filter(is_free))?;

        let kind = self.pick([Export, Export, Import, Import, Route, Route, Published])?;
        let is_in_reach = |container: &&Container| config.may_join(host, container.subnets[0]);
        let container = self.pick(config.containers.values().filter(is_in_reach))?;
        let mut naming = self.pick([
            TargetNaming::Ipv4,
            TargetNaming::Ipv6,
            TargetNaming::Both,
            TargetNaming::Both,
        ])?;
        let mut target = SocketAddrV4::new(container.addresses[0], self.pick(PORTS)?);

        match kind {
            Published if container.host != host => return None,
            Export
                if container.host == host
                    && container.subnets.len() == 1
                    && self.random.chance(50) =>
            {
                naming = TargetNaming::Container(container.number);
            }
            Import => {
                target.set_ip(self.pick([lan(0), lan(1), Ipv4Addr::LOCALHOST, *target.ip()])?)
            }
            Route => {
                let import = self.pick(
                    other
                        .services
                        .iter()
                        .filter(|service| service.kind == Import),
                )?;
                let subnets = SUBNETS
                    .into_iter()
                    .filter(|subnet| *subnet == 0 || other.subnets[*subnet].is_open());
                let subnet = self.pick(subnets.filter(|subnet| config.may_join(host, *subnet)))?;
                let address = other.subnets[subnet]
                    .address
                    .unwrap_or(in_subnet(subnet, FLOATING));
                target = SocketAddrV4::new(address, import.port);
            }
            Export | Published => {}
        }

        Some(ConfigChange::AddService(
            Service { kind, port, target },
            naming,
        ))
    }

    pub fn policy(&mut self, config: &Config) -> Option<Policy> {
        let tier = self.pick([
            Tier::Admin,
            Tier::Namespace,
            Tier::Namespace,
            Tier::Namespace,
            Tier::Baseline,
        ])?;
        let direction = self.pick([Direction::Ingress, Direction::Egress])?;
        let count = self.random.below(3) + u64::from(tier != Tier::Namespace);
        let rules = (0..count).map(|_| self.rule(config, tier, direction));

        Some(Policy {
            rules: rules.collect::<Option<_>>()?,
            tier,
            subject: self.maybe(70, APPS),
            direction,
        })
    }

    fn rule(&mut self, config: &Config, tier: Tier, direction: Direction) -> Option<Rule> {
        let is_cluster = tier != Tier::Namespace;
        let (container, host) = (
            self.pick(config.containers.values())?.addresses[0],
            self.pick(HOSTS)?,
        );

        let (network, prefix, inside) = self.pick([
            (Ipv4Addr::UNSPECIFIED, 0, Some(container)),
            (Ipv4Addr::UNSPECIFIED, 0, Some(lan(host))),
            (
                Ipv4Addr::from(container.to_bits() & !0xff),
                24,
                Some(container),
            ),
            (in_subnet(0, 0), 24, None),
            (
                Ipv4Addr::from(uplink(0).to_bits() & !0xff),
                24,
                Some(lan(host)),
            ),
            (lan(host), 32, None),
            (container, 32, None),
            (BRIDGED, 32, None),
            (on_docker0(0), 24, Some(BRIDGED)),
            (Ipv4Addr::UNSPECIFIED, 0, Some(METADATA)),
            (METADATA, 32, None),
            (PUBLIC, 32, None),
        ])?;

        // A ClusterNetworkPolicy has blocks only for egress, and no `except`.
        let peers = if self.random.chance(40) || (is_cluster && direction == Direction::Ingress) {
            Peers::Containers(self.maybe(75, APPS))
        } else {
            let has_exception = inside.is_some() && !is_cluster && self.random.chance(50);
            let except = if has_exception { inside } else { None };
            Peers::Block {
                network,
                prefix,
                except,
            }
        };

        let action = self.pick([Action::Accept, Action::Deny, Action::Deny, Action::Pass])?;
        Some(Rule {
            action: if is_cluster { action } else { Action::Accept },
            peers,
            port: self.maybe(40, [PORTS[0], PORTS[0], PORTS[1], SERVICE_PORTS[0]]),
        })
    }
}
