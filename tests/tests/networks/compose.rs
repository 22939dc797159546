//! `weave compose setup` with a project that has run before, and `doctor` on its volume (docs/reference/compose.md).

use anyhow::{Result, ensure};
use weave_tests::engine::{Engine, directory, need};
use weave_tests::lab::Plan;
use weave_tests::process::{LIMIT, wait_for};

const FILE: &str = "
services:
  db: {image: box, command: sleep 1000, stop_signal: SIGKILL, networks: [back], volumes: ['data:/data']}
  backup: {image: box, profiles: [tools], volumes: ['data:/data:ro']}
volumes:
  data: {}
networks:
  back:
    internal: true
    ipam: {config: [{subnet: 172.29.7.0/24}]}
";
/// Defines `compose` as the program that weave chooses.
const COMPOSE: &str = r#"compose() { if docker compose version >/dev/null 2>&1; then docker compose "$@"; else docker-compose "$@"; fi; }"#;

/// Runs a script in the project's directory, and returns all that it prints.
fn sh(engine: &Engine<'_>, script: &str) -> Result<String> {
    let project = directory(engine.host())?.join("shop");
    let weave = engine.host().binary().display();
    engine.host().sh(&format!(
        "set -e; exec 2>&1; {COMPOSE}; weave() {{ {weave} \"$@\"; }}; cd {}; {script}",
        project.display()
    ))
}

#[test]
#[ignore = "needs root"]
fn setup_moves_a_project_and_doctor_finds_its_split_volume() {
    Plan::mesh(2).test("setup", |lab| {
        need("docker-compose")?;
        let one = Engine::start(lab.host(1)?)?;
        let two = Engine::start(lab.host(2)?)?;
        let subnet = "--ipalloc-default-subnet=10.32.0.0/13";
        one.launch(&[subnet])?;
        two.launch(&[subnet, &one.host().address().to_string()])?;
        for engine in [&one, &two] {
            let project = directory(engine.host())?.join("shop");
            std::fs::create_dir_all(&project)?;
            std::fs::write(project.join("docker-compose.yml"), FILE)?;
        }

        let printed = sh(&one, "compose up --no-start db; weave compose setup")?;
        for part in [
            "docker-compose.override.yml",
            "shop_back, shop_default",
            "compose down",
            "172.29.7.0/24",
            "backup, db",
        ] {
            ensure!(printed.contains(part), "no {part} in {printed}");
        }
        sh(&one, "compose down; compose up -d db")?;

        // The user's override file stays, and the printed setting loads both.
        let script = "echo 'services: {db: {hostname: mine}}' >docker-compose.override.yml
            weave compose setup | grep -o 'COMPOSE_FILE=.*' >setting
            mv setting .env
            grep mine docker-compose.override.yml
            compose -p staging up -d db";
        sh(&two, script)?;
        wait_for("an internal network for each project name", LIMIT, || {
            let networks = one.host().report()?.networks;
            let exists = |name: &str| {
                networks
                    .iter()
                    .any(|network| network.name == name && network.internal)
            };
            Ok((exists("shop_back") && exists("staging_back")).then_some(()))
        })?;
        ensure!(
            !one.host()
                .weave(&["doctor", "--json"])?
                .stdout
                .contains("volume-split")
        );

        sh(&two, "compose up -d db")?;
        wait_for("the finding about the volume", LIMIT, || {
            let found = one.host().weave(&["doctor", "--json"])?.stdout;
            Ok((found.contains("volume-split") && found.contains("shop_data")).then_some(()))
        })
    });
}
