//! `weave attach` and `weave detach` (cli.md 4.8, 4.9).

use weave_docker::attachment::AttachedAddress;
use weave_docker::container::{self, Resolved};
use weave_docker::hosts::Hosts;
use weave_docker::resolver::{self, WeaveDns};
use weave_net::attach::AttachRequest;
use weave_net::bandwidth::Limits;
use weave_net::detach::DetachRequest;
use weave_net::hosts_file::StaticHost;
use weave_net::{NetError, Netlink, ipv6};
use weave_report::Report;
use weave_types::address::{Cidr, IpNetwork};

use super::address::{self, AddressArg};
use super::client::{Client, segment};
use super::missing_container::MissingContainer;
use super::names::Names;
use super::owner::Owner;
use super::{Context, Failure, Outcome, need_root, note, out};

/// Attach a running container, and print its addresses
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Addresses come first: [ip:]CIDR for a specific address, net:CIDR or net:default for any free address in a subnet.\n\n\
    A Docker container whose host name has a domain (docker run --hostname web.weave.local) is added to WeaveDNS.\n\
    It uses WeaveDNS as its nameserver if it was started with 'docker run $(weave dns-args)' or attached with --with-dns.\n\
    A Docker container is attached again automatically when it restarts.\n\n\
    Examples:\n  weave attach web\n  weave attach net:10.2.0.0/16 10.3.0.1/24 web\n  weave attach netns:blue\n  \
    weave attach --namespace shop --label app=db netns:db\n  \
    weave attach --rewrite-hosts --add-host db:10.0.0.7 web\n  weave attach --rate 100mbit --burst 1mb web"
)]
pub(crate) struct AttachArgs {
    /// Addresses, then the container: name or ID, netns:NAME, netns:/PATH or pid:N
    #[arg(required = true, value_name = "ADDR ... CONTAINER")]
    args: Vec<String>,
    /// Do not route multicast (224.0.0.0/4) through the interface
    #[arg(long)]
    no_multicast_route: bool,
    /// Do not add the container to WeaveDNS
    #[arg(long)]
    without_dns: bool,
    /// Make WeaveDNS the first nameserver of the container, until it is detached
    #[arg(long, conflicts_with = "without_dns")]
    with_dns: bool,
    /// Add the addresses to the container's hosts file (Docker only)
    #[arg(long)]
    rewrite_hosts: bool,
    /// With --rewrite-hosts: add this line to the hosts file; may be repeated
    #[arg(long, value_name = "NAME:ADDR")]
    add_host: Vec<StaticHost>,
    #[command(flatten)]
    labels: super::policy::LabelArgs,
    /// Limit the bandwidth in each direction, e.g. 100mbit; 'none' removes the limit [default: the Docker label
    /// weave.rate]
    #[arg(long)]
    rate: Option<String>,
    /// With --rate: amount of data that may pass at full speed after an idle period, e.g. 1mb [default: 100 ms of
    /// traffic at the rate]
    #[arg(long, value_name = "SIZE", requires = "rate")]
    burst: Option<String>,
    /// Give up if no address is available after this time; 0 waits for ever
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = super::launch::duration)]
    timeout: std::time::Duration,
}

/// Remove addresses from a container, and with the last its interface
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave detach web\n  weave detach net:10.2.0.0/16 web")]
pub(crate) struct DetachArgs {
    /// Addresses as in 'weave attach', then the container
    #[arg(required = true, value_name = "ADDR ... CONTAINER")]
    args: Vec<String>,
}

fn split(args: &[String]) -> Result<(Vec<AddressArg>, &str), Failure> {
    match address::leading(args)? {
        (addresses, [container]) => Ok((addresses, container)),
        (_, []) => Err(Failure::usage("no container was given\n\n")),
        (_, rest) => Err(address::unexpected_arguments(rest, "more than one container")),
    }
}

