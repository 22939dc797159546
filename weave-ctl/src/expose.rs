//! `weave expose` and `weave hide` (cli.md 4.10).

use weave_api_types::service::HostAddress;
use weave_operations::address::{self, Requested, WantedAddress};
use weave_operations::expose::{self, ExposeAccess, ExposeNaming, Forwarding};

use crate::{Env, Failure, Outcome, note, out};

/// Give this host an address, so that it can reach containers
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave expose [ADDR ...] [--network NAME] [-h FQDN] [--with-dns] [--route] [--without-masquerade | --for-services]",
    after_help = "To open a single port to other machines, use 'weave service export'.\n\n\
    Examples:\n  weave expose\n  weave expose --with-dns --network shop_back\n  weave expose net:10.40.1.0/24 -h host1.weave.local\n  \
    weave expose 10.3.0.1/24 --route --without-masquerade"
)]
pub(crate) struct ExposeArgs {
    /// Addresses as in 'weave attach'
    #[arg(value_name = "ADDR")]
    addresses: Vec<String>,
    /// Take an address on this network; 'weave' is the default network; may be repeated
    #[arg(long, value_name = "NAME", value_parser = WantedAddress::on_network)]
    network: Vec<WantedAddress>,
    /// Name for the addresses in WeaveDNS
    #[arg(short = 'h', value_name = "FQDN")]
    name: Option<String>,
    /// Let this host's programs resolve the names of containers, through systemd-resolved
    #[arg(long, conflicts_with = "for_services")]
    with_dns: bool,
    /// Also open every port of the default network to all machines and networks with a route to this
    /// host, which needs net.ipv4.ip_forward=1. A cluster without host keys always does, as in Weave Net
    #[arg(long, conflicts_with_all = ["for_services", "network"])]
    route: bool,
    /// Do not translate the source addresses of traffic between the network and other networks
    #[arg(long)]
    without_masquerade: bool,
    /// Admit only this host's services ('weave service'); the addresses are removed with the last
    /// service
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
    /// Remove the addresses on this network; 'weave' is the default network; may be repeated
    #[arg(long, value_name = "NAME", value_parser = WantedAddress::on_network)]
    network: Vec<WantedAddress>,
}

/// Parses the arguments, all of which must be addresses, and adds the values of `--network`.
fn addresses(args: &[String], networks: Requested) -> Result<Requested, Failure> {
    if args.is_empty() && !networks.is_empty() {
        return Ok(networks);
    }

    match address::leading(args)? {
        (addresses, []) => Ok([addresses, networks].concat()),
        (_, rest @ [left, ..]) => Err(crate::usage::error(&address::unexpected_arguments(
            rest,
            &format!("'{left}' is not an address"),
        ))),
    }
}

pub(super) async fn expose(args: ExposeArgs, env: &Env) -> Outcome {
    let wanted = addresses(&args.addresses, args.network)?;
    let access = if args.for_services {
        ExposeAccess::ServicesOnly
    } else {
        ExposeAccess::All(Forwarding {
            masquerade: !args.without_masquerade,
            is_routed: args.route,
        })
    };
    let naming = ExposeNaming {
        name: args.name.as_deref(),
        with_dns: args.with_dns,
    };

    crate::need_root()?;
    let before = env.client().report().await?.host_addresses;
    let exposed = expose::expose(&wanted, access, naming, env).await?;
    out(&address::line(&exposed));

    // The options replace those of an earlier `expose`, which may have had `--route`.
    for now in env.client().report().await?.host_addresses {
        let is_changed = |old: &HostAddress| {
            (&old.address, &old.uses) == (&now.address, &now.uses) && old.admits != now.admits
        };
        if before.iter().any(is_changed) {
            note(&format!("NOTE: {} now admits {}.", now.address, now.admits));
        }
    }
    Ok(())
}

pub(super) async fn hide(args: HideArgs, env: &Env) -> Outcome {
    let hidden = expose::hide(addresses(&args.addresses, args.network)?, env).await?;
    out(&address::line(&hidden));
    Ok(())
}
