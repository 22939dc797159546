//! `weave ping`: follows a connection from its name to its server, and stops at the first thing that fails.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use weave_inspect::messages::{
    Container, End, Host, Outcome as Probed, Probe, Request, Silence, Survey, Test, Wanted,
};
use weave_policy::request as policy;
use weave_policy::workload::{Port, has_ports};
use weave_types::units;

use super::{call, print_json, survey, wrapped};
use crate::client::Client;
use crate::{Context, Failure, Outcome, out};

/// Exit status if the connection does not work.
const FAILS: u8 = 2;
const ECHO: Port = Port {
    protocol: 1,
    number: 0,
};
const UDP: u8 = 17;

/// Try a connection between containers, and say why it fails
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Real packets are sent from the container's own network namespace, on whichever host it runs.\n\n\
    Exit status:\n  0  the connection works\n  1  it could not be tried\n  2  it does not work\n\n\
    Examples:\n  weave ping web db:5432\n  weave ping shop/web dns:53/udp\n  weave ping web 10.32.0.7"
)]
pub(crate) struct PingArgs {
    /// Container that connects: [NAMESPACE/]NAME, its service, or its address
    from: String,
    /// Container or address; without a port, ICMP echo is used
    #[arg(value_name = "TO[:PORT[/udp]]", value_parser = destination)]
    to: (String, Port),
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

fn destination(text: &str) -> Result<(String, Port), Box<dyn std::error::Error + Send + Sync>> {
    let split = text
        .rsplit_once(':')
        .filter(|(to, _)| !matches!(*to, "netns" | "pid") && text.parse::<IpAddr>().is_err());
    let (to, port) = split.map_or(Ok((text, ECHO)), |(to, port)| port.parse().map(|port| (to, port)))?;
    match [ECHO.protocol, 6, UDP].contains(&port.protocol) {
        true => Ok((to.trim_matches(['[', ']']).to_owned(), port)),
        false => Err("only TCP, UDP and ICMP can be tried".into()),
    }
}

/// First thing that fails.
#[derive(Debug, Serialize)]
struct Fault {
    /// Identifier for scripts.
    cause: &'static str,
    what: String,
    run: Vec<String>,
}

fn fault<T>(cause: &'static str, what: String, run: &str) -> Result<T, Fault> {
    Err(Fault {
        cause,
        what,
        run: Vec::from_iter((!run.is_empty()).then(|| run.to_owned())),
    })
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        Self {
            cause: "not-tried",
            what: failure.text,
            run: Vec::new(),
        }
    }
}

struct Ping<'a> {
    client: Client,
    survey: &'a Survey,
    is_json: bool,
    /// Topic and text of each step that has worked.
    steps: Vec<(&'static str, String)>,
}

pub(crate) async fn ping(args: PingArgs, context: &Context) -> Outcome {
    let client = context.env.client();
    let survey = survey(&client, Wanted::default()).await?;
    let mut ping = Ping {
        client,
        survey: &survey,
        is_json: args.json,
        steps: Vec::new(),
    };
    let result = ping.follow(&args.from, &args.to.0, args.to.1).await;
    match &result {
        _ if args.json => {
            let steps = Vec::from_iter(
                ping.steps
                    .iter()
                    .map(|(step, text)| json!({"step": step, "text": text})),
            );
            print_json(
                &json!({"works": result.is_ok(), "steps": steps, "summary": result.as_ref().ok(), "fault": result.as_ref().err()}),
            )?;
        }
        Ok(summary) => out(&wrapped("OK      ", summary)),
        Err(fault) => out(&(wrapped("FAILED  ", &fault.what)
            + &String::from_iter(fault.run.iter().map(|step| wrapped("to do   ", step))))),
    }
    result.map(drop).map_err(|fault| {
        Failure::silent(if ["not-tried", "ambiguous-name"].contains(&fault.cause) {
            1
        } else {
            FAILS
        })
    })
}

impl<'a> Ping<'a> {
    fn step(&mut self, topic: &'static str, text: String) {
        if !self.is_json {
            out(&wrapped(&format!("{topic:<8}"), &text));
        }
        self.steps.push((topic, text));
    }

