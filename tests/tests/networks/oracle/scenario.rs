//! Random Compose projects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_tests::random::Random;

use super::dns::OUTSIDE_NAME;

/// Number of hosts over which the projects are spread.
pub const HOSTS: usize = 3;
/// Start of the names of all projects and networks.
pub const PREFIX: &str = "seed";
const PROJECTS: [&str; 2] = ["shop", "wiki"];
const SERVICES: [&str; 3] = ["db", "web", "api.v1"];
/// The second is also the name of a service, and the third that of a server outside the cluster.
const ALIASES: [&str; 3] = ["store", "db", OUTSIDE_NAME];
/// Port of the containers that publish one.
pub const PUBLISHED_PORT: u16 = 9000;
/// Key of the network that may have a static subnet.
const FIXED: &str = "front";
const LINK_ALIAS: &str = "upstream";
/// Key of the external network, which the projects of a seed share.
const SHARED: &str = "shared";
const NETWORKS: [&str; 4] = ["back", "default", "front", SHARED];

/// Projects of one seed.
pub struct Scenario {
    pub seed: u64,
    /// Name of the external network.
    pub external: String,
    pub projects: Vec<GeneratedProject>,
}

/// Compose project.
pub struct GeneratedProject {
    pub name: String,
    external: String,
    internal: BTreeSet<&'static str>,
    /// First three bytes of the subnet of [`FIXED`].
    subnet: Option<String>,
    /// Whether the networks are defined in an override file.
    has_override: bool,
    services: Vec<GeneratedService>,
}

struct GeneratedService {
    name: &'static str,
    /// Keys of its networks, each with its alias there.
    networks: BTreeMap<&'static str, Option<&'static str>>,
    /// Service that this one knows as [`LINK_ALIAS`].
    link: Option<&'static str>,
    depends_on: Option<&'static str>,
    /// Static address on [`FIXED`].
    address: Option<String>,
    publishes: bool,
    /// Index of the host of each replica.
    hosts: Vec<usize>,
}

fn index_below(random: &mut Random, limit: usize) -> usize {
    random.below(limit as u64) as usize
}

