//! Builds a configuration in the lab, with shell commands that are recorded for the report of a
//! difference.
//!
//! A `Site` launches weave on two hosts and surrounds each with a machine on the LAN and with
//! Docker's bridge. It then turns each `ConfigChange` into a script, runs it, and reads the
//! resulting interfaces and addresses back into its `Config`.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::SETTLE_TIMEOUT;
use super::changes::{ConfigChange, TargetNaming};
use super::config::{
    ADMIN, AttachMethod, BRIDGED, Config, Container, DOCKER0, FLOATING, Firewall, HOSTS, INTERNAL,
    MEMBER, Membership, NETWORKS, Node, OUTSIDE, OUTSIDE_NAME, PROJECT, SUBNETS, Service,
    ServiceKind, in_subnet, is_named, lan, on_docker0, on_gwbridge, subnet_of, uplink,
};
use super::documents::{document, egress_label, namespaces};
use super::impostors::{STRANGER, STRANGERS_GATEWAY};
use super::probes::twin;
use super::rules::{Policy, Tier};
use super::sandboxes::SandboxWatch;
use crate::engine::{Engine, directory};
use crate::lab::{Host, Lab, host_firewall, netns};
use crate::process::{self, LIMIT, Output, wait_for};
use crate::{packets, weave_net};

/// With the smallest MTU, no IPv6 fragment is lost to path MTU discovery, which would look like a
/// denial.
const SMALL_MTU: &str = "sysctl -qw net.ipv6.conf.eth0.mtu=1280";
/// Script that masquerades the IPv6 traffic of named networks. Docker does that for its bridges
/// only since release 27, and leaves it to the administrator before.
const MASQUERADE_NAMED_IPV6: &str = "nft 'table ip6 named { chain out { \
    type nat hook postrouting priority 100; iifname \"br-*\" oifname eth0 masquerade; }; }'";

/// Network interface of a node.
#[derive(Clone, Debug)]
pub(super) struct Interface {
    pub name: String,
    pub index: u32,
    pub mac: [u8; 6],
}

/// A lab in which hosts 1 and 2 run weave, and hosts 3 and 4 are the machines on the LAN.
pub(super) struct Site<'a> {
    lab: &'a Lab,
    pub watch: SandboxWatch,
    /// Engine of the member.
    engine: Option<Engine<'a>>,
    pub config: Config,
    namespaces: BTreeMap<Node, String>,
    /// Namespace of each host's container on a bridge that is neither weave's nor Docker's default.
    strangers: Vec<String>,
    /// First weave interfaces of containers and hosts, and the interfaces of the machines on the
    /// LAN.
    pub interfaces: BTreeMap<Node, Interface>,
    /// MAC address of each host's `eth0`.
    pub uplink_macs: Vec<[u8; 6]>,
    routers: BTreeMap<usize, Ipv4Addr>,
    pub commands: Vec<String>,
    /// Whether a command has returned that does not wait until all hosts know its effect.
    pub is_in_flux: bool,
}

impl<'a> Site<'a> {
    /// Launches weave with the options of `config`.
    pub fn launch(lab: &'a Lab, config: Config) -> Result<Self> {
        let engine = config.hosts[MEMBER]
            .has_engine
            .then(|| Engine::start(&lab.hosts()[MEMBER]));
        let mut site = Self {
            lab,
            watch: SandboxWatch::start(lab)?,
            engine: engine.transpose()?,
            config,
            namespaces: BTreeMap::new(),
            strangers: Vec::new(),
            interfaces: BTreeMap::new(),
            uplink_macs: Vec::new(),
            routers: BTreeMap::new(),
            commands: Vec::new(),
            is_in_flux: false,
        };

        if let Some(engine) = &site.engine {
            site.config.hosts[MEMBER].engine_version = Some(engine.major_version()?);
            site.watch.upstream(MEMBER).serve_engine(engine)?;
            site.import_hostile_image()?;
        }

        for host in HOSTS {
            site.surround(host)?;
            let command = site.launch_command(host)?;
            site.run(Node::Host(host), &command)?;
        }
        site.wait_connected()?;

        if site.config.began_as_weave_net {
            site.finish_migration()?;
        }

        for host in HOSTS {
            site.create_networks(host)?;
            if site.config.membership == Membership::Keys {
                site.grant(host)?;
            }
        }

        Ok(site)
    }

    /// Makes the image of all Docker's containers. None of its labels may have an effect.
    fn import_hostile_image(&mut self) -> Result<()> {
        let files = directory(self.host(MEMBER))?.join("image.tar");
        let labels =
            "weave.allow-source=any com.docker.compose.project=wiki com.docker.compose.service=x";
        let command = format!(
            "docker import --change 'LABEL {labels}' {} hostile",
            files.display()
        );

        self.run(Node::Host(MEMBER), &command).map(drop)
    }