    async fn follow(&mut self, from: &str, to: &str, port: Port) -> Result<String, Fault> {
        let (client, remark) = self.find(from, None)?;
        self.step("from", describe(client) + &remark);
        let first = self
            .host_of(client)?
            .ok_or_else(|| Failure::new(1, format!("{} {}", client.host, Silence::WeaveNet)))?;
        let given = to.parse::<IpAddr>().ok();
        let server = match given {
            Some(address) => self
                .survey
                .containers()
                .find(|one| one.addresses.contains(&address))
                .map(|one| (one, String::new())),
            None => Some(self.find(to, Some(&client.end.namespace))?),
        };
        self.step(
            "to",
            server.as_ref().map_or_else(
                || format!("{to}, which is no known container"),
                |(one, remark)| describe(one) + remark,
            ),
        );
        let server = server.map(|(one, _)| one);
        // The kernel of a host forwards without its daemon, so only lost packets show that it is down.
        let last = server.map(|one| self.host_of(one)).transpose();
        let (last, down) = last.map_or_else(|fault| (None, Some(fault)), |host| (host.flatten(), None));
        let targets = given.map_or_else(
            || server.map(|one| one.addresses.clone()).unwrap_or_default(),
            |address| vec![address],
        );
        let (source, target) = self.route((first, client), &targets, server).await?;
        self.policy(source, target, port, server.is_some()).await?;
        let peer = server.and_then(|one| self.survey.names().find(|(_, name)| *name == one.host));
        match (&down, peer) {
            (Some(fault), _) => self.step("path", format!("unknown: {}", fault.what)),
            (None, Some((peer, _))) => self.hops(first, peer)?,
            (None, None) => {}
        }

        let name = server.map_or_else(|| target.to_string(), |one| one.end.to_string());
        let sent = self.probe(first, source, Test::Send(target, port)).await?;
        if let Some(down) = down.filter(|_| !matches!(sent, Probed::Answered { .. } | Probed::Refused)) {
            return Err(down);
        }
        let listeners = match last.filter(|_| has_ports(port.protocol)) {
            Some(host) => self
                .probe(host, target, Test::Listeners(port.protocol))
                .await
                .ok(),
            None => None,
        };
        let listeners = if let Some(Probed::Listeners(all)) = listeners {
            Some(all)
        } else {
            None
        };
        let serves =
            |one: &SocketAddr| one.port() == port.number && (one.ip().is_unspecified() || one.ip() == target);
        let listens = listeners.as_ref().map(|all| all.iter().any(serves));
        let may_echo = self
            .check(source, target, ECHO)
            .await
            .is_ok_and(|reply| !reply.denied);
        let summary = match sent {
            Probed::Answered { micros, .. } => format!(
                "{name} answers on {port} in {}",
                units::latency(Duration::from_micros(micros))
            ),
            Probed::Refused if listens == Some(true) => {
                return fault(
                    "refused",
                    format!("{name} listens on {port}, but refuses the connection"),
                    "check the firewall inside that container, and whether the server listens for this version of IP",
                );
            }
            Probed::Refused => return Err(nothing_listens(&name, port, listeners)),
            Probed::Silence { .. } if port.protocol == UDP && listens == Some(false) => {
                return Err(nothing_listens(&name, port, listeners));
            }
            Probed::Silence { .. } if port.protocol == UDP && listens == Some(true) => {
                if may_echo
                    && matches!(
                        self.probe(first, source, Test::Send(target, ECHO)).await?,
                        Probed::Silence { .. } | Probed::Unreachable(_)
                    )
                {
                    return Err(self
                        .silence(
                            format!("{name} listens on {port}, but answers neither that nor ICMP"),
                            [Some(first), last],
                        )
                        .await);
                }
                format!(
                    "{name} listens on {port}, and weave lets it pass; whether the datagram has arrived is unknown, as it got no answer"
                )
            }
            Probed::Unreachable(why) => {
                return Err(self
                    .silence(format!("{name} cannot be reached: {why}"), [Some(first), last])
                    .await);
            }
            _ => {
                return Err(self
                    .silence(format!("{name} does not answer on {port}"), [Some(first), last])
                    .await);
            }
        };
        if !may_echo {
            self.step(
                "size",
                "large packets were not tried, because policy denies ICMP".to_owned(),
            );
        } else if server.is_some() {
            match self.probe(first, source, Test::SendLarge(target)).await? {
                Probed::Answered { bytes, .. } => {
                    self.step("size", format!("packets of {bytes} bytes arrive"))
                }
                Probed::Silence { bytes }
                    if matches!(
                        self.probe(first, source, Test::Send(target, ECHO)).await?,
                        Probed::Answered { .. }
                    ) =>
                {
                    let what = format!(
                        "small packets arrive, but those of {bytes} bytes are lost: the path between the hosts is narrower than weave knows"
                    );
                    return fault(
                        "narrow-path",
                        what,
                        "try again in half a minute, when weave has measured the path; if it stays, lower the MTU with 'weave options set --mtu'",
                    );
                }
                _ => self.step("size", "not tried, because it does not answer ICMP".to_owned()),
            }
        }
        Ok(summary)
    }

