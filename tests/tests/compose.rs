//! Test of the Compose file in docs/reference/compose.md, unchanged, on three Docker engines.

use anyhow::{Context, Result, ensure};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

const PAGE: &str = include_str!("../../docs/reference/compose.md");
/// Script that creates images with the names in the Compose file. Their first process ends on
/// SIGTERM.
const IMAGES: &str = r#"
for name in nginx postgres redis; do
    docker import --change 'CMD ["sh", "-c", "trap exit TERM; sleep 100000 & wait"]' "$1/image.tar" $name || exit 1
done"#;

/// Docker host on which a user follows docs/reference/compose.md.
struct ComposeServer<'a> {
    engine: Engine<'a>,
    /// Directory of the Compose file.
    project: String,
}

impl<'a> ComposeServer<'a> {
    fn start(lab: &'a Lab, number: usize) -> Result<Self> {
        let host = lab.host(number)?;
        let engine = Engine::start(host)?;
        engine.install_compose()?;

        let directory = directory(host)?;
        host.exec(&["sh", "-c", IMAGES, "sh", &directory.display().to_string()])?
            .ok()?;

        let (_, rest) = PAGE
            .split_once("```yaml\n")
            .context("docs/reference/compose.md contains no Compose file")?;
        let (text, _) = rest
            .split_once("```")
            .context("the Compose file in docs/reference/compose.md has no end")?;

        let project = directory.join("shop");
        std::fs::create_dir_all(&project)?;
        let file = project.join("docker-compose.yml");
        std::fs::write(&file, text)?;
        Ok(Self {
            engine,
            project: project.display().to_string(),
        })
    }

    /// Runs `docker compose ARGS…`.
    fn compose(&self, args: &[&str]) -> Result<String> {
        self.engine.sh(&format!(
            "cd '{}'; docker compose {}",
            self.project,
            args.join(" ")
        ))
    }

    /// Returns the IDs of the service's containers on this host.
    fn containers(&self, service: &str) -> Result<Vec<String>> {
        let label = format!("label=com.docker.compose.service={service}");
        let printed = self
            .engine
            .docker(&["ps", "--quiet", "--filter", &label])?
            .ok()?;
        Ok(printed.lines().map(str::to_owned).collect())
    }

    fn inspect(&self, container: &str, format: &str) -> Result<String> {
        let printed = self
            .engine
            .docker(&["inspect", "--format", format, container])?;
        Ok(printed.ok()?.trim().to_owned())
    }

    fn addresses(&self, service: &str) -> Result<Vec<String>> {
        let format = "{{.NetworkSettings.Networks.shop_default.IPAddress}}";
        let containers = self.containers(service)?;
        let mut found: Vec<String> = containers
            .iter()
            .map(|id| self.inspect(id, format))
            .collect::<Result<_>>()?;

        // No addresses would make `wait_found` wait for an unknown name.
        ensure!(!found.is_empty(), "{service} does not run");
        found.sort_unstable();
        Ok(found)
    }

    /// Waits until each container of `service` resolves `name` to exactly these IPv4 addresses, and
    /// reaches it. With no addresses, waits until the name is unknown.
    fn wait_found(&self, service: &str, name: &str, addresses: &[String]) -> Result<()> {
        for container in self.containers(service)? {
            wait_for(
                &format!("{name} at {addresses:?} in {service}"),
                LIMIT,
                || {
                    let script = "busybox nslookup $0 && ping -c1 -W1 $0 >&2";
                    let answer = self
                        .engine
                        .docker(&["exec", &container, "sh", "-c", script, name])?;

                    // The name server's own address is printed with its port.
                    let lines = answer.stdout.lines().filter(|line| !line.contains(":53"));
                    let found = lines.filter_map(|line| line.strip_prefix("Address: "));
                    let mut found: Vec<&str> =
                        found.filter(|address| !address.contains(':')).collect();
                    found.sort_unstable();
                    ensure!(
                        found == addresses && answer.success() != addresses.is_empty(),
                        "{answer}"
                    );
                    Ok(Some(()))
                },
            )?;
        }
        Ok(())
    }
}

