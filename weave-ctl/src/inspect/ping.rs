//! `weave ping`: follows a connection from its name to its server, and stops at the first thing that fails.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict};
use weave_doctor::Code;
use weave_inspect::messages::{
    Container, End, Host, Outcome as Probed, Probe, RunProbe, Silence, Survey, Test, Wanted,
};
use weave_policy::workload::{Port, has_ports};
use weave_types::units;

use super::{call, print_json, survey, wrapped};
use crate::client::Client;
use crate::{Env, Failure, Outcome, out};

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
    let split = text.rsplit_once(':');
    let split = split.filter(|(to, _)| !matches!(*to, "netns" | "pid") && text.parse::<IpAddr>().is_err());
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

impl Fault {
    fn new(cause: &'static str, what: String, run: impl IntoIterator<Item: ToString>) -> Self {
        let run = run.into_iter().map(|step| step.to_string()).collect();
        Self { cause, what, run }
    }
}

impl From<Failure> for Fault {
    fn from(failure: Failure) -> Self {
        Self::new("not-tried", failure.text, None::<&str>)
    }
}

struct Ping<'a> {
    client: Client,
    survey: &'a Survey,
    is_json: bool,
    /// Topic and text of each step that has worked.
    steps: Vec<(&'static str, String)>,
}

