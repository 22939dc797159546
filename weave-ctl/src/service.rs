//! `weave service`: forwards ports into, out of and through the weave network (docs/services.md).

use std::net::Ipv4Addr;

use weave_api_types::Report;
use weave_endpoints::{Record, Wanted};
use weave_linux::expose::OWNER;
use weave_linux::gateway::Use;
use weave_linux::service::{Kind, Listen, Target};
use weave_linux::{Netlink, bridge};
use weave_types::address::{Cidr, IpNetwork, ipv4};

use super::client::segment;
use super::names::Names;
use super::{Env, Failure, Outcome, expose, need_root, note, out};

/// Forward ports between containers and other networks
#[derive(Debug, clap::Args)]
#[command(
    arg_required_else_help = false,
    after_help = "Services carry TCP and UDP, unless the first port ends with /tcp or /udp. They persist across restarts.\n\n\
    Examples:\n  weave service export eth0:2211 web:4422\n  weave service import 3322 db.example.com:2211\n  \
    weave service bind 3322 other.example.com:2211\n  weave service route eth0:4433 host1:3322\n  \
    weave service remove eth0:2211"
)]
pub(crate) struct ServiceArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Publish a port of containers on any host at an address of this host
    #[command(
        after_help = "Examples:\n  weave service export eth0:2211 web:4422\n  weave service export 53/udp dns1:53 dns2:53"
    )]
    Export(NewService),
    /// Make an external service available to all containers, and print its name: HOST.weave.local:PORT
    #[command(after_help = "Examples:\n  weave service import 3322 db.example.com:2211")]
    Import(NewService),
    /// Replace the targets of a service; open TCP connections stay with the old ones
    #[command(after_help = "Examples:\n  weave service bind 3322 other.example.com:2211")]
    Bind(Mapping),
    /// Publish, at an address of this host, a service that another host has imported
    #[command(after_help = "Examples:\n  weave service route eth0:4433 host1:3322")]
    Route(NewService),
    /// List the services of this host and the state of their targets
    List,
    /// Remove a service and end its connections
    Remove {
        /// Port as in 'weave service list'
        port: String,
    },
}

#[derive(Debug, clap::Args)]
struct Mapping {
    /// Port on this host: [INTERFACE: or ADDRESS:]PORT[/tcp or /udp]; an import has no interface or address
    port: String,
    /// Servers across which connections are balanced: NAME:PORT, CONTAINER:PORT or ADDRESS:PORT
    #[arg(required = true, value_name = "TARGET")]
    targets: Vec<String>,
}

#[derive(Debug, clap::Args)]
struct NewService {
    #[command(flatten)]
    mapping: Mapping,
    /// Do not probe whether the targets are up
    #[arg(long)]
    no_check: bool,
    /// Always use this host's address as the source towards the targets, even if the client's could be preserved
    #[arg(long)]
    masquerade: bool,
}

pub(super) async fn service(args: ServiceArgs, env: &Env) -> Outcome {
    let client = env.client();
    match args.action {
        Action::Export(new) => add(Kind::Export, &new, env).await,
        Action::Import(new) => add(Kind::Import, &new, env).await,
        Action::Route(new) => add(Kind::Route, &new, env).await,
        Action::Bind(mapping) => change("POST", &mapping, Vec::new(), env).await.map(drop),
        Action::List => {
            let page = client.call("GET", "/status/services", &[]).await;
            page.map(|page| out(&page))
        }
        Action::Remove { port } => {
            client.call("DELETE", &path(&parse(&port)?), &[]).await?;
            release_addresses(None, env).await
        }
    }
}

/// Gives up the addresses that this host has for services: all if no service is left, and otherwise those that it did
/// not have for them in the report `before`.
async fn release_addresses(before: Option<&Report>, env: &Env) -> Outcome {
    let for_services = |report: &Report| {
        let addresses = report.host_addresses.iter();
        let addresses = addresses.filter(|one| one.has_use(Use::Service.name()));
        Vec::from_iter(addresses.filter_map(|one| one.address.parse::<IpNetwork>().ok()))
    };
    let now = env.client().report().await?;
    let mut unused = for_services(&now);
    if !now.services.is_empty() {
        let needed = for_services(before.unwrap_or(&now));
        unused.retain(|address| !needed.contains(address));
    }
    expose::remove(&unused, Some(Use::Service), env).await?;
    Ok(())
}

fn parse<T: std::str::FromStr<Err: std::fmt::Display>>(text: &str) -> Result<T, Failure> {
    text.parse().map_err(Failure::error)
}