#[test]
#[ignore = "needs root, Compose 2"]
fn services_on_three_servers_find_each_other() {
    Plan::mesh(3).test("compose", |lab: &Lab| {
        let first = ComposeServer::start(lab, 1)?;
        let mut second = ComposeServer::start(lab, 2)?;
        let third = ComposeServer::start(lab, 3)?;

        let peer = first.engine.host().address().to_string();
        let subnet = "--ipalloc-default-subnet=10.32.0.0/13";
        first
            .engine
            .launch(&["--ipalloc-init=consensus=3", subnet])?;
        for server in [&second, &third] {
            server
                .engine
                .launch(&["--ipalloc-init=consensus=3", subnet, &peer])?;
        }

        for (server, line) in [
            (&first, "--host=host1"),
            (&second, "--host=host2"),
            (&third, "--host=host3"),
        ] {
            let setup = [
                "compose",
                "setup",
                "--project-directory",
                &server.project,
                line,
            ];
            server.engine.weave(&setup)?.ok()?;
        }

        // Each server runs one service. Every container resolves and reaches all services by name.
        first.compose(&["up", "-d"])?;
        second.compose(&["up", "-d"])?;
        third.compose(&["up", "-d", "--scale", "cache=2"])?;

        let (web, db, cache) = (
            first.addresses("web")?,
            second.addresses("db")?,
            third.addresses("cache")?,
        );
        ensure!(
            (web.len(), db.len(), cache.len()) == (1, 1, 2),
            "{web:?} {db:?} {cache:?}"
        );

        let from = [(&first, "web"), (&second, "db"), (&third, "cache")];
        for (server, service) in from {
            for (name, addresses) in [("web", &web), ("db", &db), ("cache", &cache)] {
                server.wait_found(service, name, addresses)?;
            }
            server.wait_found(service, "db.weave.local", &db)?;
        }

        // The name of a container resolves, too. Docker prints it with a leading slash.
        let id = second.containers("db")?.concat();
        let name = second.inspect(&id, "{{.Name}}")?;
        first.wait_found("web", name.trim_start_matches('/'), &db)?;

        // The first command of a new container can already resolve names.
        first.compose(&["run", "--rm", "web", "ping", "-c1", "-W60", "db"])?;

        // Names on other networks of the container are still resolved, also while the daemon does
        // not run.
        let docker = |args: &[&str]| first.engine.docker(args)?.ok();
        docker(&["network", "create", "back"])?;
        first.engine.run("aside", "back")?;
        let web_id = first.containers("web")?.concat();
        docker(&["network", "connect", "back", &web_id])?;
        let aside = vec![first.inspect("aside", "{{.NetworkSettings.Networks.back.IPAddress}}")?];
        first.wait_found("web", "aside", &aside)?;
        first.engine.host().kill_daemon()?;
        first.wait_found("web", "aside", &aside)?;
        first.engine.launch(&["--resume"])?;
        first.wait_found("web", "aside", &aside)?;
        first.wait_found("web", "cache", &cache)?;

        // Names keep their addresses through a restart of a container, and of Docker.
        second.compose(&["restart", "db"])?;
        first.wait_found("web", "db", &db)?;
        second.engine.stop_dockerd()?;
        first.wait_found("web", "db", &[])?;
        second.engine.start_dockerd()?;
        wait_for("the container db to be restarted by Docker", LIMIT, || {
            let addresses = second.addresses("db")?;
            Ok((!addresses.concat().is_empty()).then_some(()))
        })?;
        first.wait_found("web", "db", &db)?;
        second.wait_found("db", "cache", &cache)?;

        // `docker compose down` removes the names. The network stays on the other servers.
        let format = "{{.NetworkSettings.Networks.shop_default.IPAddress}}";
        let kept = third.inspect("shop-cache-1", format)?;
        third.compose(&["down"])?;
        first.wait_found("web", "cache", &[])?;
        second.wait_found("db", "web", &web)?;
        third.compose(&["up", "-d"])?;
        first.wait_found("web", "cache", &[kept])?;
        Ok(())
    });
}