pub(crate) async fn ping(args: PingArgs, env: &Env) -> Outcome {
    let client = env.client();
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
            let step = |(step, text): &(_, _)| json!({"step": step, "text": text});
            let steps = Vec::from_iter(ping.steps.iter().map(step));
            let (summary, fault) = (result.as_ref().ok(), result.as_ref().err());
            print_json(
                &json!({"works": result.is_ok(), "steps": steps, "summary": summary, "fault": fault}),
            )?;
        }
        Ok(summary) => out(&wrapped("OK      ", summary)),
        Err(fault) => {
            out(&wrapped("FAILED  ", &fault.what));
            fault.run.iter().for_each(|step| out(&wrapped("to do   ", step)));
        }
    }
    result.map(drop).map_err(|fault| match fault.cause {
        "not-tried" | "ambiguous-name" => Failure::silent(1),
        _ => Failure::silent(FAILS),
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
        let first = self.host_of(client)?;
        let first = first.ok_or_else(|| failure!("{} {}", client.host, Silence::WeaveNet))?;
        let given = to.parse::<IpAddr>().ok();
        let server = match given {
            Some(address) => self.survey.holder(address).map(|one| (one, String::new())),
            None => Some(self.find(to, Some(&client.end.namespace))?),
        };
        match &server {
            Some((one, remark)) => self.step("to", describe(one) + remark),
            None => self.step("to", format!("{to}, which is no known container")),
        }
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
        let sent = self.probe(first, source, Test::Send { to: target, port }).await?;
        if let Some(down) = down.filter(|_| !matches!(sent, Probed::Answered { .. } | Probed::Refused)) {
            return Err(down);
        }
        let mut listeners = None;
        if let Some(host) = last.filter(|_| has_ports(port.protocol))
            && let Ok(Probed::Listeners(all)) = self.probe(host, target, Test::Listeners(port.protocol)).await
        {
            listeners = Some(all);
        }
        let serves =
            |one: &SocketAddr| one.port() == port.number && (one.ip().is_unspecified() || one.ip() == target);
        let listens = listeners.as_ref().map(|all| all.iter().any(serves));
        let may_echo = matches!(self.check(source, target, ECHO).await, Ok(reply) if !reply.denied);
        let echo = async || {
            self.probe(
                first,
                source,
                Test::Send {
                    to: target,
                    port: ECHO,
                },
            )
            .await
        };
        let lost = async |what| Err(self.silence(what, [Some(first), last]).await);
        let summary = match sent {
            Probed::Answered { micros, .. } => format!("{name} answers on {port} in {}", latency(micros)),
            Probed::Refused if listens == Some(true) => {
                let what = format!("{name} listens on {port}, but refuses the connection");
                let run = "check the firewall inside that container, and whether the server listens for this version of IP";
                return Err(Fault::new("refused", what, [run]));
            }
            Probed::Refused => return Err(nothing_listens(&name, port, listeners)),
            Probed::Silence { .. } if port.protocol == UDP && listens == Some(false) => {
                return Err(nothing_listens(&name, port, listeners));
            }
            Probed::Silence { .. } if port.protocol == UDP && listens == Some(true) => {
                if may_echo && matches!(echo().await?, Probed::Silence { .. } | Probed::Unreachable(_)) {
                    let what = format!("{name} listens on {port}, but answers neither that nor ICMP");
                    return lost(what).await;
                }
                format!(
                    "{name} listens on {port}, and weave lets it pass; whether the datagram has arrived is unknown, as it got no answer"
                )
            }
            Probed::Unreachable(why) => return lost(format!("{name} cannot be reached: {why}")).await,
            _ => return lost(format!("{name} does not answer on {port}")).await,
        };
        let size = match server {
            _ if !may_echo => "large packets were not tried, because policy denies ICMP".to_owned(),
            None => return Ok(summary),
            Some(_) => match self.probe(first, source, Test::SendLarge(target)).await? {
                Probed::Answered { bytes, .. } => format!("packets of {bytes} bytes arrive"),
                Probed::Silence { bytes } if matches!(echo().await?, Probed::Answered { .. }) => {
                    let what = format!(
                        "small packets arrive, but those of {bytes} bytes are lost: the path between the hosts is narrower than weave knows"
                    );
                    let run = "try again in half a minute, when weave has measured the path; if it stays, lower the MTU with 'weave options set --mtu'";
                    return Err(Fault::new("narrow-path", what, [run]));
                }
                _ => "not tried, because it does not answer ICMP".to_owned(),
            },
        };
        self.step("size", size);
        Ok(summary)
    }

    /// Finds a container, preferably in the asker's namespace. The text says if there are others.
    fn find(&self, text: &str, namespace: Option<&str>) -> Result<(&'a Container, String), Fault> {
        let survey = self.survey;
        let short = text.trim_end_matches('.').trim_end_matches(".weave.local");
        let has_name = |one: &&Container| {
            let unscoped = short.strip_suffix(&format!(".{}", one.end.namespace));
            one.end.is_called(short)
                || unscoped.is_some_and(|name| one.end.is_called(name))
                || one.dns_names.iter().any(|name| name == short)
                || text.parse().is_ok_and(|address| one.addresses.contains(&address))
        };
        let mut found = Vec::from_iter(survey.containers().filter(has_name));
        let is_near = |one: &&Container| Some(one.end.namespace.as_str()) == namespace;
        if found.iter().any(is_near) {
            found.retain(is_near);
        }
        let Some(first) = found.first() else {
            let what = format!("no container is called {text}");
            let mut fault = Fault::new("unknown-name", what, ["'weave ls' lists all containers"]);
            if let Some(refusal) = self.refusal() {
                (fault.cause, fault.run) = (refusal.cause, refusal.run);
                fault.what += &format!(", but a host is missing from the network: {}", refusal.what);
            }
            let gaps = survey.gaps().into_iter();
            fault.run.extend(gaps.map(|gap| format!("it may be on {gap}")));
            return Err(fault);
        };
        if let Some(other) = found.iter().find(|one| one.end.namespace != first.end.namespace) {
            let full = |end: &End| format!("{}/{}", end.namespace, end.service);
            let what = format!("{text} is in several namespaces");
            let run = format!("write {} or {}", full(&first.end), full(&other.end));
            return Err(Fault::new("ambiguous-name", what, [run]));
        }
        let remark = (found.len() > 1).then(|| format!("; the first of {} with this name", found.len()));
        Ok((first, remark.unwrap_or_default()))
    }

    /// Returns the finding of any host that another has a different password.
    fn refusal(&self) -> Option<Fault> {
        let mut findings = self.survey.hosts.iter().flat_map(|host| &host.findings);
        let finding = findings.find(|one| one.code() == Some(Code::PasswordDiffers))?;
        Some(Fault::new("wrong-password", finding.what.clone(), &finding.run))
    }

    /// Returns the host of a container; `None` if that runs Weave Net.
    fn host_of(&self, container: &Container) -> Result<Option<&'a Host>, Fault> {
        let has = |host: &&Host| host.containers.iter().any(|one| std::ptr::eq(one, container));
        let silent = self.survey.silent.iter().find(|host| host.name == container.host);
        match (self.survey.hosts.iter().find(has), silent) {
            (None, Some(host)) if host.why != Silence::WeaveNet => {
                let name = &host.name;
                let what = format!("the host {name} {}", host.why);
                let run = format!(
                    "check that {name} is up and that TCP 6783 is open; then run 'weave doctor' there"
                );
                Err(match self.refusal().filter(|_| host.why != Silence::NoAnswer) {
                    Some(other) => Fault::new(other.cause, format!("{what}; {}", other.what), other.run),
                    None => Fault::new("host-down", what, [run]),
                })
            }
            (host, _) => Ok(host),
        }
    }

    async fn probe(&self, host: &Host, address: IpAddr, test: Test) -> Result<Probed, Fault> {
        let request = RunProbe {
            peer: host.peer.clone(),
            probe: Probe { address, test },
        };
        match call(&self.client, &request).await? {
            Probed::Failed(why) => Err(Fault::new(
                "not-tried",
                format!("{} has sent no packet: {why}", host.name),
                [format!("run this command on {}", host.name)],
            )),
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
        let with_sources = |&target: &IpAddr| client.addresses.iter().map(move |own| (*own, target));
        let pairs = targets.iter().flat_map(with_sources);
        let (mut routed, mut elsewhere) = (None, String::new());
        for (own, target) in pairs.filter(|(own, target)| own.is_ipv4() == target.is_ipv4()) {
            match self.probe(host, own, Test::Route(target)).await? {
                Probed::Route {
                    is_weave, gateway, ..
                } if is_weave => match gateway {
                    None => return Ok((own, target)),
                    Some(gateway) => routed = routed.or(Some((own, target, gateway))),
                },
                Probed::Route { device, .. } => elsewhere = format!(", and would send by {device}"),
                _ => {}
            }
        }
        if let Some((own, target, gateway)) = routed {
            let echo = Test::Send {
                to: target,
                port: ECHO,
            };
            if server.is_none() || matches!(self.probe(host, own, echo).await, Ok(Probed::Answered { .. })) {
                self.step("route", format!("through the gateway {gateway}"));
                return Ok((own, target));
            }
        }
        let client = &client.end;
        Err(match server {
            Some(server) => Fault::new(
                "other-subnet",
                format!("{client} is in another subnet than {}{elsewhere}", server.end),
                ["attach both to one subnet: weave attach net:SUBNET CONTAINER"],
            ),
            None => {
                let what = format!("{client} has no route to that address on the weave network{elsewhere}");
                Fault::new("no-route", what, None::<&str>)
            }
        })
    }

    async fn check(&self, source: IpAddr, target: IpAddr, port: Port) -> Result<ConnectionVerdict, Failure> {
        let (from, to) = (source.to_string(), target.to_string());
        let port = port.into();
        let verdict = self.client.send(&CheckConnection { from, to, port }).await?;
        crate::policy::warn(&verdict.warnings);
        Ok(verdict)
    }

    async fn policy(
        &mut self,
        source: IpAddr,
        target: IpAddr,
        port: Port,
        is_container: bool,
    ) -> Result<(), Fault> {
        for side in self.check(source, target, port).await?.sides {
            let near_miss = side.near_miss.as_ref().map(|miss| format!("near miss: {miss}"));
            if side.denied {
                let cause = if side.is_egress {
                    "egress-denied"
                } else {
                    "ingress-denied"
                };
                let advice = "add a rule; 'weave policy show CONTAINER' lists those in force";
                return Err(Fault::new(
                    cause,
                    side.summary(),
                    near_miss.as_deref().into_iter().chain([advice]),
                ));
            }
            if is_container || side.is_container {
                self.step("policy", side.summary());
            }
            if let Some(near_miss) = near_miss {
                self.step("policy", near_miss);
            }
        }
        Ok(())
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
                let reason = reason.unwrap_or("UDP does not arrive");
                let what = format!("{ends}: no packets of containers pass: {reason}");
                let run = "allow UDP 6783 and 6784 between these hosts, in both directions; 'weave doctor --all' shows all paths";
                return Err(Fault::new("udp-blocked", what, [run]));
            };
            let mut text = match link.path.as_str() {
                "sleeve" => format!("{ends}: sleeve"),
                _ => format!("{ends}: fast path"),
            };
            text.extend(reason.map(|why| format!(" ({why})")));
            text += if link.encrypted {
                ", encrypted"
            } else {
                ", not encrypted"
            };
            if let Some(mtu) = link.mtu {
                text += &format!(", MTU {mtu}");
                text.extend(link.narrow.iter().map(|why| format!(" (narrow: {why})")));
            }
            text.extend(link.round_trip_micros.map(|time| format!(", {}", latency(time))));
            self.step("hop", text);
        }
        Ok(())
    }

    /// Explains lost packets by what the two hosts know now that they have seen them.
    async fn silence(&self, what: String, ends: [Option<&Host>; 2]) -> Fault {
        let again = survey(&self.client, Wanted::default()).await.unwrap_or_default();
        let is_end = |host: &&Host| ends.iter().flatten().any(|end| end.peer == host.peer);
        let hosts = Vec::from_iter(again.hosts.iter().filter(is_end));
        if let [one, other] = hosts[..] {
            let mut later = Ping {
                client: self.client.clone(),
                survey: &again,
                is_json: true,
                steps: Vec::new(),
            };
            let forward = later.hops(one, &other.peer);
            if let Err(fault) = forward.and_then(|()| later.hops(other, &one.peer)) {
                return fault;
            }
        }
        for host in hosts {
            if let Some(one) = host
                .findings
                .iter()
                .find(|one| one.code() == Some(Code::SourceRefused))
            {
                let what = format!("{what}; on {}, {}", host.name, one.what);
                return Fault::new("forged-source", what, &one.run);
            }
        }
        let run =
            "check that the target exists and has no firewall of its own, then run 'weave doctor --all'";
        Fault::new("no-answer", what, [run])
    }
}

fn latency(micros: u64) -> String {
    units::latency(Duration::from_micros(micros))
}

fn describe(container: &Container) -> String {
    let address = container.addresses.first();
    let address = address.map_or_else(String::new, IpAddr::to_string);
    format!("{} on {}, {address}", container.end, container.host)
}

fn nothing_listens(name: &str, port: Port, listeners: Option<Vec<SocketAddr>>) -> Fault {
    let mut all = listeners.unwrap_or_default();
    let other = all.iter().find(|one| one.port() == port.number).copied();
    all.retain(|one| !one.ip().is_loopback());
    let ports = std::collections::BTreeSet::from_iter(all.iter().map(SocketAddr::port));
    let ports = Vec::from_iter(ports.iter().take(10).map(u16::to_string)).join(", ");
    let run = match other {
        Some(address) => format!("the server listens only on {address}: make it listen on all addresses"),
        None if ports.is_empty() => "start the server".to_owned(),
        None => format!("start the server, or use a port on which it listens: {ports}"),
    };
    let what = format!("{name} is reached, but nothing listens on {port}");
    Fault::new("nothing-listens", what, [run])
}
