//! `weave compose up` and its companions, from a machine without Docker
//! (docs/reference/compose.md).
//!
//! A script stands in for `ssh`. It enters a host's namespaces, and can cut the connection after
//! any request.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use weave_tests::compose::{create_cluster, in_project, start_engines};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// `web` fails unless `db` is healthy and the migration has ended. It prints the mounted file once.
const FILE: &str = "
x-box: &box {image: box, stop_signal: SIGKILL}
services:
  db:
    <<: *box
    command: sh -c 'echo $$SECRET >>/data/rows; sleep 1; echo >/ready; exec sleep 1000'
    environment: {SECRET: '${SECRET}'}
    volumes: ['./data:/data']
    healthcheck: {test: [CMD, busybox, ls, /ready], interval: 200ms, retries: 100}
  migrate:
    <<: *box
    command: ping -c1 -w20 db
    depends_on: {db: {condition: service_healthy}}
  web:
    <<: *box
    command: sh -c 'busybox cat /page; exec sleep 1000'
    volumes: ['./page:/page:ro']
    depends_on: {migrate: {condition: service_completed_successfully}}
  wipe: {<<: *box, command: sh -c 'echo wiped >/data/rows', volumes: ['./data:/data'], profiles: [tools]}
x-weave:
  hosts: {h1: [migrate, web], h2: [db, wipe]}
";

/// Gets options, `--`, a host and a command. With `CUT`, the host gets only that many requests.
const SSH: &str = r#"#!/bin/sh
while [ "$1" != -- ]; do shift; done
host=$(dirname "$0")/$2
shift 2
[ -e "$host" ] || exit 255
[ -n "$CUT" ] || exec "$host" "$*"
busybox mkfifo "$host.$$"
exec 3<&0
sed -u -n "/./p" <&3 2>/dev/null | sed -u "${CUT}q" >"$host.$$" &
"$host" "$*" <"$host.$$"
exit 255
"#;

/// Machine with a Git checkout of the project.
struct DeployWorkstation<'a> {
    host: &'a Host,
    directory: PathBuf,
}

impl<'a> DeployWorkstation<'a> {
    fn new(host: &'a Host, engines: &[Engine<'_>]) -> Result<Self> {
        let laptop = Self {
            host,
            directory: directory(host)?,
        };
        fs::create_dir_all(laptop.directory.join("bin"))?;
        fs::create_dir_all(laptop.directory.join("shop"))?;

        laptop.install("ssh", SSH)?;
        for engine in engines {
            laptop.install(&engine.host().name(), &login_script(engine)?)?;
        }

        fs::write(laptop.directory.join("shop/compose.yaml"), FILE)?;
        laptop.expect(
            "echo first >page; git init -q; git add .; echo SECRET=local >.env",
            &[],
        )?;

        Ok(laptop)
    }

    fn install(&self, name: &str, script: &str) -> Result<()> {
        let path = self.directory.join("bin").join(name);
        fs::write(&path, script)?;

        Ok(fs::set_permissions(
            path,
            fs::Permissions::from_mode(0o755),
        )?)
    }

    /// Runs a script in the project's directory, which must print these parts in this order.
    fn expect(&self, script: &str, parts: &[&str]) -> Result<()> {
        let directory = self.directory.display();
        let printed = self.host.sh(&format!(
            "exec 2>&1; PATH={directory}/bin:$PATH; cd {directory}/shop; {script}"
        ))?;

        let mut rest = printed.as_str();
        for part in parts {
            let found = rest.split_once(part);
            ensure!(
                found.is_some(),
                "{script} should print {parts:?}:\n{printed}"
            );
            rest = found.unwrap_or_default().1;
        }

        Ok(())
    }
}

/// Returns a script that runs its argument as a login on the engine's host would.
fn login_script(engine: &Engine<'_>) -> Result<String> {
    let environment = engine.sh("export -p")?;
    let home = directory(engine.host())?;

    let command = engine.command("sh")?;
    let entry: Vec<_> = command
        .get_args()
        .map(|word| word.to_string_lossy())
        .collect();

    Ok(format!(
        "#!/bin/sh\n{environment}\nexport HOME={}\nexec nsenter --net {} -c \"$1\"\n",
        home.display(),
        entry.join(" ")
    ))
}

