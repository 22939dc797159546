//! Chaos test on the set-up of README.md: the .deb, systemd, a default Docker, `init` and `join`.
//!
//! Both hosts run nginx and Redis, and use those of the other one. A fault may delay an answer. It must not cause a wrong
//! one, break a connection, or leave a client without answers. A container on Docker's own bridge must notice nothing.

use std::fmt::Write as _;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};

use super::clients::Client;
use crate::engine::need;
use crate::lab::{Host, Lab, Plan, Underlay};
use crate::process::{LIMIT, wait_for};
use crate::random::Random;
use crate::release::Release;
use crate::systemd::Systemd;

/// Time within which the watchdog has replaced a frozen daemon.
const WATCHDOG_LIMIT: Duration = Duration::from_secs(30);
const PACKAGE: &str = "/var/lib/weave.deb";
/// File without which the daemon does not start.
const KEY_FILE: &str = "weave-credentials.json";

/// Script that makes the image `servers` from this machine's programs, and starts the container on Docker's bridge. nginx
/// serves a page at port 80, and that of `$backend` at port 81.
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

/// Fault that is injected into the daemon of one host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Restart,
    Upgrade,
    RestartService,
    Kill,
    Freeze,
    StopAndResume,
    CannotStart,
}

impl Fault {
    const ALL: [Self; 7] = [
        Self::Restart,
        Self::Upgrade,
        Self::RestartService,
        Self::Kill,
        Self::Freeze,
        Self::StopAndResume,
        Self::CannotStart,
    ];
}

/// Configuration of a test run.
#[derive(Debug, Clone)]
pub struct PackagedChaos {
    /// Seed for the order of the faults, and for their hosts.
    pub seed: u64,
    /// Time after which no further round begins. A round has each fault once.
    pub time: Duration,
    /// Whether the watchdog must keep its time limit, which it cannot on a machine that runs other tests.
    pub strict: bool,
    /// Command that repeats the run.
    pub replay: String,
}

impl PackagedChaos {
    /// Returns the plan of the lab. A default Docker publishes ports for IPv4.
    pub fn plan() -> Plan {
        Plan::mesh(2).underlay(Underlay::Ipv4)
    }

    /// Runs the test, and returns the faults with the time until all clients had recovered from each.
    ///
    /// # Errors
    /// If a program is not installed, or a client has suffered.
    pub fn run(&self, lab: &Lab) -> Result<String> {
        let hosts = install_both(lab)?;
        let mut events = String::new();
        if let Err(error) = self.run_rounds(&hosts, &mut events) {
            for host in &hosts {
                let log = host.run(&["weave", "logs", "--lines=60"])?.stdout;
                eprintln!("log of {}:\n{log}", host.host().name());
            }
            return Err(error.context(format!("{events}\nTo repeat: {}", self.replay)));
        }
        Ok(events)
    }