fn pick(random: &mut Random, choices: &[&'static str]) -> &'static str {
    choices[index_below(random, choices.len())]
}

impl Scenario {
    /// Returns the same projects whenever the seed is the same.
    pub fn generate(seed: u64) -> Self {
        let mut random = Random::new(seed);
        // Docker's resolver prefers networks by name. One of these sorts before the projects' own,
        // and one after.
        let external = format!("{PREFIX}{seed}-{}", pick(&mut random, &["edge", "zone"]));

        let mut projects = Vec::new();
        for (index, name) in (0..).zip(PROJECTS) {
            // Docker takes no subnets of its own from this block.
            let subnet = random
                .chance(70)
                .then(|| format!("172.16.{}", seed % 128 * 2 + index));
            projects.push(GeneratedProject::generate(
                &mut random,
                format!("{PREFIX}{seed}-{name}"),
                &external,
                subnet,
            ));
        }

        Self {
            seed,
            external,
            projects,
        }
    }

    /// Returns the number of containers in all projects.
    pub fn container_count(&self) -> usize {
        let services = self.projects.iter().flat_map(|project| &project.services);
        services.map(|service| service.hosts.len()).sum()
    }

    /// Returns the names that every container asks for.
    pub fn names(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::from([LINK_ALIAS.to_owned()]);
        names.extend(SERVICES.map(str::to_owned));
        names.extend(ALIASES.map(str::to_owned));

        for project in &self.projects {
            for service in &project.services {
                for key in service.networks.keys() {
                    names.insert(format!("{}.{}", service.name, project.network_name(key)));
                }
                // Compose numbers the replicas on each host from 1, so spreading them changes their
                // names.
                if service.replicas_on(service.hosts[0]) == service.hosts.len() {
                    names.insert(format!(
                        "{}-{}-{}",
                        project.name,
                        service.name,
                        service.hosts.len()
                    ));
                }
            }
        }

        names
    }
}

impl GeneratedProject {
    fn generate(random: &mut Random, name: String, external: &str, subnet: Option<String>) -> Self {
        let mut internal = BTreeSet::new();
        for (key, percent) in [("back", 60), ("front", 15)] {
            if random.chance(percent) {
                internal.insert(key);
            }
        }

        let mut names = SERVICES.to_vec();
        if random.chance(50) {
            names.remove(index_below(random, SERVICES.len()));
        }

        let mut services = Vec::new();
        for name in names {
            let mut service = GeneratedService::generate(random, name, &services);
            if service.hosts.len() == 1 && service.networks.contains_key(FIXED) && random.chance(70)
            {
                service.address = subnet
                    .as_ref()
                    .map(|subnet| format!("{subnet}.{}", 10 + services.len()));
            }

            // With several networks, Docker itself may publish at another address than that of the
            // host name.
            service.publishes = service.networks.len() == 1
                && service.networks.keys().all(|key| !internal.contains(key));
            services.push(service);
        }

        Self {
            name,
            external: external.to_owned(),
            internal,
            subnet,
            has_override: random.chance(50),
            services,
        }
    }

    fn network_name(&self, key: &str) -> String {
        if key == SHARED {
            self.external.clone()
        } else {
            format!("{}_{key}", self.name)
        }
    }

    fn services_on(&self, host: usize) -> impl Iterator<Item = &GeneratedService> {
        self.services
            .iter()
            .filter(move |service| service.hosts.contains(&host))
    }

    /// Returns the command that starts a host's part of the project; `None` if it has none.
    pub fn command_on(&self, host: usize) -> Option<String> {
        let names = self
            .services_on(host)
            .map(|service| service.name)
            .collect::<Vec<_>>()
            .join(" ");
        (!names.is_empty())
            .then(|| format!("weave-ctl compose setup {names}; docker compose up -d"))
    }

    /// Returns everyday commands, after which the same containers must run on a host.
    pub fn later_commands_on(&self, host: usize) -> Option<String> {
        let last = self.services_on(host).last()?;
        let mut commands = "weave-ctl compose setup; docker compose restart".to_owned();
        // Docker refuses a second container with a static address.
        if last.address.is_none() {
            commands += &format!("; docker compose run --rm {} sleep 0", last.name);
        }
        Some(commands)
    }

    /// Returns the command that starts the replicas of all hosts on one engine.
    pub fn command_on_bridges(&self) -> String {
        let mut command = "docker compose up -d".to_owned();
        for service in &self.services {
            command += &format!(" --scale {}={}", service.name, service.hosts.len());
        }
        command
    }

    /// Returns the names and texts of the Compose files.
    pub fn files(&self) -> Vec<(&'static str, String)> {
        let mut services = "services:\n".to_owned();
        services.extend(self.services.iter().map(GeneratedService::to_string));

        let mut networks = "networks:\n".to_owned();
        for key in NETWORKS {
            let internal = format!("internal: {}", self.internal.contains(key));
            let fields = match (key, &self.subnet) {
                // Most files do not declare it.
                ("default", _) => continue,
                (SHARED, _) => format!("external: true, name: {}", self.external),
                (FIXED, Some(net)) => format!(
                    "{internal}, ipam: {{config: [{{subnet: {net}.0/24, ip_range: {net}.128/25, gateway: {net}.9}}]}}"
                ),
                _ => internal,
            };
            networks += &format!("  {key}: {{{fields}}}\n");
        }

        if self.has_override {
            vec![
                ("compose.yaml", services),
                ("compose.override.yaml", networks),
            ]
        } else {
            vec![("compose.yaml", services + &networks)]
        }
    }
}

impl GeneratedService {
    fn generate(random: &mut Random, name: &'static str, earlier: &[Self]) -> Self {
        let mut networks = BTreeMap::new();
        for _ in 0..=random.below(3) {
            let key = pick(random, &NETWORKS);
            let alias = pick(random, &ALIASES);
            networks.insert(key, random.chance(30).then_some(alias));
        }

        let mut hosts = vec![index_below(random, HOSTS)];
        if random.chance(25) {
            hosts.push(index_below(random, HOSTS));
        }

        // Docker resolves a link to several replicas to an arbitrary one of them, which cannot be
        // compared.
        let target = earlier.iter().find(|other| other.hosts.len() == 1);
        let link = if random.chance(40) {
            target.map(|other| other.name)
        } else {
            None
        };

        Self {
            name,
            networks,
            link,
            depends_on: earlier.last().map(|other| other.name),
            address: None,
            publishes: false,
            hosts,
        }
    }

    fn replicas_on(&self, host: usize) -> usize {
        self.hosts.iter().filter(|other| **other == host).count()
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for project in &self.projects {
            for host in 0..HOSTS {
                if let Some(command) = project.command_on(host) {
                    writeln!(f, "# h{}: {command}", host + 1)?;
                }
            }
            for (name, text) in project.files() {
                writeln!(f, "# {}/{name}\n{text}", project.name)?;
            }
        }

        Ok(())
    }
}

impl fmt::Display for GeneratedService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  {}:", self.name)?;
        writeln!(f, "    image: box")?;
        writeln!(f, "    command: sleep 100000")?;
        writeln!(f, "    stop_signal: SIGKILL")?;
        writeln!(f, "    restart: always")?;
        writeln!(
            f,
            "    deploy: {{replicas: {}}}",
            self.replicas_on(self.hosts[0])
        )?;

        if let Some(other) = self.depends_on {
            writeln!(f, "    depends_on: [{other}]")?;
        }
        if self.publishes {
            writeln!(f, "    ports: ['{PUBLISHED_PORT}']")?;
        }
        if let Some(target) = self.link {
            writeln!(f, "    links: ['{target}:{LINK_ALIAS}']")?;
        }

        if self.networks == BTreeMap::from([("default", None)]) {
            return Ok(());
        }

        writeln!(f, "    networks:")?;
        for (key, alias) in &self.networks {
            writeln!(
                f,
                "      {key}:\n        aliases: [{}]",
                alias.unwrap_or_default()
            )?;
            if let (FIXED, Some(address)) = (*key, &self.address) {
                writeln!(f, "        ipv4_address: {address}")?;
            }
        }

        Ok(())
    }
}
