//! Random Compose projects.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use weave_tests::random::Random;

/// Number of hosts over which the projects are spread.
pub const HOSTS: usize = 3;
/// Start of the names of all projects and networks.
pub const PREFIX: &str = "seed";
const PROJECTS: [&str; 2] = ["shop", "wiki"];
const SERVICES: [&str; 3] = ["db", "web", "api"];
/// The second is also the name of a service.
const ALIASES: [&str; 2] = ["store", "db"];
const LINK_ALIAS: &str = "upstream";
/// Key of the external network, which the projects of a seed share.
const SHARED: &str = "shared";
const NETWORKS: [&str; 4] = ["back", "default", "front", SHARED];

/// Projects of one seed.
pub struct Scenario {
    pub seed: u64,
    /// Name of the external network.
    pub external: String,
    pub projects: Vec<Project>,
}

/// Compose project. It is displayed as its Compose file.
pub struct Project {
    pub name: String,
    external: String,
    internal: BTreeSet<&'static str>,
    services: Vec<Service>,
}

struct Service {
    name: &'static str,
    /// Keys of its networks, each with its alias there.
    networks: BTreeMap<&'static str, Option<&'static str>>,
    /// Service that this one knows as [`LINK_ALIAS`].
    link: Option<&'static str>,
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
        // Docker's resolver prefers networks by name. One of these sorts before the projects' own, and one after.
        let external = format!("{PREFIX}{seed}-{}", pick(&mut random, &["edge", "zone"]));
        let mut projects = Vec::new();
        for name in PROJECTS {
            projects.push(Project::generate(
                &mut random,
                format!("{PREFIX}{seed}-{name}"),
                &external,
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
                // Compose numbers the replicas on each host from 1, so spreading them changes their names.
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

impl Project {
    fn generate(random: &mut Random, name: String, external: &str) -> Self {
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
            let service = Service::generate(random, name, &services);
            services.push(service);
        }
        Self {
            name,
            external: external.to_owned(),
            internal,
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

    /// Returns the command that starts a host's part of the project; `None` if it has none.
    pub fn command_on(&self, host: usize) -> Option<String> {
        let mut options = String::new();
        let mut names = String::new();
        for service in &self.services {
            let count = service.replicas_on(host);
            if count == 0 {
                continue;
            }
            if count < service.hosts.len() {
                options += &format!(" --scale {}={count}", service.name);
            }
            names += &format!(" {}", service.name);
        }
        (!names.is_empty()).then(|| format!("docker compose up -d --no-deps{options}{names}"))
    }
}

impl Service {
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
        // Docker resolves a link to several replicas to an arbitrary one of them, which cannot be compared.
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
            writeln!(f, "# {}/compose.yaml", project.name)?;
            for host in 0..HOSTS {
                if let Some(command) = project.command_on(host) {
                    writeln!(f, "# h{}: {command}", host + 1)?;
                }
            }
            writeln!(f, "{project}")?;
        }
        Ok(())
    }
}

impl fmt::Display for Project {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "services:")?;
        for service in &self.services {
            write!(f, "{service}")?;
        }
        writeln!(f, "networks:")?;
        for key in NETWORKS {
            match key {
                // Most files do not declare it.
                "default" => {}
                SHARED => writeln!(f, "  {key}: {{external: true, name: {}}}", self.external)?,
                _ => writeln!(f, "  {key}: {{internal: {}}}", self.internal.contains(key))?,
            }
        }
        Ok(())
    }
}

impl fmt::Display for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "  {}:", self.name)?;
        writeln!(f, "    image: box")?;
        writeln!(f, "    command: sleep 100000")?;
        writeln!(f, "    stop_signal: SIGKILL")?;
        writeln!(f, "    restart: always")?;
        writeln!(f, "    deploy: {{replicas: {}}}", self.hosts.len())?;
        if let Some(target) = self.link {
            writeln!(f, "    links: ['{target}:{LINK_ALIAS}']")?;
        }
        if self.networks == BTreeMap::from([("default", None)]) {
            return Ok(());
        }
        writeln!(f, "    networks:")?;
        for (key, alias) in &self.networks {
            writeln!(f, "      {key}: {{aliases: [{}]}}", alias.unwrap_or_default())?;
        }
        Ok(())
    }
}