    fn run_rounds(&self, hosts: &[Systemd<'_>; 2], events: &mut String) -> Result<()> {
        start_cluster(hosts)?;
        let clients = Clients::start(hosts)?;
        let mut random = Random::new(self.seed);
        let end = Instant::now() + self.time;
        loop {
            let mut round = Vec::from(Fault::ALL);
            while !round.is_empty() {
                let fault = round.swap_remove(random.below(round.len() as u64) as usize);
                let host = &hosts[random.below(2) as usize];
                write!(events, "{fault:?} on {}: ", host.host().name())?;
                let start = Instant::now();
                self.inflict(fault, host)?;
                clients.wait_answers()?;
                // The names of a host that was stopped on purpose do not exist (docs/limits.md).
                if fault == Fault::StopAndResume {
                    clients.excuse_names();
                }
                clients.all().try_for_each(Client::take_wrong_answer)?;
                writeln!(events, "{:.1} s", start.elapsed().as_secs_f64())?;
            }
            // Docker's plugin has survived too.
            for host in hosts {
                host.sh("docker run --rm --net=weave servers busybox ping -c 1 -W 60 db-h1")?;
            }
            if Instant::now() >= end {
                return Ok(());
            }
        }
    }

    /// Causes a fault, and waits for the next daemon.
    fn inflict(&self, fault: Fault, host: &Systemd<'_>) -> Result<()> {
        let old = daemon(host)?;
        let start = Instant::now();
        let use_docker = "docker run --rm servers busybox true";
        match fault {
            Fault::Restart => host.sh("weave restart")?,
            // dpkg runs the same scripts for any version.
            Fault::Upgrade => host.sh(&format!("dpkg --install {PACKAGE}"))?,
            Fault::RestartService => host.sh("systemctl restart weave")?,
            Fault::Kill => host.sh(&format!("kill -KILL {old}"))?,
            Fault::Freeze => host.sh(&format!("kill -STOP {old}; {use_docker}"))?,
            Fault::StopAndResume => host.sh(&format!("weave stop; {use_docker}; weave launch --resume"))?,
            Fault::CannotStart => {
                let failures = || anyhow::Ok(host.log()?.matches(KEY_FILE).count());
                let before = failures()?;
                let each_copy = format!("for file in $(find /run/weave /var/lib/weave -name {KEY_FILE}); do");
                host.sh(&format!(
                    "kill -STOP {old}; {each_copy} cp -p $file $file.good; : > $file; done; kill -KILL {old}"
                ))?;
                wait_for("two failed starts", LIMIT, || {
                    Ok((failures()? >= before + 2).then_some(()))
                })?;
                host.sh(&format!("{use_docker}; {each_copy} mv $file.good $file; done"))?
            }
        };
        let process = host.file(&format!("/proc/{old}"))?;
        wait_for("the end of the daemon", LIMIT, || {
            Ok((!process.exists()).then_some(()))
        })?;
        wait_for("the next daemon", LIMIT, || daemon(host).map(Some))?;
        if self.strict && fault == Fault::Freeze {
            let time = start.elapsed();
            ensure!(time <= WATCHDOG_LIMIT, "the watchdog has needed {time:?}");
        }
        Ok(())
    }
}

/// Returns the process ID of the daemon, if it answers.
fn daemon(host: &Systemd<'_>) -> Result<u32> {
    let report: weave_api_types::Report = serde_json::from_str(&host.sh("weave report")?)?;
    Ok(report.process.context("the report names no process")?.pid)
}

fn install_both(lab: &Lab) -> Result<[Systemd<'_>; 2]> {
    need("nginx")?;
    need("redis-server")?;
    let (one, two) = (lab.host(1)?, lab.host(2)?);
    let release = Release::make(one, "deb", 1)?;
    let package = release.file(".deb")?;
    let hosts = [
        Systemd::boot_without_weave(one)?,
        Systemd::boot_without_weave(two)?,
    ];
    std::thread::scope(|scope| {
        let second = scope.spawn(|| install(&hosts[1], &package, one));
        install(&hosts[0], &package, two)?;
        second.join().map_err(|_| anyhow!("the installation panicked"))?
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

fn start_cluster([one, two]: &[Systemd<'_>; 2]) -> Result<()> {
    one.sh("weave init")?;
    two.sh(&format!("weave join {}", one.sh("weave invite --token-only")?))?;
    for host in [one, two] {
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
struct Clients {
    resolvers: Vec<Client>,
    others: Vec<Client>,
}

impl Clients {
    fn start([one, two]: &[Systemd<'_>; 2]) -> Result<Self> {
        let mut clients = Self::default();
        for (near, far) in [(one, two), (two, one)] {
            let pid = inspect(near, &format!("web-{}", near.host().name()), "State.Pid")?;
            let namespace = near.file(&format!("/proc/{pid}/ns/net"))?.display().to_string();
            let [web, db] = ["web", "db"].map(|kind| format!("{kind}-{}", far.host().name()));
            let address: Ipv4Addr = inspect(far, &db, "NetworkSettings.Networks.weave.IPAddress")?.parse()?;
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

    fn wait_answers(&self) -> Result<()> {
        let now = Instant::now();
        self.all().try_for_each(|client| client.wait_answer(now))
    }

    fn excuse_names(&self) {
        for resolver in &self.resolvers {
            let _excused = resolver.take_wrong_answer();
        }
    }
}

fn inspect(host: &Systemd<'_>, container: &str, field: &str) -> Result<String> {
    let value = host.sh(&format!("docker inspect --format '{{{{.{field}}}}}' {container}"))?;
    Ok(value.trim().to_owned())
}