fn path(listen: &Listen) -> String {
    format!("/service/{}", segment(&listen.to_string()))
}

async fn add(kind: Kind, new: &NewService, env: &Env) -> Outcome {
    let mut form = vec![("kind", kind.name())];
    form.extend(new.no_check.then_some(("no-check", "true")));
    form.extend(new.masquerade.then_some(("masquerade", "true")));
    let report = change("PUT", &new.mapping, form, env).await?;
    if kind == Kind::Import {
        let Listen { port, .. } = parse(&new.mapping.port)?;
        let name = register_host_name(&report, env).await?;
        out(&format!("{name}:{port}\n"));
    }
    Ok(())
}

/// Sends a service to the daemon, and prints its problems. Before that, gives this host the addresses that it needs to
/// reach the targets. Returns the daemon's report after the change.
async fn change<'a>(
    method: &str,
    mapping: &'a Mapping,
    mut form: Vec<(&str, &'a str)>,
    env: &Env,
) -> Result<Report, Failure> {
    let listen: Listen = parse(&mapping.port)?;
    let targets = mapping.targets.iter().map(|text| parse(text));
    let targets: Vec<Target> = targets.collect::<Result<_, _>>()?;
    need_root()?;
    let client = env.client();
    // This fails with the usual message if the daemon is not running.
    let before = client.report().await?;
    let options = [("use", Use::Service.name())];
    let sent = async {
        // The addresses that the host has for other reasons must outlast these reasons.
        for one in &before.host_addresses {
            let path = format!("/expose/{}", one.address);
            client.call("POST", &path, &options).await?;
        }
        let missing = missing_subnets(&targets, env).await?;
        let added = expose::add(&missing, &options, None, env).await?;
        form.extend(mapping.targets.iter().map(|target| ("target", target.as_str())));
        client.call(method, &path(&listen), &form).await.map(|_| added)
    };
    let sent: Result<_, Failure> = sent.await;
    if sent.is_err() {
        // The first error is reported.
        let _ = release_addresses(Some(&before), env).await;
    }
    for address in sent? {
        note(&format!(
            "This host now has the address {address} on the weave network, for its services only."
        ));
    }
    let report = client.report().await?;
    for service in &report.services {
        if parse(&service.listen).is_ok_and(|other| listen.shares_port(&other)) {
            service
                .problems()
                .for_each(|problem| note(&format!("WARNING: {problem}")));
        }
    }
    Ok(report)
}

/// Returns the subnets in which this host still needs an address: one for each local target with which it shares no
/// subnet, or the default subnet if the host would otherwise have no address.
async fn missing_subnets(targets: &[Target], env: &Env) -> Result<Vec<Wanted>, Failure> {
    let (nl, name) = (Netlink::current().await?, &env.bridge);
    let (_, exposed) = bridge::exposed(&nl, name).await?;
    let mut present: Vec<Cidr> = exposed.iter().map(|cidr| cidr.network()).collect();
    let mut missing = Vec::new();
    for target in targets {
        let records = crate::container::records(&target.host, env).await?;
        let addresses = Vec::from_iter(records.iter().flat_map(Record::networks));
        let subnets = Vec::from_iter(ipv4(&addresses).map(Cidr::network));
        let is_reached = subnets.iter().any(|subnet| present.contains(subnet));
        if let Some(first) = subnets.first().filter(|_| !is_reached) {
            present.push(*first);
            missing.push(Wanted::Any(Some(*first)));
        }
    }
    missing.extend(present.is_empty().then_some(Wanted::Any(None)));
    Ok(missing)
}

/// Registers this host's nickname in WeaveDNS and returns the full name; without WeaveDNS, the host's address.
async fn register_host_name(report: &Report, env: &Env) -> Result<String, Failure> {
    let (_, exposed) = bridge::exposed(&Netlink::current().await?, &env.bridge).await?;
    let mut addresses = exposed.iter().map(|cidr| Ipv4Addr::from(cidr.addr));
    let Some(dns) = &report.dns else {
        return Ok(addresses.next().map_or_else(String::new, |ip| ip.to_string()));
    };
    let label = report.router.nick_name.split('.').next().unwrap_or_default();
    let label = label.replace(|c: char| !c.is_ascii_alphanumeric() && c != '_', "-");
    let name = format!("{label}.{}", dns.domain.trim_end_matches('.'));
    for address in addresses {
        crate::names::warn(Names::for_owner(env, OWNER).add(address.into(), &name).await);
    }
    Ok(name)
}
