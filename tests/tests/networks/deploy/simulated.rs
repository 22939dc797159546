//! Sequences of the deployment's simulator, replayed on real engines, which keeps its model honest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Result, anyhow, ensure};
use serde_json::{Value, json};
use weave_deploy_sim::script::{self, Command, Files, Operation, ServiceState};
use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

const IMAGES: &str = r#"
for host in h1 h2; do for version in 1 2; do
    $host "docker import -c 'ENV IMAGE=db:$version' image.tar db:$version"
done; done
"#;
/// Prints `RELEASE` and `IMAGE`, and then each file with its content.
const LOOK: &str = r#"echo $RELEASE; echo $IMAGE; find /data /conf -type f 2>/dev/null | while read path; do echo "$path $(cat $path)"; done"#;

/// Returns the lab's name of one of the simulator's hosts.
fn lab_name(host: &str) -> String {
    host.replace("host", "h")
}

struct Replay<'a> {
    workstation: &'a Workstation<'a>,
    project: String,
    /// IDs of the containers that earlier commands have made.
    known: BTreeSet<String>,
}

impl Replay<'_> {
    fn run(&self, script: &str) -> Result<String> {
        let project = &self.project;

        self.workstation.run(&format!(
            "mkdir -p ../{project}; cd ../{project}; PROJECT={project}\n{script}"
        ))
    }

    fn write_project(&self, command: &Command) -> Result<()> {
        let mut model = command.project.clone();
        model["name"] = json!(self.project);

        let hosts = model["x-weave"]["hosts"].as_object().into_iter().flatten();
        model["x-weave"]["hosts"] = hosts
            .map(|(host, services)| (lab_name(host), services.clone()))
            .collect();
        for service in model["services"]
            .as_object_mut()
            .into_iter()
            .flat_map(|services| services.values_mut())
        {
            adapt(service);
        }

        let directory = self.workstation.directory().join(&self.project);
        for (path, content) in command
            .files
            .iter()
            .chain([(&"compose.yaml".into(), &model.to_string())])
        {
            let path = directory.join(path);
            fs::create_dir_all(path.parent().unwrap_or(Path::new(".")))?;
            fs::write(path, content)?;
        }
        self.run(
            "git diff --quiet HEAD 2>/dev/null && test -z \"$(git status --porcelain)\" || commit",
        )
        .map(drop)
    }

    fn execute(&mut self, command: &Command) -> Result<()> {
        self.write_project(command)?;

        let arguments = command.arguments.join(" ");
        self.run(&format!(
            "{} weave {arguments}",
            if command.succeeds { "" } else { "fails" }
        ))?;

        for (host, expected) in &command.servers {
            let found = self.observe(&lab_name(host), expected)?;
            ensure!(
                found == *expected,
                "after '{arguments}', {host} has {found:#?}, and the model {expected:#?}"
            );
        }
        Ok(())
    }

    /// A container that doesn't run can't be looked into, so only that and its ID are compared.
    fn observe(
        &mut self,
        host: &str,
        expected: &BTreeMap<String, ServiceState>,
    ) -> Result<BTreeMap<String, ServiceState>> {
        let format = r#"{{.ID}} {{.Label \"com.docker.compose.service\"}}"#;
        let listed = self.run(&format!(r#"{host} "docker ps -a --filter label=com.docker.compose.project=$PROJECT --format '{format}'""#))?;
        let mut found = BTreeMap::new();

        for (id, service) in listed.lines().filter_map(|line| line.split_once(' ')) {
            let is_replaced = self.known.insert(id.to_owned());
            let seen = self.run(&format!(
                "within {host} {service} 'test -z \"$BROKEN\" || exit; {LOOK}' || true"
            ))?;

            let mut lines = seen.lines().map(str::to_owned);
            let state = match (lines.next(), lines.next(), expected.get(service)) {
                (Some(release), Some(image), _) => {
                    let files: Files = lines
                        .filter_map(|line| {
                            line.split_once(' ')
                                .map(|(path, content)| (path.into(), content.to_owned()))
                        })
                        .collect();
                    ServiceState {
                        is_running: true,
                        release,
                        image,
                        is_replaced,
                        files,
                    }
                }
                (.., Some(modelled)) => ServiceState {
                    is_running: false,
                    is_replaced,
                    ..modelled.clone()
                },
                _ => {
                    return Err(anyhow!(
                        "{host} has a container of {service}, which the model lacks"
                    ));
                }
            };
            ensure!(
                found.insert(service.to_owned(), state).is_none(),
                "{service} has two containers on {host}"
            );
        }

        Ok(found)
    }
}

/// Gives a service the program that the model assumes, and a short time to prove itself.
fn adapt(service: &mut Value) {
    service["command"] = json!(["sh", "-c", "test -z \"$$BROKEN\" && exec sleep 1000"]);
    service["stop_signal"] = json!("SIGKILL");
    service["deploy"]["update_config"]["monitor"] = json!("2s");
}

#[test]
#[ignore = "needs root, Compose 2"]
fn real_engines_do_what_the_simulator_expects() {
    Plan::mesh(3).test("deploy-simulated", |lab| {
        let (workstation, _engines) = Workstation::with_servers(lab)?;
        workstation.run(IMAGES)?;

        for seed in 1..=4 {
            let mut replay = Replay {
                workstation: &workstation,
                project: format!("seed{seed}"),
                known: BTreeSet::new(),
            };

            for operation in script::calm(seed).map_err(|violation| anyhow!("{violation:?}"))? {
                match operation {
                    Operation::Command(command) => replay.execute(&command)?,
                    Operation::Write {
                        host,
                        service,
                        name,
                        content,
                    } => {
                        replay.run(&format!(
                            "within {} {service} 'printf {content} >/data/{name}'",
                            lab_name(&host)
                        ))?;
                    }
                }
            }
            replay.run("weave down --volumes")?;
        }
        Ok(())
    });
}