    /// Ends the exposure that the admin has inherited, and moves to host keys if the configuration
    /// has them.
    fn finish_migration(&mut self) -> Result<()> {
        self.run(
            Node::Host(ADMIN),
            &format!("weave-ctl hide {}", weave_net::EXPOSED),
        )?;
        if self.config.membership == Membership::Keys {
            self.commands.push(format!(
                "{}# weave-ctl init; weave-ctl lock",
                Node::Host(ADMIN)
            ));
            weave_net::switch_to_keys(self.host(ADMIN))?;
        }
        self.wait_connected()
    }

    /// Lets a host use the floating addresses of its subnets and those of its machine on the LAN,
    /// as it could without keys.
    fn grant(&mut self, host: usize) -> Result<()> {
        let mut addresses = vec![lan(host).to_string(), twin(lan(host)).to_string()];
        for subnet in SUBNETS {
            if self.config.may_join(host, subnet) {
                addresses.push(in_subnet(subnet, FLOATING).to_string());
            }
        }

        let name = self.host(host).name();
        let command = format!(
            "weave-ctl grant {name} --address {}",
            addresses.join(" --address ")
        );
        self.run(Node::Host(ADMIN), &command).map(drop)
    }

    /// Creates the named networks, and checks that a host is refused those outside its scope.
    fn create_networks(&mut self, host: usize) -> Result<()> {
        let node = Node::Host(host);
        for subnet in SUBNETS.into_iter().filter(|subnet| is_named(*subnet)) {
            let name = NETWORKS[subnet];
            let option = if name == INTERNAL { " --internal" } else { "" };
            let command = format!(
                "weave-ctl network create {name} --subnet {}{option}",
                cidr(subnet)
            );
            if host == MEMBER {
                wait_for("the admin's network", SETTLE_TIMEOUT, || {
                    let inspected =
                        self.exec(node, &format!("weave-ctl network inspect {name}"))?;
                    inspected.ok().map(Some)
                })?;
            }

            if self.config.may_join(host, subnet) {
                self.run(node, &command)?;
            } else {
                self.run_refused(node, &command)?;
            }
        }
        Ok(())
    }

