//! `weave expose` and `weave hide` (cli.md 4.10).

use weave_endpoints::Wanted;
use weave_net::expose::OWNER;
use weave_net::gateway::Use;
use weave_net::{NetError, Netlink, expose as exposed_addresses};
use weave_types::address::{IpNetwork, ipv4};

use super::address;
use super::names::Names;
use super::owner::Owner;
use super::{Context, Outcome, need_root, note, out};

/// Give this host an address, so that it can reach containers
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave expose [ADDR ...] [-h FQDN] [--without-masquerade | --for-services]",
    after_help = "Traffic between containers and other networks can then be routed through this host, which masquerades\n\
    it behind its own address. Forwarding must be enabled: sysctl net.ipv4.ip_forward=1. Every machine with a route\n\
    to this host then reaches every port of the subnet's containers; 'weave service export' opens a single port.\n\n\
    Examples:\n  weave expose\n  weave expose net:10.40.1.0/24 -h host1.weave.local\n  \
    weave expose 10.3.0.1/24 --without-masquerade"
)]
pub(crate) struct ExposeArgs {
    /// Addresses as in 'weave attach'
    #[arg(value_name = "ADDR")]
    addresses: Vec<String>,
    /// Name for the addresses in WeaveDNS
    #[arg(short = 'h', value_name = "FQDN")]
    name: Option<String>,
    /// Do not translate the source addresses of traffic between the network and other networks
    #[arg(long)]
    without_masquerade: bool,
    /// Admit only this host's services ('weave service'); the addresses go with the last service
    #[arg(long, conflicts_with = "without_masquerade")]
    for_services: bool,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Remove this host's addresses on the network, and print them
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave hide\n  weave hide net:10.40.1.0/24")]
pub(crate) struct HideArgs {
    /// Addresses as in 'weave expose'
    #[arg(value_name = "ADDR")]
    addresses: Vec<String>,
}

/// Parses the arguments, all of which must be addresses.
fn addresses(args: &[String]) -> Result<Vec<Wanted>, super::Failure> {
    match address::leading(args)? {
        (addresses, []) => Ok(addresses),
        (_, rest @ [left, ..]) => Err(address::unexpected_arguments(
            rest,
            &format!("'{left}' is not an address"),
        )),
    }
}

fn owner(context: &Context) -> Owner {
    Owner::new(context.env.client(), OWNER)
}

pub(super) async fn expose(args: ExposeArgs, context: &Context) -> Outcome {
    let wanted = addresses(&args.addresses)?;
    need_root()?;
    let options = args.without_masquerade.then_some(("skipNAT", "true"));
    let options = options.or(args.for_services.then_some(("use", Use::Service.name())));
    let addrs = add(&wanted, options.as_slice(), args.name.as_deref(), context).await?;
    out(&address::line(&addrs));
    Ok(())
}

/// Gives the bridge the wanted addresses with a name, and returns them. `options` are those of `POST /expose`. After a
/// failure, everything is as before.
pub(super) async fn add(
    wanted: &[Wanted],
    options: &[(&str, &str)],
    name: Option<&str>,
    context: &Context,
) -> Result<Vec<IpNetwork>, super::Failure> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    wanted
        .iter()
        .try_for_each(|one| one.check())
        .map_err(super::Failure::error)?;
    let (client, names) = (context.env.client(), Names::for_owner(context, OWNER));
    if let Some(name) = name {
        super::names::qualify(name, context).await?;
    }
    let exposed = client.report().await?.host_addresses;
    let expose = async |addrs: Vec<IpNetwork>| {
        let done = async {
            for (cidr, name) in addrs.iter().filter_map(|cidr| Some((cidr, name?))) {
                names.add(cidr.ip(), name).await?;
            }
            client.call("POST", &path(&addrs), options).await
        };
        let done = done.await;
        // An address that was exposed before may have had the name.
        let new = addrs
            .iter()
            .filter(|cidr| exposed.iter().all(|one| one.address != cidr.to_string()));
        for cidr in new.filter(|_| done.is_err() && name.is_some()) {
            super::names::warn(names.remove(Some(cidr.ip()), name).await);
        }
        done.map(|_| addrs)
    };
    owner(context).take(wanted, &context.env.bridge, expose).await
}

