//! Plain Compose as the judge: generated projects go through the same edits on one engine with
//! the deploying machine's Compose, and on two with weave.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::Path;

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

const NAMES: [&str; 5] = ["api", "cache", "db", "web", "worker"];
/// Texts that survive `.env` in single quotes, but not a careless copy.
const WORDS: [&str; 5] = [
    "plain",
    "two words",
    "a$b ${C} $$",
    "\"quoted\" #1",
    "größe",
];

/// Prints a line for each container of the project `$1` on the hosts that follow: its service, its
/// ID, and all that it was given.
const OBSERVE: &str = r#"
SETTINGS='{{with .HostConfig}}{{json .Ulimits}} {{.MemorySwap}} {{json .Devices}} {{.ExtraHosts}} {{.Tmpfs}} {{.Sysctls}} {{.GroupAdd}}{{end}}'
observe() {
    name=$1; shift
    for host; do $host "docker ps -q --filter label=com.docker.compose.project=$name | while read id; do
        echo \$(docker inspect -f '{{index .Config.Labels \"com.docker.compose.service\"}}' \$id) \$id \$(
            docker inspect -f '{{json .Config.Cmd}} $SETTINGS' \$id; docker exec -i \$id sh <$PWD/../look)
    done"; done
}
"#;
const LOOK: &str = r#"
env | grep -v -e ^HOSTNAME= -e ^_= | sort
find /built /mounted /run/secrets /config /hooked 2>/dev/null | sort | while read path; do
    stat -c '%N %F' "$path"; [ -L "$path" ] || [ -d "$path" ] || { stat -c %a "$path"; cat "$path"; }
done
"#;

const STAGED: &str = r#"
FROM box AS wanted
ARG TEXT
COPY --from=more . /built
RUN --network=none --mount=type=secret,id=token echo "$TEXT" | busybox cat - /run/secrets/token >/built/text
FROM missing
"#;

#[derive(Clone, Debug, PartialEq)]
struct Service {
    host: &'static str,
    replicas: u8,
    /// Where its settings come from.
    inputs: Vec<Input>,
    argument: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Input {
    DotEnv,
    Shell,
    EnvFile,
    Directory,
    ParentFile,
    Secret,
    InlineConfig,
    Build,
    /// A build with arguments, a target, a secret and a further context.
    StagedBuild,
    Limits,
    HostSettings,
    Hook,
}

const INPUTS: [Input; 12] = {
    use Input::*;
    [
        DotEnv,
        Shell,
        EnvFile,
        Directory,
        ParentFile,
        Secret,
        InlineConfig,
        Build,
        StagedBuild,
        Limits,
        HostSettings,
        Hook,
    ]
};

#[derive(Clone, Debug)]
struct Project {
    services: BTreeMap<&'static str, Service>,
    /// The version of each input, from which its content follows.
    versions: BTreeMap<Input, usize>,
}

impl Service {
    fn generate(random: &mut StdRng) -> Self {
        Self {
            host: if random.random() { "h1" } else { "h2" },
            replicas: random.random_range(1..=2),
            inputs: INPUTS
                .into_iter()
                .filter(|_| random.random_bool(0.4))
                .collect(),
            argument: random.random_range(1000..9999),
        }
    }
}

impl Project {
    fn generate(random: &mut StdRng) -> Self {
        Self {
            services: NAMES[..3]
                .iter()
                .map(|name| (*name, Service::generate(random)))
                .collect(),
            versions: INPUTS
                .into_iter()
                .map(|input| (input, random.random_range(0..9)))
                .collect(),
        }
    }

    fn edit(&mut self, random: &mut StdRng) {
        let name = *NAMES.choose(random).unwrap();
        let fresh = Service::generate(random);
        let count = self.services.len();

        match (random.random_range(0..8), self.services.get_mut(name)) {
            (0..=3, _) => {
                *self
                    .versions
                    .get_mut(INPUTS.choose(random).unwrap())
                    .unwrap() += 1
            }
            (4, Some(service)) => service.host = fresh.host,
            (5, Some(service)) => service.replicas = fresh.replicas,
            (6, Some(_)) if count > 1 => drop(self.services.remove(name)),
            _ => drop(self.services.insert(name, fresh)),
        }
    }

    fn text(&self, input: Input) -> String {
        let version = self.versions[&input];

        format!("{} {version}", WORDS[version % WORDS.len()])
    }

    /// Returns whether a service's containers have no reason to be replaced since `before`.
    fn keeps(&self, before: &Self, name: &str) -> bool {
        let (Some(new), Some(old)) = (self.services.get(name), before.services.get(name)) else {
            return false;
        };

        new == old
            && new
                .inputs
                .iter()
                .all(|input| self.versions[input] == before.versions[input])
    }