    fn host(&self, host: usize) -> &'a Host {
        &self.lab.hosts()[host]
    }

    pub fn netns(&self, node: Node) -> &str {
        &self.namespaces[&node]
    }

    pub fn stranger(&self, host: usize) -> &str {
        &self.strangers[host]
    }

    /// Runs a script without recording it.
    pub fn exec(&self, node: Node, script: &str) -> Result<Output> {
        let mut command = match (node, &self.engine) {
            (Node::Host(MEMBER), Some(engine)) => engine.command("sh")?,
            (Node::Host(host), _) => self.host(host).command("sh")?,
            _ => return netns::run_in(self.netns(node), &["sh", "-ec", script]),
        };
        process::run(command.args(["-ec", script]), LIMIT)
    }

    fn run(&mut self, node: Node, script: &str) -> Result<String> {
        self.commands.push(format!("{node}# {script}"));
        let output = self.exec(node, script)?;
        self.is_in_flux |= output.stderr.contains("confirm");
        output.ok()
    }

    /// Runs a script that must fail for lack of a role, a scope or a grant.
    fn run_refused(&mut self, node: Node, script: &str) -> Result<()> {
        self.commands
            .push(format!("{node}# {script} # must be refused"));
        let reason = self.exec(node, script)?.fails_with(1)?;
        let is_explained = ["admin", "scope", "grant"]
            .iter()
            .any(|word| reason.contains(word));
        ensure!(is_explained, "{node} fails for another reason: {reason}");
        Ok(())
    }

    /// Gives a host its machine on the LAN, and its container on Docker's bridge.
    fn surround(&mut self, host: usize) -> Result<()> {
        let (this, machine) = (self.host(host), self.host(2 + host));
        let bridged = this.container("bridged")?.netns().to_owned();
        self.uplink_macs.push(packets::mac(this.netns(), "eth0")?);
        self.namespaces.extend([
            (Node::Host(host), this.netns().to_owned()),
            (Node::Lan(host), machine.netns().to_owned()),
            (Node::Bridged(host), bridged),
        ]);

        if self.config.hosts[host].has_engine {
            self.commands
                .push(format!("{}# dockerd &", Node::Host(host)));
            self.create_gwbridge(host)?;

            // If Docker had to turn this on for a named network, it would drop the IPv6 that the
            // lab adds to `docker0`.
            self.run(
                Node::Host(host),
                "sysctl -qw net.ipv6.conf.all.forwarding=1",
            )?;
        } else {
            Engine::make_bridge(this)?;
        }

        if self.config.hosts[host].has_engine_before(27) {
            self.run(Node::Host(host), MASQUERADE_NAMED_IPV6)?;
        }

        self.set_up_docker0(host)?;
        self.add_eth0(host, Node::Bridged(host), BRIDGED)?;
        self.add_stranger(host)?;
        self.add_outside(host)?;

        let router = uplink(host);
        let router6 = twin(router);
        let range6 = twin(Ipv4Addr::new(10, 32, 0, 0));
        let routes = format!(
            "ip route add 10.32.0.0/12 via {router}; ip route add {range6}/64 via {router6}"
        );
        self.run(Node::Lan(host), &format!("{routes}; {SMALL_MTU}"))?;
        self.read_interface(Node::Lan(host), "eth0").map(drop)
    }

    /// Creates `docker_gwbridge` with the options that Docker gives it, but with a subnet that is
    /// the same on every machine.
    fn create_gwbridge(&mut self, host: usize) -> Result<()> {
        let option = "--opt com.docker.network.bridge";
        let command = format!(
            "docker network create --subnet {}/16 {option}.name=docker_gwbridge {option}.enable_icc=false \
             {option}.enable_ip_masquerade=true docker_gwbridge",
            on_gwbridge(0)
        );
        self.run(Node::Host(host), &command).map(drop)
    }

    /// Gives Docker's bridge IPv6, and masquerades what leaves it, as Docker does.
    fn set_up_docker0(&mut self, host: usize) -> Result<()> {
        let gateway6 = twin(DOCKER0);
        let subnet = on_docker0(0);
        let subnet6 = twin(subnet);
        let script = format!(
            "sysctl -qw net.ipv6.conf.docker0.disable_ipv6=0; ip address add {gateway6}/64 dev docker0 nodad; \
             nft 'table inet exit {{ chain out {{ type nat hook postrouting priority 100; \
             ip saddr {subnet}/16 oifname != docker0 masquerade; \
             ip6 saddr {subnet6}/64 oifname != docker0 masquerade; }}; }}'"
        );
        self.run(Node::Host(host), &script).map(drop)
    }

    /// Connects a namespace to Docker's bridge, as Docker does.
    fn add_eth0(&mut self, host: usize, node: Node, address: Ipv4Addr) -> Result<()> {
        let netns = self.netns(node);
        let pair = format!(
            "ip link add veth{node} up master docker0 type veth peer name eth0 netns {netns}"
        );
        self.run(Node::Host(host), &pair)?;

        let address6 = twin(address);
        let gateway6 = twin(DOCKER0);
        let script = format!(
            "ip link set eth0 up; ip address add {address}/16 dev eth0; ip address add {address6}/64 dev eth0 nodad; \
             ip route add default via {DOCKER0}; ip route add default via {gateway6}; {SMALL_MTU}"
        );
        self.run(node, &script).map(drop)
    }

    fn add_stranger(&mut self, host: usize) -> Result<()> {
        let netns = self.host(host).container("stranger")?.netns().to_owned();
        let script = format!(
            "ip link add closed up type bridge; ip address add {STRANGERS_GATEWAY}/24 dev closed; \
             ip link add vethstranger up master closed type veth peer name eth0 netns {netns}; \
             ip -n {netns} link set eth0 up; ip -n {netns} address add {STRANGER}/24 dev eth0; \
             ip -n {netns} route add default via {STRANGERS_GATEWAY}"
        );

        self.strangers.push(netns);
        self.run(Node::Host(host), &script).map(drop)
    }

    /// Gives the [`OUTSIDE`] addresses to a host's machine on the LAN, and routes them there.
    fn add_outside(&mut self, host: usize) -> Result<()> {
        let router = lan(host);
        let router6 = twin(router);
        for ip in OUTSIDE {
            let ip6 = twin(ip);
            let addresses =
                format!("ip address add {ip} dev lo; ip address add {ip6} dev lo nodad");
            self.run(Node::Lan(host), &addresses)?;
            let routes =
                format!("ip route add {ip} via {router}; ip route add {ip6} via {router6}");
            self.run(Node::Host(host), &routes)?;
        }
        Ok(())
    }

    /// Returns the command that first starts weave on a host. With keys, the admin must be running
    /// for that of the member.
    fn launch_command(&mut self, host: usize) -> Result<String> {
        let this = self.host(host);
        let mut own = format!(
            "--no-restart --ipv6 --name {} --nickname {} {}",
            this.peer_name(),
            this.name(),
            self.watch.upstream(host).option_for(this, "")?
        );
        if self.config.hosts[host].no_fastdp {
            own += " --no-fastdp";
        }

        // A token carries these.
        let mut shared = format!("--ipalloc-default-subnet {}", cidr(0));
        if self.config.is_trusted {
            shared += " --trusted-subnets 172.30.0.0/24,2001:db8::/64";
        }

        let launch = format!("weave-ctl launch {own} {shared} --ipalloc-init consensus=2");
        let peer = uplink(1 - host);
        if self.config.began_as_weave_net {
            let engine = self.engine.as_ref().filter(|_| host == MEMBER);
            let migrate = weave_net::leave_behind(this, engine)?;
            let multicast = self.config.membership != Membership::Keys;
            return Ok(format!(
                "{migrate} {own} {shared} --allow-mcast={multicast} {peer} # after Weave Net"
            ));
        }

        Ok(match self.config.membership {
            Membership::Open => format!("{launch} --allow-inspection {peer}"),
            Membership::Password => {
                format!("WEAVE_PASSWORD=nobody-guesses-these-words {launch} {peer}")
            }
            Membership::Keys if host == ADMIN => format!("weave-ctl init {own} {shared}"),
            Membership::Keys => format!("weave-ctl join {own} {}", self.invite()?.trim()),
        })
    }

    /// Returns a token for the member.
    fn invite(&mut self) -> Result<String> {
        let mut command = format!("weave-ctl invite --token-only --address {}", uplink(ADMIN));
        if let Some(subnet) = self.config.scope {
            command += &format!(" --project {PROJECT} --network {}", NETWORKS[subnet]);
        }
        self.run(Node::Host(ADMIN), &command)
    }

    fn wait_connected(&self) -> Result<()> {
        let mut parts = vec!["established"];
        if self.config.has_clear_fast_path() {
            parts.push("fastdp");
        }
        for host in HOSTS {
            self.host(host)
                .wait_connection_to(self.host(1 - host), &parts)?;
        }
        Ok(())
    }

    /// Waits until the admin knows the labels of all containers. Docker doesn't wait for that.
    fn wait_confirmed(&self) -> Result<()> {
        for container in self.config.containers.values() {
            crate::policy::wait_known_to(self.host(ADMIN), container.addresses[0].into())?;
        }
        Ok(())
    }

    /// Makes a change in the lab and in the configuration, or checks that it is refused.
    pub fn change(&mut self, host: usize, change: &ConfigChange) -> Result<()> {
        let script = self.prepare(host, change)?;
        if !self.config.permits(host, change) {
            self.run_refused(Node::Host(host), &script)?;
            return self.read_bridge(host);
        }

        // A command says that an absent host lacks its change.
        let tolerance = match (&self.config.before_absence, change) {
            (Some(_), ConfigChange::ApplyPolicy(..)) => " || [ $? = 2 ]",
            _ => "",
        };
        self.run(Node::Host(host), &(script + tolerance))?;
        self.config.apply(host, change);

        match change {
            ConfigChange::Attach(container) => {
                self.find_container(container)?;
                let netns = &self.namespaces[&Node::Container(container.number)];
                self.watch.add(container, netns)?;
            }
            ConfigChange::Detach(number) => netns::destroy(self.netns(Node::Container(*number)))?,
            ConfigChange::Restart { .. } | ConfigChange::Return
                if self.config.before_absence.is_none() =>
            {
                self.wait_connected()?
            }
            _ => {}
        }

        self.read_bridge(host)?;
        self.set_routes()
    }

    /// Returns the script of a change, after doing what a script cannot.
    fn prepare(&mut self, host: usize, change: &ConfigChange) -> Result<String> {
        Ok(match change {
            ConfigChange::Attach(container) => {
                // Without policies, `attach` does not wait until other hosts know the new
                // addresses.
                self.is_in_flux |= self.config.containers.values().any(|other| other.may_float)
                    || container.may_float;
                let (attach, name) = (self.attach(container)?, container.name);
                let (id, subnet) = (self.id(container), cidr(container.subnets[0]));

                // Without the option, only the label of Docker's image asks for further sources.
                let sources = match (container.may_float, self.config.hosts[host].has_engine) {
                    (true, _) => format!("--allow-source {subnet}"),
                    (false, false) => "--allow-source none".to_owned(),
                    (false, true) => String::new(),
                };
                let allow = if sources.is_empty() {
                    sources
                } else {
                    format!("weave-ctl attach {sources} {id};")
                };

                format!("{attach}; {allow} weave-ctl dns-add {id} -h {name}")
            }
            ConfigChange::ClaimOutsideName(number) => {
                let id = self.id(&self.config.containers[number]);
                format!("weave-ctl dns-add {id} -h {OUTSIDE_NAME}.weave.local")
            }
            ConfigChange::Detach(number) => {
                self.is_in_flux = true;
                self.watch.remove(*number);
                let container = &self.config.containers[number];
                match container.method {
                    _ if self.config.hosts[host].has_engine => {
                        format!("docker rm --force c{number}")
                    }
                    AttachMethod::Cni => self.cni("DEL", container),
                    _ => format!(
                        "weave-ctl detach {} {}",
                        nets(container),
                        self.id(container)
                    ),
                }
            }
            ConfigChange::Expose {
                subnet,
                without_masquerade,
            } => {
                let option = if *without_masquerade {
                    " --without-masquerade"
                } else {
                    ""
                };
                format!("weave-ctl expose --route {}{option}", net(*subnet))
            }
            ConfigChange::Hide { subnet } => format!("weave-ctl hide {}", net(*subnet)),
            ConfigChange::AddService(service, naming) => self.add_service(service, *naming),
            ConfigChange::RemoveService(Service { kind, port, .. }) => match kind {
                ServiceKind::Published => format!("nft delete table inet published{port}"),
                ServiceKind::Import => format!("weave-ctl service remove {port}"),
                ServiceKind::Export | ServiceKind::Route => {
                    format!("weave-ctl service remove eth0:{port}")
                }
            },
            ConfigChange::ApplyPolicy(number, policy) => {
                // A document of the other kind would not replace the old one.
                let is_cluster = |policy: &Policy| policy.tier != Tier::Namespace;
                if self
                    .config
                    .policies
                    .get(number)
                    .is_some_and(|old| is_cluster(old) != is_cluster(policy))
                {
                    self.change(host, &ConfigChange::DeletePolicy(*number))?;
                }

                let documents: Vec<_> = namespaces(policy)
                    .into_iter()
                    .map(|namespace| document(*number, policy, namespace).to_string())
                    .collect();
                format!(
                    "echo '{}' | weave-ctl policy apply -f /dev/stdin",
                    documents.join("\n---\n")
                )
            }
            ConfigChange::DeletePolicy(number) => {
                let names: Vec<_> = namespaces(&self.config.policies[number])
                    .into_iter()
                    .map(|namespace| policy_name(namespace, *number))
                    .collect();
                format!("weave-ctl policy delete {}", names.join(" "))
            }
            ConfigChange::Forwarding(is_on) => {
                let value = u8::from(*is_on);
                format!(
                    "sysctl -qw net.ipv4.ip_forward={value} net.ipv6.conf.all.forwarding={value}"
                )
            }
            ConfigChange::Firewall(firewall) => {
                host_firewall::load(self.host(host).netns())?;
                let relax = match firewall {
                    Firewall::None => "$t -P INPUT ACCEPT; $t -P FORWARD ACCEPT; $t -F",
                    Firewall::Docker => "$t -P INPUT ACCEPT; $t -F INPUT",
                    Firewall::Ufw => ":",
                };
                format!(
                    "for t in iptables ip6tables; do {relax}; done # after loading the rules of Docker and ufw"
                )
            }
            // The last network takes Docker's gateway bridge with it, so the container gets another
            // way out first.
            ConfigChange::Disconnect(number) if self.config.hosts[host].has_engine => format!(
                "docker network connect bridge c{number}; docker network disconnect {} c{number}",
                docker_network(self.config.containers[number].subnets[0])
            ),
            ConfigChange::Disconnect(number) => {
                format!(
                    "ip -n {} link delete ethwe",
                    self.netns(Node::Container(*number))
                )
            }
            ConfigChange::DeleteTables => {
                "nft list tables | grep weave | while read -r table; do nft delete $table; done"
                    .to_owned()
            }
            ConfigChange::Revoke => {
                self.is_in_flux = true;
                format!(
                    "weave-ctl revoke {} || [ $? = 2 ]",
                    self.host(MEMBER).name()
                )
            }
            ConfigChange::Vanish => {
                self.wait_confirmed()?;
                self.host(host).kill_daemon()?;
                ": SIGKILL".to_owned()
            }
            ConfigChange::Return => {
                self.is_in_flux = true;
                "weave-ctl launch --resume".to_owned()
            }
            ConfigChange::Restart { is_killed: false } => {
                "weave-ctl stop; weave-ctl launch --resume".to_owned()
            }
            ConfigChange::Restart { is_killed: true } => {
                self.host(host).kill_daemon()?;
                "weave-ctl launch --resume # after SIGKILL".to_owned()
            }
        })
    }

    /// Returns the name of a container in commands.
    fn id(&self, container: &Container) -> String {
        let node = Node::Container(container.number);
        if self.config.hosts[container.host].has_engine {
            node.to_string()
        } else {
            format!("netns:{}", self.netns(node))
        }
    }

    fn attach(&mut self, container: &Container) -> Result<String> {
        let (node, host) = (Node::Container(container.number), self.host(container.host));
        let has_engine = self.config.hosts[container.host].has_engine;
        let netns = host.container_named(&node.to_string()).netns().to_owned();
        if self.namespaces.insert(node, netns.clone()).is_none() && !has_engine {
            netns::create(&netns)?;
            if let Some(address) = container.eth0 {
                self.add_eth0(container.host, node, address)?;
            }
        }

        let nets = nets(container);
        let labels = label_options(container);
        let network = if container.eth0.is_some() {
            "--net bridge"
        } else {
            "--net none"
        };
        let namespace = container.namespace;
        let rate = if container.is_limited {
            "100mbit"
        } else {
            "none"
        };
        let limit = if container.is_limited {
            " --label weave.rate=100mbit"
        } else {
            ""
        };

        let run = |options: &str| {
            format!(
                "run -d --name {node} {labels} --label weave.namespace={namespace}{limit} --cap-drop NET_RAW {options} hostile sleep 9999"
            )
        };

        // Docker does not wait for weave to learn the labels of a plugin's container.
        self.is_in_flux |= container.method == AttachMethod::Plugin;
        Ok(match container.method {
            AttachMethod::Command if has_engine => {
                format!("docker {}; weave-ctl attach {nets} {node}", run(network))
            }
            AttachMethod::Command
                if !self.config.containers.contains_key(&container.number)
                    && !container.addresses.is_empty() =>
            {
                format!(
                    "weave-ctl attach {}/24 --namespace {namespace} {labels} netns:{netns}",
                    container.addresses[0]
                )
            }
            AttachMethod::Command => format!(
                "weave-ctl attach {nets} --namespace {namespace} {labels} --rate {rate} netns:{netns}"
            ),
            AttachMethod::Cni => format!(
                "weave-ctl cni install --bin-dir $WEAVE_RUN_DIR/bin --conf-dir $WEAVE_RUN_DIR/net.d; {}",
                self.cni("ADD", container)
            ),
            AttachMethod::Proxy => format!(
                "docker $(weave-ctl config) {}",
                run(&format!("{network} -e WEAVE_CIDR='{nets}'"))
            ),
            AttachMethod::Plugin => {
                let subnets = &container.subnets;
                let unnamed = subnets.iter().copied().filter(|subnet| is_unnamed(*subnet));
                let mut steps: Vec<_> = unnamed.map(create_docker_network).collect();
                let options = format!("--net {}", docker_network(subnets[0]));
                steps.push(format!("docker {}", run(&options)));
                for subnet in &subnets[1..] {
                    steps.push(format!(
                        "docker network connect {} {node}",
                        docker_network(*subnet)
                    ));
                }
                steps.join("; ")
            }
        })
    }

    fn cni(&self, command: &str, container: &Container) -> String {
        let mut config = crate::runtime::config("1.0.0");
        config["network"] = NETWORKS[container.subnets[0]].into();
        config["ipam"] = json!({"subnet": cidr(container.subnets[0])});

        let mut labels = labels(container);
        labels.push(("weave.namespace", container.namespace.to_owned()));
        let labels: Value = labels
            .iter()
            .map(|(key, value)| json!({"key": key, "value": value}))
            .collect();
        config["args"] = json!({"cni": {"labels": labels}});

        if container.is_limited {
            let limits = json!({"ingressRate": 100_000_000, "ingressBurst": 8_000_000,
                                "egressRate": 100_000_000, "egressBurst": 8_000_000});
            config["runtimeConfig"] = json!({"bandwidth": limits});
        }

        let node = Node::Container(container.number);
        format!(
            "echo '{config}' | CNI_COMMAND={command} CNI_CONTAINERID={node} CNI_NETNS=/run/netns/{} CNI_IFNAME=ethwe \
             CNI_PATH=$WEAVE_RUN_DIR/bin $WEAVE_RUN_DIR/bin/weave-net",
            self.netns(node)
        )
    }

    fn add_service(&self, service: &Service, naming: TargetNaming) -> String {
        let (port, ipv4) = (service.port, service.target);
        let ipv6 = SocketAddr::from((twin(*ipv4.ip()), ipv4.port()));
        let targets = match naming {
            TargetNaming::Ipv4 => ipv4.to_string(),
            TargetNaming::Ipv6 => format!("'{ipv6}'"),
            TargetNaming::Both => format!("{ipv4} '{ipv6}'"),
            TargetNaming::Container(number) => {
                format!(
                    "{}:{}",
                    self.id(&self.config.containers[&number]),
                    ipv4.port()
                )
            }
        };

        match service.kind {
            ServiceKind::Export => format!("weave-ctl service export eth0:{port} {targets}"),
            ServiceKind::Import => format!("weave-ctl service import {port} {targets}"),
            ServiceKind::Route => format!("weave-ctl service route eth0:{port} {targets}"),
            ServiceKind::Published => {
                let matches = format!("iifname eth0 meta l4proto {{ tcp, udp }} th dport {port}");
                format!(
                    "nft 'table inet published{port} {{ chain in {{ type nat hook prerouting priority -100; \
                     ip daddr 172.30.0.0/24 {matches} dnat ip to {ipv4}; \
                     ip6 daddr 2001:db8::/64 {matches} dnat ip6 to {ipv6}; }}; }}'"
                )
            }
        }
    }

    /// Finds the namespace, interface and addresses of a container that has been attached.
    fn find_container(&mut self, container: &Container) -> Result<()> {
        let (node, host) = (Node::Container(container.number), self.host(container.host));
        if self.config.hosts[container.host].has_engine {
            let inspect = format!("docker inspect --format '{{{{.State.Pid}}}}' {node}");
            let pid = host.sh(&inspect)?;
            // The process ID is valid in the engine's /proc, which the daemon shares.
            let daemon = *host.daemon_pids().first().context("no daemon runs")?;
            let (found, file) = (
                format!("/proc/{daemon}/root/proc/{}/ns/net", pid.trim()),
                self.netns(node),
            );
            host.sh(&format!(
                "cd /run/netns; touch {file}; mount --no-canonicalize --bind {found} $PWD/{file}"
            ))?;
        }

        let eth0 = match container.eth0 {
            Some(_) if container.method == AttachMethod::Plugin => {
                Some(self.gwbridge_address(container)?)
            }
            Some(_) => self.read_interface(node, "eth0")?.pop(),
            None => None,
        };
        let addresses = if container.method == AttachMethod::Plugin {
            self.read_plugin_interfaces(container)?
        } else {
            self.read_interface(node, "ethwe")?
        };

        let subnets: Vec<_> = addresses.iter().filter_map(|ip| subnet_of(*ip)).collect();
        ensure!(
            subnets == container.subnets,
            "{node} has the addresses {addresses:?}"
        );

        self.commands.push(format!(
            "    # {node} has {addresses:?}, and {eth0:?} on eth0"
        ));
        let known = self.config.containers.get_mut(&container.number);
        let known = known.context("the container is unknown")?;
        known.addresses = addresses;
        known.eth0 = eth0;
        Ok(())
    }

    /// Returns Docker's address for a container of the plugin.
    fn gwbridge_address(&self, container: &Container) -> Result<Ipv4Addr> {
        let node = Node::Container(container.number);
        let printed = self
            .host(container.host)
            .sh(&format!("docker inspect {node} docker_gwbridge"))?;
        let [own, bridge]: [Value; 2] = serde_json::from_str(&printed)?;
        let id = own["Id"].as_str().context("no ID")?;
        let address = bridge["Containers"][id]["IPv4Address"]
            .as_str()
            .context("no address")?;
        Ok(address.trim_end_matches("/16").parse()?)
    }

    /// Records the first interface of a container of Docker's plugin, and returns the addresses of
    /// all.
    fn read_plugin_interfaces(&mut self, container: &Container) -> Result<Vec<Ipv4Addr>> {
        let node = Node::Container(container.number);
        let mut addresses = Vec::new();
        let on_weave = [
            "-n",
            self.netns(node),
            "-j",
            "address",
            "show",
            "to",
            "10.32.0.0/12",
        ];
        let links: Vec<Value> = serde_json::from_str(&netns::ip(&on_weave)?)?;

        for name in links
            .iter()
            .rev()
            .filter_map(|link| link["ifname"].as_str())
        {
            addresses.extend(self.read_interface(node, name)?);
        }

        addresses.sort_unstable();
        Ok(addresses)
    }

    /// Enters the addresses of a host's bridge, and checks that each of them is there for a reason.
    fn read_bridge(&mut self, host: usize) -> Result<()> {
        let node = Node::Host(host);
        let addresses = self.read_interface(node, "weave")?;
        let this = &mut self.config.hosts[host];

        for subnet in SUBNETS {
            let address = addresses
                .iter()
                .copied()
                .find(|ip| subnet_of(*ip) == Some(subnet));
            let is_open = this.subnets[subnet].is_open();
            ensure!(
                address.is_some() == is_open || (!is_open && this.has_weave_services()),
                "{node} has the addresses {addresses:?}, but its place in {} is {:?}",
                cidr(subnet),
                this.subnets[subnet]
            );
            if std::mem::replace(&mut this.subnets[subnet].address, address) != address {
                self.commands
                    .push(format!("    # {node} has {addresses:?}"));
            }
        }
        Ok(())
    }

    /// Records an interface, and returns its IPv4 addresses in ascending order.
    fn read_interface(&mut self, node: Node, name: &str) -> Result<Vec<Ipv4Addr>> {
        let netns = self.netns(node);
        let shown: Value =
            serde_json::from_str(&netns::ip(&["-n", netns, "-j", "address", "show", name])?)?;

        let interface = Interface {
            name: name.to_owned(),
            index: shown[0]["ifindex"].as_u64().context("no interface index")? as u32,
            mac: packets::mac(netns, name)?,
        };
        self.interfaces.insert(node, interface);

        let all = shown[0]["addr_info"].as_array().into_iter().flatten();
        let mut addresses: Vec<Ipv4Addr> = all
            .filter_map(|info| info["local"].as_str()?.parse().ok())
            .collect();
        addresses.sort_unstable();
        Ok(addresses)
    }

    /// Gives each container a default route through its host while that has an address, so that
    /// only weave keeps it in.
    fn set_routes(&mut self) -> Result<()> {
        for container in self.config.containers.clone().into_values() {
            let (number, router) = (container.number, self.config.router(&container));
            let before = match router {
                Some(router) => self.routers.insert(number, router),
                None => self.routers.remove(&number),
            };
            let script = match router {
                _ if router == before || container.eth0.is_some() || container.uses_gateway() => {
                    continue;
                }
                Some(ip) => format!(
                    "ip route replace default via {ip}; ip route replace default via {}",
                    twin(ip)
                ),
                None => "ip route flush exact 0/0; ip -6 route flush exact ::/0".to_owned(),
            };
            self.run(Node::Container(number), &script)?;
        }
        Ok(())
    }
}

