//! The set-up of README.md: the .deb, systemd, a default Docker, `init` and `join`.
//!
//! Both hosts run nginx and Redis, and use those of the other one.

use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::Instant;

use anyhow::{Context as _, Result, anyhow};

use super::clients::Client;
use crate::engine::need;
use crate::lab::{Host, Lab, Plan, Underlay};
use crate::process::{LIMIT, wait_for};
use crate::release::Release;
use crate::systemd::Systemd;

pub(super) const PACKAGE: &str = "/var/lib/weave.deb";

/// Script that makes the image `servers` from this machine's programs, and starts the container on
/// Docker's bridge. nginx serves a page at port 80, and that of `$backend` at port 81.
const SERVERS: &str = r#"
mkdir -p /tmp/servers; cd /tmp/servers; mkdir -p bin etc var/lib/nginx var/log/nginx
for name in nginx redis-server busybox; do
    cp -L "$(command -v $name)" bin/$name
    for file in $(ldd bin/$name 2>/dev/null | grep -o '/[^ ]*'); do cp -L --parents "$file" .; done
done
echo root:x:0:0::/: > etc/passwd; echo root:x:0: > etc/group
cat > nginx.conf <<END
daemon off; master_process off; user root; pid /nginx.pid; events {}
http {
    access_log off;
    server { listen 80; return 200; }
    server { listen 81; resolver 127.0.0.11; location / { set \$to $backend; proxy_pass http://\$to; } }
}
END
tar -c . | docker import --change 'CMD ["nginx", "-c", "/nginx.conf"]' - servers
docker run --detach --name=bystander --publish=8080:80 servers"#;

/// Returns the plan of the lab. A default Docker publishes ports for IPv4.
pub fn plan() -> Plan {
    Plan::mesh(2).underlay(Underlay::Ipv4)
}

pub(super) fn print_logs(hosts: &[Systemd<'_>]) -> Result<()> {
    for host in hosts {
        let log = host.run(&["weave", "logs", "--lines=60"])?.stdout;
        eprintln!("log of {}:\n{log}", host.host().name());
    }
    Ok(())
}

/// Returns the process ID of the daemon, if it answers.
pub(super) fn daemon(host: &Systemd<'_>) -> Result<u32> {
    let report: weave_api_types::Report = serde_json::from_str(&host.sh("weave report")?)?;
    Ok(report.process.context("the report names no process")?.pid)
}

pub(super) fn install_both(lab: &Lab) -> Result<[Systemd<'_>; 2]> {
    need("nginx")?;
    need("redis-server")?;

    let (first_host, second_host) = (lab.host(1)?, lab.host(2)?);
    let release = Release::make(first_host, "deb", 1)?;
    let package = release.file(".deb")?;
    let hosts = [
        Systemd::boot_without_weave(first_host)?,
        Systemd::boot_without_weave(second_host)?,
    ];

    std::thread::scope(|scope| {
        let second = scope.spawn(|| install(&hosts[1], &package, first_host));
        install(&hosts[0], &package, second_host)?;
        second
            .join()
            .map_err(|_| anyhow!("the installation panicked"))?
    })?;

    Ok(hosts)
}

fn install(host: &Systemd<'_>, package: &Path, other: &Host) -> Result<()> {
    fs::copy(package, host.file(PACKAGE)?)?;
    host.sh(&format!(
        "systemctl start docker; backend=web-{}; {SERVERS}",
        other.name()
    ))?;
    host.sh(&format!("dpkg --install {PACKAGE}")).map(drop)
}

pub(super) fn start_cluster([first, second]: &[Systemd<'_>; 2]) -> Result<()> {
    first.sh("weave init")?;
    second.sh(&format!(
        "weave join {}",
        first.sh("weave invite --token-only")?
    ))?;

    for host in [first, second] {
        wait_for("Docker's network", LIMIT, || {
            host.sh("docker network inspect weave").map(Some)
        })?;
        let name = host.host().name();
        host.sh(&format!(
            "docker run --detach --net=weave --name=web-{name} servers
             docker run --detach --net=weave --name=db-{name} servers redis-server --protected-mode no --save ''"
        ))?;
    }

    Ok(())
}

/// Clients of both hosts.
#[derive(Default)]
pub(super) struct Clients {
    resolvers: Vec<Client>,
    others: Vec<Client>,
}

impl Clients {
    pub(super) fn start([first, second]: &[Systemd<'_>; 2]) -> Result<Self> {
        let mut clients = Self::default();
        for (near, far) in [(first, second), (second, first)] {
            let pid = inspect(near, &format!("web-{}", near.host().name()), "State.Pid")?;
            let namespace = near
                .file(&format!("/proc/{pid}/ns/net"))?
                .display()
                .to_string();

            let [web, db] = ["web", "db"].map(|kind| format!("{kind}-{}", far.host().name()));
            let address: Ipv4Addr =
                inspect(far, &db, "NetworkSettings.Networks.weave.IPAddress")?.parse()?;

            clients
                .resolvers
                .push(Client::of_nameserver(&namespace, &db, address)?);
            clients.others.extend([
                Client::of_database(&namespace, address)?,
                Client::of_proxy(namespace, &web),
                Client::of_bystander(
                    near.host().netns().to_owned(),
                    (far.host().address(), 8080).into(),
                )?,
            ]);
        }

        clients.wait_answers()?;
        // New names need a moment to reach the other host.
        clients.excuse_names();
        Ok(clients)
    }

    fn all(&self) -> impl Iterator<Item = &Client> {
        self.resolvers.iter().chain(&self.others)
    }

    pub(super) fn wait_answers(&self) -> Result<()> {
        let now = Instant::now();
        self.all().try_for_each(|client| client.wait_answer(now))
    }

    pub(super) fn take_wrong_answers(&self) -> Result<()> {
        self.all().try_for_each(Client::take_wrong_answer)
    }

    pub(super) fn excuse_names(&self) {
        for resolver in &self.resolvers {
            let _excused = resolver.take_wrong_answer();
        }
    }
}

fn inspect(host: &Systemd<'_>, container: &str, field: &str) -> Result<String> {
    let value = host.sh(&format!(
        "docker inspect --format '{{{{.{field}}}}}' {container}"
    ))?;
    Ok(value.trim().to_owned())
}
