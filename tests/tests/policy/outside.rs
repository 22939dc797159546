//! Test fixture: a member with Docker and a route to the outside. The last host before the admin
//! plays all outside servers.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::compose::in_parallel;
use weave_tests::echo::{Client, Protocol, Server};
use weave_tests::engine::Engine;
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::name_server::NameServer;
use weave_tests::process::{LIMIT, wait_for};

/// Address of `example.org`.
pub(super) const SITE: &str = "198.18.0.1";
/// Address of `other.example`.
pub(super) const OTHER: &str = "198.18.0.2";
/// Stands for a cloud's metadata service. weave treats all link-local addresses alike, so this is
/// not the real one, which a routing mistake could reach.
pub(super) const METADATA: &str = "169.254.77.7";
/// Address of `private.example.com`.
pub(super) const PRIVATE: &str = "192.168.77.1";
/// Time that the name server takes for each name below `slow.example.com`.
const SLOW_ANSWER: Duration = Duration::from_millis(30);

pub(super) struct EgressFixture<'a> {
    pub(super) engine: Engine<'a>,
    pub(super) outside: &'a Host,
    pub(super) dns: NameServer,
    pub(super) servers: Vec<Server>,
}

pub(super) fn plan(hosts: u8) -> Plan {
    Plan::members(hosts + 1).trusted().without_firewall()
}

fn records(name: &str) -> Vec<Ipv4Addr> {
    static NEXT: AtomicU32 = AtomicU32::new(Ipv4Addr::new(198, 19, 0, 1).to_bits());
    let fixed = match name {
        "example.org" => SITE,
        "other.example" => OTHER,
        "metadata.example.com" => METADATA,
        "private.example.com" => PRIVATE,
        "many.example.com" => {
            return (1..=100)
                .map(|last| Ipv4Addr::new(198, 18, 1, last))
                .collect();
        }
        _ if name.ends_with(".many.example.com") => {
            let block = (NEXT.fetch_add(1, Ordering::Relaxed) % 256) as u8;
            return (1..=250)
                .map(|last| Ipv4Addr::new(198, 18, block, last))
                .collect();
        }
        _ if name.ends_with(".slow.example.com") => {
            std::thread::sleep(SLOW_ANSWER);
            SITE
        }
        _ if name.ends_with(".example.com") => {
            return vec![NEXT.fetch_add(1, Ordering::Relaxed).into()];
        }
        _ => "",
    };

    fixed.parse().ok().into_iter().collect()
}

impl<'a> EgressFixture<'a> {
    /// Starts Docker and weave on the first host. The outside serves the ports 80 and 443, and the
    /// host itself port 443.
    pub(super) fn start(lab: &'a Lab) -> Result<Self> {
        let host = lab.host(1)?;
        let outside = lab.host(lab.hosts().len() - 1)?;
        outside.sh(&format!(
            "for to in 198.18.0.0/15 {METADATA} {PRIVATE}; do ip route add local $to dev lo; done"
        ))?;
        host.sh(&format!(
            "ip route replace default via {}",
            outside.address()
        ))?;

        let site = Self {
            engine: Engine::start(host)?,
            outside,
            dns: NameServer::start(outside.netns(), outside.address(), records)?,
            servers: vec![
                Server::start(outside.netns(), 80, "server")?,
                Server::start(outside.netns(), 443, "server")?,
                Server::start(host.netns(), 443, "server")?,
            ],
        };
        site.launch()?;
        Ok(site)
    }

    pub(super) fn launch(&self) -> Result<()> {
        let upstream = self.dns.option_for(self.engine.host(), "")?;
        self.engine.launch(&[&upstream])
    }

    /// Starts a container whose label `app` is its name, and which serves port 80.
    pub(super) fn run(&self, name: &str, options: &str) -> Result<ServingContainer> {
        let options =
            format!("--name={name} --label=app={name} --stop-signal=KILL --dns-search=. {options}");
        self.engine
            .run_with("box", &options.split_whitespace().collect::<Vec<_>>())?;

        let netns = self.engine.netns_of(name)?;
        let _server = Server::start(&netns, 80, "server")?;
        Ok(ServingContainer { netns, _server })
    }

    pub(super) fn address_of(&self, container: &str, network: &str) -> Result<IpAddr> {
        let format = format!("--format={{{{.NetworkSettings.Networks.{network}.IPAddress}}}}");
        Ok(self
            .engine
            .docker(&["inspect", &format, container])?
            .ok()?
            .trim()
            .parse()?)
    }

    /// Returns whether a program in a container reaches `NAME:PORT`, with the container's own
    /// resolver.
    pub(super) fn connects(&self, container: &str, to: &str) -> Result<bool> {
        let script = format!("echo | busybox nc -w 2 {}", to.replace(':', " "));
        Ok(self
            .engine
            .docker(&["exec", container, "sh", "-c", &script])?
            .stdout
            .starts_with("server"))
    }

    /// Waits until [`Self::connects`] is true.
    pub(super) fn wait_connects(&self, container: &str, to: &str) -> Result<()> {
        wait_for(&format!("{container} to reach {to}"), LIMIT, || {
            Ok(self.connects(container, to)?.then_some(()))
        })
    }

    /// Checks that `weave policy check`, `weave ping` and the wire all give the expected verdicts,
    /// in this order.
    pub(super) fn expect(&self, container: &str, allowed: &[&str], denied: &[&str]) -> Result<()> {
        for to in allowed {
            self.wait_tools(container, to, 0)?;
            self.wait_connects(container, to)?;
        }

        in_parallel(denied, |to: &&str| {
            self.wait_tools(container, to, 2)?;
            ensure!(!self.connects(container, to)?, "{container} reaches {to}");
            Ok(())
        })
        .map(drop)
    }

    /// Waits until `weave policy check` and `weave ping` exit with `status` for a connection.
    fn wait_tools(&self, container: &str, to: &str, status: i32) -> Result<()> {
        for tool in [&["policy", "check"][..], &["ping"]] {
            wait_for(
                &format!("status {status} of {tool:?} {container} {to}"),
                LIMIT,
                || {
                    let output = self.engine.weave(&[tool, &[container, to]].concat())?;
                    let printed = if status == 0 {
                        output.ok()
                    } else {
                        output.fails_with(status)
                    };
                    printed.map(Some)
                },
            )?;
        }

        Ok(())
    }

    /// Waits until a weave command prints all of these texts. Runs of white space count as one
    /// space.
    pub(super) fn wait_printed(&self, command: &str, texts: &[&str]) -> Result<()> {
        wait_for(&format!("{texts:?} from 'weave {command}'"), LIMIT, || {
            let output = self.engine.weave(&command.split(' ').collect::<Vec<_>>())?;
            let printed = output
                .to_string()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" ");
            ensure!(texts.iter().all(|text| printed.contains(text)), "{output}");
            Ok(Some(()))
        })
    }
}

/// Running container.
pub(super) struct ServingContainer {
    pub(super) netns: String,
    _server: Server,
}

/// Waits until a namespace reaches `ADDRESS:PORT`.
pub(super) fn reach(netns: &str, to: &str) -> Result<Client> {
    Client::reach(netns, Protocol::Tcp, to.parse()?, "server")
}

/// Checks that a namespace reaches none of these `ADDRESS:PORT`.
pub(super) fn check_closed(netns: &str, all: &[&str]) -> Result<()> {
    let all: Vec<SocketAddr> = all.iter().map(|to| to.parse()).collect::<Result<_, _>>()?;
    weave_tests::echo::check_closed(&[(netns, &all)])
}