pub(super) async fn attach(args: AttachArgs, context: &Context) -> Outcome {
    need_root()?;
    let (wanted, text) = split(&args.args)?;
    let container = container::resolve(text).await?;
    let nl = Netlink::current().await?;
    // Checked before addresses are allocated, so that a refusal leaves nothing to release.
    if container.ns.id() == nl.ns().id() {
        return Err(NetError::HostNamespace.into());
    }
    let hosts = hosts(&container, &args)?;
    args.labels.for_container(&container)?;
    let chosen = args
        .rate
        .as_ref()
        .map(|rate| Limits::parse(rate, args.burst.as_deref()));
    let bandwidth = chosen.transpose().and_then(|chosen| container.bandwidth(chosen));
    let bandwidth = bandwidth.map_err(|why| Failure::new(1, why))?;
    let allocated: Vec<bool> = wanted.iter().map(|w| matches!(w, AddressArg::Net(_))).collect();
    let addrs = owner(context, &container)
        .attaching(args.timeout)
        .take(wanted, &nl, &context.env.bridge)
        .await?;
    if let Some(hosts) = hosts {
        let range = ipv6::range(&nl, &context.env.bridge).await;
        hosts
            .rewrite(&ipv6::complete(range, &addrs))
            .map_err(|e| Failure::new(1, e.to_string()))?;
    }
    let request = AttachRequest {
        mtu: mtu(context)?,
        bandwidth,
        ..AttachRequest::new(
            &container,
            addrs.iter().copied(),
            &context.env.bridge,
            !args.no_multicast_route,
        )
    };
    let admit = async |port: weave_net::link::Link| {
        args.labels
            .admit(context, &container, port.name)
            .await
            .map_err(|failure| failure.text)
    };
    weave_net::attach::attach_admitted(&nl, &request, admit).await?;
    if !args.without_dns {
        let names = Names::for_container(context, &container);
        if let Some(name) = fqdn(&container) {
            for address in &addrs {
                super::names::warn(names.add(address.ip(), &name).await);
            }
        }
        if args.with_dns
            && let Some(dns) = weave_dns(context).await
            && let Some(text) = resolver::add(&nl, &context.env.bridge, &container, &addrs, &dns).await
        {
            note(&text);
        }
    }
    let addresses = addrs
        .iter()
        .zip(allocated)
        .map(|(cidr, allocated)| AttachedAddress {
            cidr: *cidr,
            allocated,
        });
    save_attachment(context, &container, &args, addresses).await;
    out(&address::line(&addrs));
    Ok(())
}

/// Hosts file of the container; `None` unless `--rewrite-hosts` is given.
fn hosts(container: &Resolved, args: &AttachArgs) -> Result<Option<Hosts>, Failure> {
    if !args.rewrite_hosts {
        if !args.add_host.is_empty() {
            note("WARNING: --add-host has no effect without --rewrite-hosts");
        }
        return Ok(None);
    }
    let hosts = Hosts::for_container(container, &args.add_host).ok_or_else(|| {
        let text = format!(
            "container {} has no hosts file of its own: attach it without --rewrite-hosts",
            container.display
        );
        Failure::new(1, text)
    });
    hosts.map(Some)
}

/// Address and domain of WeaveDNS; `None` if it is off or the daemon is not running.
async fn weave_dns(context: &Context) -> Option<WeaveDns> {
    let client = context.env.client();
    let get = async |path| client.call("GET", path, &[]).await.ok();
    Some(WeaveDns {
        address: get("/dns-address").await?.trim().parse().ok()?,
        domain: get("/domain").await?,
    })
}

/// Makes the daemon attach the container again whenever the container restarts. Does nothing unless it is a Docker
/// container.
async fn save_attachment(
    context: &Context,
    container: &Resolved,
    args: &AttachArgs,
    addresses: impl Iterator<Item = AttachedAddress>,
) {
    if container.docker.is_none() {
        return;
    }
    let addrs: Vec<String> = addresses.map(|address| address.text()).collect();
    let hosts: Vec<String> = args
        .add_host
        .iter()
        .map(|host| format!("{}:{}", host.name, host.address))
        .collect();
    let bool_text = |value: bool| if value { "true" } else { "false" };
    let form = [
        ("addr", addrs.join(" ")),
        ("multicast-route", bool_text(!args.no_multicast_route).to_owned()),
        ("dns", bool_text(!args.without_dns).to_owned()),
        ("nameserver", bool_text(args.with_dns).to_owned()),
        ("rewrite-hosts", bool_text(args.rewrite_hosts).to_owned()),
        ("add-host", hosts.join(" ")),
    ];
    let mut form: Vec<(&str, &str)> = form.iter().map(|(name, value)| (*name, value.as_str())).collect();
    form.extend(args.rate.as_deref().map(|rate| ("rate", rate)));
    form.extend(args.burst.as_deref().map(|burst| ("burst", burst)));
    let response = context
        .env
        .client()
        .request("PUT", &attachment_path(container), &form)
        .await;
    if let Ok(reply) = response
        && reply.status == 503
    {
        let why = reply.body.trim_end();
        note(&format!(
            "WARNING: the container will not be attached again when it is restarted: {why}"
        ));
    }
}

