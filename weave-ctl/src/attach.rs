//! `weave attach` and `weave detach` (cli.md 4.8, 4.9).

use weave_operations::address::{self, Requested, WantedAddress};
use weave_operations::attach::{self, AttachSettings};
use weave_types::sources::Sources;

use crate::need_root;
use crate::{Env, Failure, Outcome, out};

/// Attach a running container, and print its addresses
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Addresses come first: [ip:]CIDR for a specific address, net:CIDR or net:default for any free address in a subnet. \
    To isolate containers, use a named network: see 'weave network create'.\n\n\
    A Docker container whose host name has a domain (docker run --hostname web.weave.local) is added to WeaveDNS. \
    It uses WeaveDNS as its nameserver if it was started with 'docker run $(weave dns-args)' or attached with --with-dns. \
    A Docker container is attached again automatically when it restarts. \
    Without addresses, a container that its runtime has attached keeps its interface, and gets only --rate and --allow-source.\n\n\
    Examples:\n  weave attach web\n  weave attach --network shop web\n  weave attach net:10.40.1.0/24 10.3.0.1/24 web\n  weave attach netns:blue\n  \
    weave attach --namespace shop --label app=db netns:db\n  \
    weave attach --rewrite-hosts --add-host db:10.0.0.7 web\n  weave attach --rate 100mbit --burst 1mb web\n  \
        weave attach --allow-source 10.47.255.10 keepalived"
)]
pub(crate) struct AttachArgs {
    /// Addresses, then the container: name or ID, Compose service, NAMESPACE/POD, netns:NAME,
    /// netns:/PATH or pid:N
    #[arg(required = true, value_name = "ADDR ... CONTAINER")]
    args: Vec<String>,
    /// Join this network; 'weave' is the default network; may be repeated
    #[arg(long, value_name = "NAME", value_parser = WantedAddress::on_network)]
    network: Vec<WantedAddress>,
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
    #[arg(long, value_name = "NAME:ADDR", value_parser = attach::static_host)]
    add_host: Vec<String>,
    #[command(flatten)]
    labels: super::policy::LabelArgs,
    /// Limit the bandwidth in each direction, e.g. 100mbit; 'none' removes the limit [default: the
    /// Docker label weave.rate]
    #[arg(long)]
    rate: Option<String>,
    /// With --rate: amount of data that may pass at full speed after an idle period, e.g. 1mb
    /// [default: 100 ms of traffic at the rate]
    #[arg(long, value_name = "SIZE", requires = "rate")]
    burst: Option<String>,
    /// Let the container send from these networks too, except from addresses that others were
    /// given; 'any' disables all checks of its addresses, 'none' restores them [default: the Docker
    /// label weave.allow-source]
    #[arg(long, value_name = "CIDR,...|any|none")]
    allow_source: Option<Sources>,
    /// Give up if no address is available after this time; 0 waits forever
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = weave_config::duration)]
    timeout: std::time::Duration,
}

/// Detach a container, or remove some of its addresses
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave detach web\n  weave detach net:10.40.1.0/24 web")]
pub(crate) struct DetachArgs {
    /// Addresses as in 'weave attach', then the container
    #[arg(required = true, value_name = "ADDR ... CONTAINER")]
    args: Vec<String>,
    /// Leave this network; 'weave' is the default network; may be repeated
    #[arg(long, value_name = "NAME", value_parser = WantedAddress::on_network)]
    network: Vec<WantedAddress>,
}

/// Splits the positional arguments into the requested addresses and the container.
fn split(args: &[String]) -> Result<(Requested, &str), Failure> {
    match address::leading(args)? {
        (_, [container]) if args.len() == 1 => Ok((Vec::new(), container)),
        (addresses, [container]) => Ok((addresses, container)),
        (_, []) => Err(crate::usage::error("no container was given")),
        (_, rest) => Err(crate::usage::error(&address::unexpected_arguments(
            rest,
            "more than one container",
        ))),
    }
}

pub(super) async fn attach(args: AttachArgs, env: &Env) -> Outcome {
    need_root()?;

    let (mut wanted, container) = split(&args.args)?;
    wanted.extend(args.network);

    // Only explicit addresses and `--allow-source` can require a grant from an admin. Skip the slow
    // check for all other attachments.
    let may_need_grant = args.args.len() > 1 || args.allow_source.is_some();

    let settings = AttachSettings {
        multicast_route: !args.no_multicast_route,
        dns: !args.without_dns,
        nameserver: args.with_dns,
        rewrite_hosts: args.rewrite_hosts,
        add_hosts: args.add_host,
        labels: args.labels.given(),
        rate: args.rate,
        burst: args.burst,
        allow_source: args.allow_source,
        timeout: args.timeout,
    };

    let addresses = attach::attach(container, wanted, settings, env).await?;
    out(&address::line(&addresses));

    if may_need_grant {
        crate::grant::warn_if_refused(env, |refused| {
            addresses
                .iter()
                .any(|own| refused.addresses.contains(&own.ip()))
        })
        .await;
    }

    Ok(())
}

pub(super) async fn detach(args: DetachArgs, env: &Env) -> Outcome {
    need_root()?;
    let (mut wanted, container) = split(&args.args)?;
    wanted.extend(args.network);

    let addresses = attach::detach(container, wanted, env).await?;
    out(&address::line(&addresses));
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
            assert!(split(&args).unwrap_err().text.ends_with(crate::usage::HINT));
        }
    }
}