    /// Finds a container, preferably in the asker's namespace. The text says if there are others.
    fn find(&self, text: &str, namespace: Option<&str>) -> Result<(&'a Container, String), Fault> {
        let (survey, short) = (
            self.survey,
            text.trim_end_matches('.').trim_end_matches(".weave.local"),
        );
        let has_name = |one: &&Container| {
            let is_scoped = short
                .strip_suffix(one.end.namespace.as_str())
                .and_then(|name| name.strip_suffix('.'))
                .is_some_and(|name| one.end.is_called(name));
            one.end.is_called(short)
                || is_scoped
                || one.dns_names.iter().any(|name| name == short)
                || text.parse().is_ok_and(|address| one.addresses.contains(&address))
        };
        let mut found = Vec::from_iter(survey.containers().filter(has_name));
        let is_near = |one: &&Container| Some(one.end.namespace.as_str()) == namespace;
        if found.iter().any(is_near) {
            found.retain(is_near);
        }
        let Some(first) = found.first() else {
            let mut fault = Fault {
                cause: "unknown-name",
                what: format!("no container is called {text}"),
                run: vec!["'weave ls' lists all containers".to_owned()],
            };
            if let Some(refusal) = self.refusal() {
                (fault.cause, fault.run) = (refusal.cause, refusal.run);
                fault.what += &format!(", but a host is missing from the network: {}", refusal.what);
            }
            fault
                .run
                .extend(survey.gaps().into_iter().map(|gap| format!("it may be on {gap}")));
            return Err(fault);
        };
        if let Some(other) = found.iter().find(|one| one.end.namespace != first.end.namespace) {
            let full = |end: &End| format!("{}/{}", end.namespace, end.service);
            return fault(
                "ambiguous-name",
                format!("{text} is in several namespaces"),
                &format!("write {} or {}", full(&first.end), full(&other.end)),
            );
        }
        Ok((
            first,
            if found.len() > 1 {
                format!("; the first of {} with this name", found.len())
            } else {
                String::new()
            },
        ))
    }

    /// Returns the finding of any host that another has a different password.
    fn refusal(&self) -> Option<Fault> {
        let finding = self
            .survey
            .hosts
            .iter()
            .flat_map(|host| &host.findings)
            .find(|one| one.id == "password-differs")?;
        Some(Fault {
            cause: "wrong-password",
            what: finding.what.clone(),
            run: finding.run.clone(),
        })
    }