async fn remove_saved_attachment(context: &Context, container: &Resolved, addrs: &[IpNetwork]) {
    if container.docker.is_some() {
        let addrs: Vec<String> = addrs.iter().map(|address| address.ip().to_string()).collect();
        let path = format!("{}?addr={}", attachment_path(container), addrs.join("+"));
        let _ = context.env.client().request("DELETE", &path, &[]).await;
    }
}

fn attachment_path(container: &Resolved) -> String {
    format!("/attachment/{}", segment(&container.id))
}

fn owner(context: &Context, container: &Resolved) -> Owner {
    Owner::new(context.env.client(), &container.id, container.docker.is_some())
}

/// Fully qualified host name of the container, if it has a domain.
fn fqdn(container: &Resolved) -> Option<String> {
    container.docker.as_ref()?.fqdn()
}

/// MTU from `WEAVE_MTU`; 0 stands for the bridge's MTU.
fn mtu(context: &Context) -> Result<u32, Failure> {
    match context.env.mtu.as_deref() {
        None | Some("auto") => Ok(0),
        Some(text) => text
            .parse()
            .map_err(|_| Failure::new(1, format!("invalid value \"{text}\" for WEAVE_MTU"))),
    }
}

/// Releases everything that a missing container owns, whichever addresses were given.
async fn detach_missing(text: &str, error: NetError, context: &Context) -> Outcome {
    let Some(missing) = MissingContainer::find(context, text, &error).await? else {
        return Err(error.into());
    };
    if missing.addrs.is_empty() {
        note(&format!("container {text} does not exist, and owns no addresses"));
    }
    missing.release(context).await?;
    out(&address::line(&missing.addrs));
    Ok(())
}

/// Fails if the daemon cannot save changes now.
async fn check_can_save(client: &Client) -> Outcome {
    let Ok(reply) = client.request_report().await else {
        return Ok(());
    };
    let report = serde_json::from_str::<Report>(&reply.body).unwrap_or_default();
    match report.process.and_then(|process| process.unsaved) {
        Some(why) => Err(Failure::new(
            1,
            format!("the daemon cannot save changes now: {why}"),
        )),
        None => Ok(()),
    }
}

pub(super) async fn detach(args: DetachArgs, context: &Context) -> Outcome {
    need_root()?;
    let (wanted, text) = split(&args.args)?;
    let container = match container::resolve(text).await {
        Ok(container) => container,
        Err(error) => return detach_missing(text, error, context).await,
    };
    let owner = owner(context, &container);
    let (mut addrs, mut allocated) = (Vec::new(), Vec::<Cidr>::new());
    for address in wanted {
        match address {
            AddressArg::Net(subnet) => allocated.extend(owner.lookup(subnet).await?),
            AddressArg::Plain(cidr) => addrs.push(cidr),
        }
    }
    addrs.extend(allocated.iter().copied().map(IpNetwork::from));
    if !allocated.is_empty() {
        // If the daemon cannot save, it cannot release addresses: the container would be disconnected but keep them.
        check_can_save(&context.env.client()).await?;
    }
    if !addrs.is_empty() {
        let nl = Netlink::current().await?;
        let request = DetachRequest::new(&container, addrs.iter().copied(), owner.all().await);
        let is_attached = match weave_net::detach::detach(&nl, &request).await {
            // An earlier command detached the container but could not release the addresses.
            Err(NetError::NotAttached) if !allocated.is_empty() => false,
            detached => detached?.is_attached,
        };
        let names = Names::for_container(context, &container);
        if let Some(name) = fqdn(&container) {
            for address in &addrs {
                super::names::warn(names.remove(Some(address.ip()), Some(&name)).await);
            }
        }
        let mut freed = Ok(());
        for cidr in allocated {
            freed = freed.and(owner.free(cidr).await);
        }
        remove_saved_attachment(context, &container, &addrs).await;
        if !is_attached && let Some(text) = resolver::remove(&container) {
            note(&text);
        }
        freed?;
    }
    out(&address::line(&addrs));
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_container_is_required() {
        for args in [&["10.0.0.1/8"][..], &["a", "b"], &["a", "10.0.0.1/8"]] {
            let args: Vec<String> = args.iter().map(|a| (*a).to_owned()).collect();
            assert!(split(&args).unwrap_err().text.contains("Usage:"));
        }
    }
}