    fn definition(&self, service: &Service) -> Value {
        let mut definition = json!({
            "image": "box",
            "command": ["sleep", service.argument.to_string()],
            "stop_signal": "SIGKILL",
            "network_mode": "none",
            "deploy": {"replicas": service.replicas, "update_config": {"monitor": "500ms"}},
        });

        let mut add = |key: &str, item: Value| match definition[key].as_array_mut() {
            Some(items) => items.push(item),
            None => definition[key] = json!([item]),
        };
        for input in &service.inputs {
            match input {
                Input::DotEnv => add("environment", json!("INTERPOLATED=<${FROM_FILE}> $$kept")),
                Input::Shell => add("environment", json!("FROM_SHELL")),
                Input::EnvFile => add("env_file", json!("service.env")),
                Input::Directory => add("volumes", json!("./site:/mounted/site:ro")),
                Input::ParentFile => add("volumes", json!("../parent.conf:/mounted/parent:ro")),
                Input::Secret => add("secrets", json!("key")),
                Input::InlineConfig => add("configs", json!({"source": "config", "mode": 0o440})),
                _ => {}
            }
        }

        for (key, value) in service
            .inputs
            .iter()
            .flat_map(|input| self.keys_for(*input))
        {
            definition[key] = value;
        }
        if !definition["build"].is_null() {
            definition["image"] = json!(format!("built-{}", service.argument));
        }
        definition
    }

    /// Returns the keys of a service that an input has to itself.
    fn keys_for(&self, input: Input) -> Vec<(&'static str, Value)> {
        let version = self.versions[&input];
        let text = self.text(input).replace('$', "$$");

        match input {
            Input::Build => vec![("build", json!("image"))],
            Input::StagedBuild => vec![(
                "build",
                json!({"context": "staged", "target": "wanted", "args": {"TEXT": text}, "secrets": ["token"], "additional_contexts": {"more": "more"}}),
            )],
            Input::Limits => vec![
                ("ulimits", json!({"core": {"soft": 0, "hard": version}})),
                ("mem_limit", json!("1g")),
                ("memswap_limit", json!(-1)),
            ],
            Input::HostSettings => vec![
                (
                    "devices",
                    json!([format!("/dev/null:/dev/null{version}:rw")]),
                ),
                ("extra_hosts", json!(["other:192.0.2.9"])),
                ("group_add", json!([version])),
                ("sysctls", json!({"kernel.msgmax": 9000 + version})),
                ("tmpfs", json!(["/scratch:size=1m"])),
            ],
            Input::Hook => vec![(
                "post_start",
                json!([{"command": ["sh", "-c", "echo \"$$TEXT\" >/hooked"], "environment": {"TEXT": text}}]),
            )],
            _ => Vec::new(),
        }
    }

    fn write(&self, directory: &Path) -> Result<()> {
        let mut hosts = json!({"h1": [], "h2": []});
        let mut services = json!({});
        for (name, service) in &self.services {
            hosts[service.host]
                .as_array_mut()
                .unwrap()
                .push(json!(name));
            services[name] = self.definition(service);
        }

        let model = json!({
            "services": services,
            "secrets": {"key": {"file": "key"}, "token": {"file": "more/token"}},
            "configs": {"config": {"content": self.text(Input::InlineConfig).replace('$', "$$")}},
            "x-weave": {"hosts": hosts},
        });

        for name in ["staged", "more"] {
            fs::create_dir_all(directory.join(name))?;
        }
        for (name, text) in [
            ("staged/Dockerfile", STAGED.to_owned()),
            ("more/token", "token".to_owned()),
            ("compose.yaml", model.to_string()),
            (
                ".env",
                format!("FROM_FILE='{}'\r\n", self.text(Input::DotEnv)),
            ),
            (
                "service.env",
                format!("OWN='{}'\n", self.text(Input::EnvFile)),
            ),
            ("key", self.text(Input::Secret)),
            ("../parent.conf", self.text(Input::ParentFile)),
            ("../shell", self.text(Input::Shell)),
        ] {
            fs::write(directory.join(name), text)?;
        }

        write_tree(&directory.join("site"), self.versions[&Input::Directory])?;
        write_tree(&directory.join("image"), self.versions[&Input::Build])?;
        fs::write(
            directory.join("image/Dockerfile"),
            "FROM box\nCOPY . /built\n",
        )?;
        Ok(fs::write(
            directory.join("image/.dockerignore"),
            "**/*.log\n!deep/kept.log\n",
        )?)
    }
}

/// Writes a directory in which each version changes only one thing: a mode, a link, or a name.
fn write_tree(directory: &Path, version: usize) -> Result<()> {
    let _ = fs::remove_dir_all(directory);
    fs::create_dir_all(directory.join("deep/empty"))?;

    for name in [
        "script",
        "a.log",
        "deep/b.log",
        "deep/kept.log",
        &format!("deep/file {}", version / 3),
    ] {
        fs::write(directory.join(name), name)?;
    }
    symlink(
        format!("target{}", (version + 1) / 3),
        directory.join("link"),
    )?;

    let mode = [0o644, 0o755][version.div_ceil(3) % 2];
    Ok(fs::set_permissions(
        directory.join("script"),
        fs::Permissions::from_mode(mode),
    )?)
}

/// A container: its service, all that it was given, and its ID.
type Observed = (String, String, String);

fn observe(workstation: &Workstation<'_>, arguments: &str) -> Result<Vec<Observed>> {
    let printed = workstation.run(&format!("{OBSERVE}\nobserve {arguments}"))?;

    let mut containers = Vec::new();
    for line in printed.lines() {
        if let [service, id, given] = line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            containers.push((service.to_owned(), given.to_owned(), id.to_owned()));
        }
    }

