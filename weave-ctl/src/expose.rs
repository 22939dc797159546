//! `weave expose` and `weave hide` (cli.md 4.10).

use weave_net::expose::OWNER;
use weave_net::{NetError, Netlink, expose as exposed_addresses};
use weave_types::address::{IpNetwork, ipv4};

use super::address;
use super::names::Names;
use super::owner::Owner;
use super::{Context, Outcome, need_root, out};

/// Give this host addresses on the network, so that it can reach containers, and print them
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave expose [ADDR ...] [-h FQDN] [--without-masquerade]",
    after_help = "Traffic between containers and other networks can then be routed through this host, which masquerades\n\
    it behind its own address. Forwarding must be enabled: sysctl net.ipv4.ip_forward=1.\n\n\
    Examples:\n  weave expose\n  weave expose net:10.2.0.0/16 -h host1.weave.local\n  \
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
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Remove this host's addresses on the network, and print them
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave hide\n  weave hide net:10.2.0.0/16")]
pub(crate) struct HideArgs {
    /// Addresses as in 'weave expose'
    #[arg(value_name = "ADDR")]
    addresses: Vec<String>,
}

/// Parses the arguments, all of which must be addresses.
fn addresses(args: &[String]) -> Result<Vec<address::AddressArg>, super::Failure> {
    match address::leading(args)? {
        (addresses, []) => Ok(addresses),
        (_, rest @ [left, ..]) => Err(address::unexpected_arguments(
            rest,
            &format!("'{left}' is not an address"),
        )),
    }
}

fn owner(context: &Context) -> Owner {
    Owner::new(context.env.client(), OWNER, false)
}

pub(super) async fn expose(args: ExposeArgs, context: &Context) -> Outcome {
    let wanted = addresses(&args.addresses)?;
    need_root()?;
    let addrs = add(wanted, args.without_masquerade, context).await?;
    if let Some(name) = &args.name {
        for cidr in &addrs {
            Names::for_owner(context, OWNER).add(cidr.ip(), name).await;
        }
    }
    out(&address::line(&addrs));
    Ok(())
}

/// Gives the bridge the wanted addresses, and returns them.
pub(super) async fn add(
    wanted: Vec<address::AddressArg>,
    without_masquerade: bool,
    context: &Context,
) -> Result<Vec<IpNetwork>, super::Failure> {
    let nl = Netlink::current().await?;
    let addrs = owner(context).take(wanted, &nl, &context.env.bridge).await?;
    let skip = without_masquerade.then_some(("skipNAT", "true"));
    for cidr in &addrs {
        context
            .env
            .client()
            .call("POST", &format!("/expose/{cidr}"), skip.as_slice())
            .await?;
    }
    Ok(addrs)
}

pub(super) async fn hide(args: HideArgs, context: &Context) -> Outcome {
    let wanted = addresses(&args.addresses)?;
    need_root()?;
    out(&address::line(&remove(wanted, context).await?));
    Ok(())
}

/// Removes the wanted addresses from the bridge, and returns them.
pub(super) async fn remove(
    wanted: Vec<address::AddressArg>,
    context: &Context,
) -> Result<Vec<IpNetwork>, super::Failure> {
    let owner = owner(context);
    let mut addrs: Vec<IpNetwork> = Vec::new();
    for address in wanted {
        match address {
            address::AddressArg::Net(subnet) => {
                let owned = owner.lookup(subnet).await?;
                addrs.extend(owned.into_iter().map(IpNetwork::from));
            }
            address::AddressArg::Plain(cidr) => addrs.push(cidr),
        }
    }
    let nl = Netlink::current().await?;
    let bridge = nl
        .find_link(&context.env.bridge)
        .await?
        .ok_or(NetError::NotAttached)?;
    let exposed = exposed_addresses::addresses(&nl, &bridge).await?;
    let (client, names) = (context.env.client(), Names::for_owner(context, OWNER));
    for cidr in &addrs {
        // The address is removed with its prefix length on the bridge, whatever the argument says.
        for found in exposed.iter().filter(|found| found.ip() == cidr.ip()) {
            client.call("DELETE", &format!("/expose/{found}"), &[]).await?;
        }
        names.remove(cidr.ip(), None).await;
        for cidr in ipv4(&[*cidr]) {
            owner.free(cidr).await?;
        }
    }
    Ok(addrs)
}