#[test]
#[ignore = "needs root, Compose 2"]
fn one_command_deploys_and_updates_a_project_on_all_its_hosts() {
    Plan::mesh(3).test("deploy", |lab| {
        let engines = start_engines(&lab.hosts()[..2])?;
        create_cluster(lab.host(3)?, &engines)?;
        let laptop = DeployWorkstation::new(lab.host(3)?, &engines)?;

        // Secrets are the hosts' own.
        laptop.expect(
            "! weave-ctl compose up",
            &["h1: The host lacks .env", "Nothing has changed"],
        )?;
        for engine in &engines {
            let shop = directory(engine.host())?.join("shop");
            fs::create_dir_all(&shop)?;
            fs::write(shop.join(".env"), "SECRET=host\n")?;
        }

        let order = [
            "create migrate, web",
            "db on h2",
            "migrate on h1",
            "web on h1",
            "shop is up",
        ];
        laptop.expect("weave-ctl compose up", &order)?;
        laptop.expect("weave-ctl compose ps", &["h1:", "shop-web-1", "h2:", "shop-db-1"])?;
        laptop.expect(
            "weave-ctl compose exec db sh -c 'echo \"it'\\''s $SECRET\"'",
            &["it's host"],
        )?;
        laptop.expect(
            "weave-ctl compose run --rm web sh -c 'exit 7' || echo status $?",
            &["status 7"],
        )?;

        // A changed file restarts only its service, wherever the connection is cut.
        for requests in 1..=7 {
            let script =
                format!("echo page{requests} >page; CUT={requests} weave-ctl compose up || echo cut");
            laptop.expect(&script, &[])?;

            let script = "weave-ctl compose up; weave-ctl compose logs";
            laptop.expect(script, &["keep db", "h1  web-1", &format!("| page{requests}")])?;
        }

        // A host's copy is not the source of a deployment.
        let printed = in_project(&engines[0], "shop", "! weave-ctl compose up 2>&1")?;
        ensure!(printed.contains("Deploy from the original"), "{printed}");

        // Two at once both succeed.
        let script = "echo last >page; weave-ctl compose up & weave-ctl compose up; wait $!";
        laptop.expect(script, &["Waiting for another command"])?;

        // The database neither moves nor doubles by accident, and a failure ends the deployment.
        let script = "sed -i 's/migrate, web]/db, migrate, web, wipe]/' compose.yaml; ! weave-ctl compose up";
        laptop.expect(script, &["--new-volumes db", "Nothing has changed"])?;

        let script =
            "git checkout compose.yaml; sed -i 's/ping -c1/ping --wrong/' compose.yaml; echo never >page
            ! weave-ctl compose up";
        laptop.expect(
            script,
            &["shop-migrate-1 has exited", "Done so far: copied files"],
        )?;
        laptop.expect("weave-ctl compose logs web", &["| last"])?;

        let rows = in_project(&engines[1], "shop", "cat data/rows")?;
        ensure!(rows.trim() == "host", "the database has {rows:?}");

        // A service is stopped where it runs, whatever the file says by now.
        let script = "git checkout compose.yaml; sed -i 's/h1: .migrate, web., h2: .db, wipe./h1: [db, migrate, web], h2: []/' compose.yaml
            weave-ctl compose stop db";
        laptop.expect(script, &["shop-db-1", "Stopped"])?;

        // The user's override file replaces weave's, and a missing file with variables is named.
        let script = "git checkout compose.yaml; echo 'services: {web: {env_file: web.env}}' >compose.override.yaml; touch web.env
            ! weave-ctl compose up; git add web.env; weave-ctl compose up";
        laptop.expect(script, &["h1: The host lacks web.env", "shop is up"])?;

        // A network gets other settings on all hosts at once.
        let script = "git checkout compose.yaml; echo 'networks: {default: {internal: true}}' >>compose.yaml
            ! weave-ctl compose up; weave-ctl compose down; weave-ctl compose up";
        laptop.expect(script, &["h1, h2: The network default", "shop is up"])?;
        ensure!(engines[0].sh("docker network inspect -f '{{.Internal}}' shop_default")?.trim() == "true");

        // Nothing stays on a host when the user leaves.
        let script = "weave-ctl compose logs -f web >logs & for _ in $(seq 600); do [ -s logs ] || sleep 0.1; done; kill $!";
        laptop.expect(script, &[])?;
        wait_for("the end of the logs", LIMIT, || {
            let pattern = "'compose.* shop .*logs -[f] web'";
            Ok(engines[0].sh(&format!("! pgrep -f {pattern}")).ok())
        })?;

        laptop.expect("weave-ctl compose down", &[])?;
        for engine in &engines {
            ensure!(engine.sh("docker ps --all --quiet")?.trim().is_empty());
        }
        Ok(())
    });
}