/// Returns the path of a request that changes all of these addresses, or none.
fn path(addrs: &[IpNetwork]) -> String {
    let mut texts = addrs.iter().map(ToString::to_string);
    format!(
        "/expose/{}?with={}",
        texts.next().unwrap_or_default(),
        Vec::from_iter(texts).join("+")
    )
}

pub(super) async fn hide(args: HideArgs, context: &Context) -> Outcome {
    let wanted = addresses(&args.addresses)?;
    need_root()?;
    let owner = owner(context);
    // The report only improves messages.
    let before = context.env.client().report().await.unwrap_or_default();
    let mut addrs: Vec<IpNetwork> = Vec::new();
    for address in wanted {
        match address {
            Wanted::Any(subnet) => {
                let owned = owner.lookup(subnet).await?;
                addrs.extend(owned.into_iter().map(IpNetwork::from));
            }
            Wanted::Exact(cidr) => {
                // What an earlier version has accepted can be removed.
                let start = format!("{}/", cidr.ip());
                if !before
                    .host_addresses
                    .iter()
                    .any(|one| one.address.starts_with(&start))
                {
                    address.check().map_err(super::Failure::error)?;
                }
                addrs.push(cidr);
            }
        }
    }
    let kept = remove(&addrs, None, context).await?;
    for one in before.host_addresses {
        let address = one.address;
        let is_among = |list: &[IpNetwork]| {
            list.iter()
                .any(|cidr| address.starts_with(&format!("{}/", cidr.ip())))
        };
        let has = |purpose: Use| one.uses.iter().any(|name| name == purpose.name());
        if is_among(&kept) {
            note(&format!(
                "{address} stays for this host's services or containers: see 'weave status'."
            ));
        } else if is_among(&addrs) {
            if has(Use::Service) && !before.services.is_empty() {
                note(&format!(
                    "WARNING: services that used {address} are down until you repeat their commands."
                ));
            }
            if has(Use::Gateway) {
                note(&format!(
                    "WARNING: containers with the gateway {address} reach no other network, and those of podman no nameserver, until they are restarted."
                ));
            }
        }
    }
    out(&address::line(&addrs));
    Ok(())
}

/// Removes a use of these addresses (control.md 7.4), and releases those that the bridge no longer has. Returns the others.
pub(super) async fn remove(
    addrs: &[IpNetwork],
    purpose: Option<Use>,
    context: &Context,
) -> Result<Vec<IpNetwork>, super::Failure> {
    let nl = Netlink::current().await?;
    let bridge = nl
        .find_link(&context.env.bridge)
        .await?
        .ok_or(NetError::NotAttached)?;
    let mut exposed = exposed_addresses::addresses(&nl, &bridge).await?;
    let (client, names) = (context.env.client(), Names::for_owner(context, OWNER));
    let query = purpose
        .map(|purpose| format!("&use={}", purpose.name()))
        .unwrap_or_default();
    // An address is removed with its prefix length on the bridge, whatever the argument says.
    exposed.retain(|found| addrs.iter().any(|cidr| cidr.ip() == found.ip()));
    let known = client.report().await.unwrap_or_default().host_addresses;
    let is_gateway = |cidr: &IpNetwork| {
        let mut same = known
            .iter()
            .filter(|one| one.address.starts_with(&format!("{}/", cidr.ip())));
        same.any(|one| one.uses.iter().any(|name| name == Use::Gateway.name()))
    };
    if !exposed.is_empty() {
        client.call("DELETE", &(path(&exposed) + &query), &[]).await?;
    }
    let (left, mut kept) = (exposed_addresses::addresses(&nl, &bridge).await?, Vec::new());
    for cidr in addrs {
        if left.iter().any(|found| found.ip() == cidr.ip()) {
            kept.push(*cidr);
            continue;
        }
        super::names::warn(names.remove(Some(cidr.ip()), None).await);
        // Containers go on sending to their gateway, so no other container may get its address.
        for cidr in ipv4(&[*cidr]).filter(|_| !is_gateway(cidr)) {
            owner(context).free(cidr).await?;
        }
    }
    Ok(kept)
}