    containers.sort();
    Ok(containers)
}

fn compare(workstation: &Workstation<'_>, seed: u64, steps: usize) -> Result<()> {
    let random = &mut StdRng::seed_from_u64(seed);
    let mut project = Project::generate(random);
    let mut before: Option<(Project, Vec<Observed>)> = None;

    for step in 0..steps {
        project.write(&workstation.directory().join("shop"))?;

        // Compose has to be told to notice changed files.
        workstation.run(&format!(
            r#"export FROM_SHELL="$(cat ../shell)"
            DOCKER_HOST=$(h3 'echo $DOCKER_HOST') docker compose -p judge up -d --build --force-recreate --remove-orphans
            weave -p seed{seed} up"#
        ))?;

        let expected = observe(workstation, "judge h3")?;
        let found = observe(workstation, &format!("seed{seed} h1 h2"))?;
        let given = |containers: &[Observed]| -> Vec<_> {
            containers
                .iter()
                .map(|(service, given, _)| format!("{service} {given}"))
                .collect()
        };

        let count: usize = project
            .services
            .values()
            .map(|service| usize::from(service.replicas))
            .sum();
        ensure!(
            expected.len() == count && given(&found) == given(&expected),
            "seed {seed}, step {step}: {project:#?}\nCompose: {expected:#?}\nweave: {found:#?}"
        );

        if let Some((earlier, containers)) = &before {
            for container in containers
                .iter()
                .filter(|(service, ..)| project.keeps(earlier, service))
            {
                ensure!(
                    found.contains(container),
                    "seed {seed}, step {step}: {} was recreated",
                    container.0
                );
            }
        }

        before = Some((project.clone(), found));
        (0..3).for_each(|_| project.edit(random));
    }

    workstation
        .run(&format!("weave -p seed{seed} down"))
        .map(drop)
}

/// `preparation` is a script that chooses the versions of Compose.
fn run(name: &str, preparation: &str, containerd_stores: &[&str], seeds: Range<u64>, steps: usize) {
    Plan::mesh(4).test(name, |lab| {
        let (workstation, _engines) = match containerd_stores {
            [] => Workstation::with_servers(lab)?,
            named => Workstation::with_containerd_store_on(lab, named)?,
        };
        fs::write(workstation.directory().join("look"), LOOK)?;
        // The judge has one engine, on which a name means one image.
        workstation.run(&format!(
            "{preparation}\nh1 'docker save box' | h2 'docker load'"
        ))?;

        seeds
            .clone()
            .try_for_each(|seed| compare(&workstation, seed, steps))
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_project_runs_as_with_compose_through_its_edits() {
    run("deploy-judge", "", &[], 1..2, 4);
}

#[test]
#[ignore = "needs root, Compose 2, other versions of Compose, Docker 28"]
fn projects_of_compose_5_run_the_same_on_servers_with_2() {
    run("deploy-judge-5-2", "compose 5 here", &["h1"], 2..4, 5);
}

#[test]
#[ignore = "needs root, Compose 2, other versions of Compose, Docker 28"]
fn projects_of_compose_2_run_the_same_on_servers_with_5() {
    run("deploy-judge-2-5", "compose 5 h1 h2", &["h2"], 4..6, 5);
}