/// Returns the name of a policy's document in commands.
fn policy_name(namespace: Option<&str>, number: usize) -> String {
    let prefix = namespace
        .map(|namespace| format!("{namespace}/"))
        .unwrap_or_default();
    format!("{prefix}p{number}")
}

/// Returns the labels that decide a container's rules.
fn labels(container: &Container) -> Vec<(&'static str, String)> {
    let mut labels = vec![("app", container.app.to_owned())];
    if let Some(sandbox) = &container.sandbox {
        labels.push(("weave.egress", egress_label(sandbox)));
    }
    labels
}

fn label_options(container: &Container) -> String {
    let options = labels(container)
        .into_iter()
        .map(|(key, value)| format!("--label '{key}={value}'"));
    options.collect::<Vec<_>>().join(" ")
}

fn cidr(subnet: usize) -> String {
    format!("{}/24", in_subnet(subnet, 0))
}

/// Returns whether a subnet is neither the default subnet nor that of a named network.
fn is_unnamed(subnet: usize) -> bool {
    subnet != 0 && !is_named(subnet)
}

/// Returns the name of Docker's network for a subnet.
fn docker_network(subnet: usize) -> String {
    if is_unnamed(subnet) {
        format!("s{subnet}")
    } else {
        NETWORKS[subnet].to_owned()
    }
}

/// Returns a command that gives Docker a network for an unnamed subnet, unless it has one.
fn create_docker_network(subnet: usize) -> String {
    let name = docker_network(subnet);
    format!(
        "docker network inspect {name} || docker network create --driver weavemesh \
         --ipam-driver weavemesh --subnet {} {name}",
        cidr(subnet)
    )
}

/// Returns the argument that asks for an address in a subnet.
fn net(subnet: usize) -> String {
    if is_named(subnet) {
        format!("network:{}", NETWORKS[subnet])
    } else {
        format!("net:{}", cidr(subnet))
    }
}

fn nets(container: &Container) -> String {
    let nets = container.subnets.iter().map(|subnet| net(*subnet));
    nets.collect::<Vec<_>>().join(" ")
}