    /// Returns the host of a container; `None` if that runs Weave Net.
    fn host_of(&self, container: &Container) -> Result<Option<&'a Host>, Fault> {
        let has = |host: &&Host| host.containers.iter().any(|one| std::ptr::eq(one, container));
        let silent = self.survey.silent.iter().find(|host| host.name == container.host);
        match (self.survey.hosts.iter().find(has), silent) {
            (None, Some(host)) if host.why != Silence::WeaveNet => {
                let what = format!("the host {} {}", host.name, host.why);
                match self.refusal().filter(|_| host.why != Silence::NoAnswer) {
                    Some(refusal) => Err(Fault {
                        what: format!("{what}; {}", refusal.what),
                        ..refusal
                    }),
                    None => fault(
                        "host-down",
                        what,
                        &format!(
                            "check that {} is up and that TCP 6783 is open; then run 'weave doctor' there",
                            host.name
                        ),
                    ),
                }
            }
            (host, _) => Ok(host),
        }
    }

    async fn probe(&self, host: &Host, address: IpAddr, test: Test) -> Result<Probed, Fault> {
        match call(
            &self.client,
            &Request::Probe(host.peer.clone(), Probe { address, test }),
        )
        .await?
        {
            Probed::Failed(why) => fault(
                "not-tried",
                format!("{} has sent no packet: {why}", host.name),
                &format!("run this command on {}", host.name),
            ),
            outcome => Ok(outcome),
        }
    }

    /// Returns the source and the first of `targets` for which the container has a route.
    async fn route(
        &mut self,
        (host, client): (&Host, &Container),
        targets: &[IpAddr],
        server: Option<&Container>,
    ) -> Result<(IpAddr, IpAddr), Fault> {
        let pairs = targets
            .iter()
            .flat_map(|target| client.addresses.iter().map(move |own| (*own, *target)));
        let (mut routed, mut elsewhere) = (None, String::new());
        for (own, target) in pairs.filter(|(own, target)| own.is_ipv4() == target.is_ipv4()) {
            match self.probe(host, own, Test::Route(target)).await? {
                Probed::Route {
                    is_weave: true,
                    gateway: None,
                    ..
                } => return Ok((own, target)),
                Probed::Route {
                    is_weave: true,
                    gateway: Some(gateway),
                    ..
                } => routed = routed.or(Some((own, target, gateway))),
                Probed::Route { device, .. } => elsewhere = format!(", and would send by {device}"),
                _ => {}
            }
        }
        match (routed, server) {
            (Some((own, target, gateway)), None) => {
                self.step("route", format!("through the gateway {gateway}"));
                Ok((own, target))
            }
            (Some((own, target, gateway)), Some(_))
                if self
                    .probe(host, own, Test::Send(target, ECHO))
                    .await
                    .is_ok_and(|sent| matches!(sent, Probed::Answered { .. })) =>
            {
                self.step("route", format!("through the gateway {gateway}"));
                Ok((own, target))
            }
            (_, Some(server)) => {
                let what = format!(
                    "{} is in another subnet than {}{elsewhere}",
                    client.end, server.end
                );
                fault(
                    "other-subnet",
                    what,
                    "attach both to one subnet: weave attach net:SUBNET CONTAINER",
                )
            }
            (None, None) => fault(
                "no-route",
                format!(
                    "{} has no route to that address on the weave network{elsewhere}",
                    client.end
                ),
                "",
            ),
        }
    }

    async fn check(&self, source: IpAddr, target: IpAddr, port: Port) -> Result<policy::Reply, Failure> {
        crate::policy::ask(
            &self.client,
            &policy::Request::Check {
                from: source.to_string(),
                to: target.to_string(),
                port,
            },
        )
        .await
    }

    async fn policy(
        &mut self,
        source: IpAddr,
        target: IpAddr,
        port: Port,
        is_container: bool,
    ) -> Result<(), Fault> {
        let reply = self.check(source, target, port).await?;
        let lines = Vec::from_iter(
            reply
                .text
                .lines()
                .skip(1)
                .map(|line| line.trim().replace(" (on another host)", "")),
        );
        let blocking = lines
            .iter()
            .position(|line| line.contains(": blocked by") || line.starts_with("but the kernel"))
            .filter(|_| reply.denied);
        for line in lines
            .iter()
            .take(blocking.unwrap_or(lines.len()))
            .filter(|line| is_container || !line.contains("not a known container"))
        {
            self.step("policy", line.clone());
        }
        let Some([what, rest @ ..]) = blocking.and_then(|at| lines.get(at..)) else {
            return Ok(());
        };
        let cause = if what.starts_with("egress") {
            "egress-denied"
        } else {
            "ingress-denied"
        };
        let near_miss = rest.first().filter(|line| line.starts_with("near miss")).cloned();
        let run = near_miss
            .into_iter()
            .chain(["add a rule; 'weave policy show CONTAINER' lists those in force".to_owned()]);
        Err(Fault {
            cause,
            what: what.clone(),
            run: run.collect(),
        })
    }

    fn hops(&mut self, first: &'a Host, last: &'a str) -> Result<(), Fault> {
        let survey = self.survey;
        if first.peer == last {
            self.step("path", format!("within the host {}", first.name));
        }
        if let Some(link) = first.links.get(last).filter(|link| link.path == "relayed") {
            let secrecy = if link.encrypted {
                ", encrypted from end to end"
            } else {
                ""
            };
            self.step(
                "path",
                format!("relayed{secrecy}: {}", link.reason.as_deref().unwrap_or_default()),
            );
        }
        for (host, next, link) in survey.route(first, last) {
            let ends = format!("{} -> {}", host.name, survey.name_of(next));
            let reason = link.and_then(|link| link.reason.as_deref());
            let Some(link) = link.filter(|link| link.path != "down") else {
                let what = format!(
                    "{ends}: no packets of containers pass: {}",
                    reason.unwrap_or("UDP does not arrive")
                );
                return fault(
                    "udp-blocked",
                    what,
                    "allow UDP 6783 and 6784 between these hosts, in both directions; 'weave doctor --all' shows all paths",
                );
            };
            let facts = [
                Some(
                    if link.path == "sleeve" {
                        "sleeve"
                    } else {
                        "fast path"
                    }
                    .to_owned()
                        + &reason.map(|why| format!(" ({why})")).unwrap_or_default(),
                ),
                Some(
                    if link.encrypted {
                        "encrypted"
                    } else {
                        "not encrypted"
                    }
                    .to_owned(),
                ),
                link.mtu.map(|mtu| {
                    format!("MTU {mtu}")
                        + &link
                            .narrow
                            .as_ref()
                            .map(|why| format!(" (narrow: {why})"))
                            .unwrap_or_default()
                }),
                link.round_trip_micros
                    .map(|micros| units::latency(Duration::from_micros(micros))),
            ];
            self.step(
                "hop",
                format!(
                    "{ends}: {}",
                    Vec::from_iter(facts.into_iter().flatten()).join(", ")
                ),
            );
        }
        Ok(())
    }

    /// Explains lost packets by what the two hosts know now that they have seen them.
    async fn silence(&mut self, what: String, ends: [Option<&Host>; 2]) -> Fault {
        let again = survey(&self.client, Wanted::default()).await.unwrap_or_default();
        let hosts = Vec::from_iter(
            again
                .hosts
                .iter()
                .filter(|host| ends.iter().flatten().any(|end| end.peer == host.peer)),
        );
        if let [one, other] = hosts[..] {
            let mut later = Ping {
                client: self.client.clone(),
                survey: &again,
                is_json: true,
                steps: Vec::new(),
            };
            if let Err(fault) = later
                .hops(one, &other.peer)
                .and_then(|()| later.hops(other, &one.peer))
            {
                return fault;
            }
        }
        let mut findings = hosts
            .iter()
            .flat_map(|host| host.findings.iter().map(move |one| (host, one)));
        match findings.find(|(_, one)| one.id == "source-refused") {
            Some((host, one)) => Fault {
                cause: "forged-source",
                what: format!("{what}; on {}, {}", host.name, one.what),
                run: one.run.clone(),
            },
            None => Fault {
                cause: "no-answer",
                what,
                run: vec![
                    "check that the target exists and has no firewall of its own, then run 'weave doctor --all'".to_owned(),
                ],
            },
        }
    }
}

fn describe(container: &Container) -> String {
    let address = container
        .addresses
        .first()
        .map(IpAddr::to_string)
        .unwrap_or_default();
    format!("{} on {}, {address}", container.end, container.host)
}

fn nothing_listens(name: &str, port: Port, listeners: Option<Vec<SocketAddr>>) -> Fault {
    let mut all = listeners.unwrap_or_default();
    let other = all.iter().find(|one| one.port() == port.number).copied();
    all.retain(|one| !one.ip().is_loopback());
    let ports = Vec::from_iter(
        std::collections::BTreeSet::from_iter(all.iter().map(SocketAddr::port))
            .iter()
            .take(10)
            .map(u16::to_string),
    );
    let run = match other {
        Some(address) => format!("the server listens only on {address}: make it listen on all addresses"),
        None if ports.is_empty() => "start the server".to_owned(),
        None => format!(
            "start the server, or use a port on which it listens: {}",
            ports.join(", ")
        ),
    };
    Fault {
        cause: "nothing-listens",
        what: format!("{name} is reached, but nothing listens on {port}"),
        run: vec![run],
    }
}
