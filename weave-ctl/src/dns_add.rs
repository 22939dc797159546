//! `weave dns-add` and `weave dns-remove` (cli.md 4.11).

use std::net::IpAddr;

use weave_docker::container;
use weave_net::{NetError, Netlink, ipv6, ps};

use super::client::DISABLED;
use super::missing_container::MissingContainer;
use super::names::Names;
use super::{Context, Failure, Outcome, need_root};

/// Owner of names that belong to no container.
const EXTERN: &str = "weave:extern";

/// Add a name for a container, or for any address, to WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave dns-add [ADDR ...] CONTAINER [-h FQDN]\n       weave dns-add ADDR ... -h FQDN",
    after_help = "Without addresses, the container's addresses on the network are used; without -h, its host name.\n\n\
    Examples:\n  weave dns-add web -h shop.weave.local\n  weave dns-add 192.0.2.7 192.0.2.8 -h db.weave.local"
)]
pub(crate) struct DnsAddArgs {
    #[command(flatten)]
    raw: RawArgs,
}

/// Remove a name from WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave dns-remove [ADDR ...] CONTAINER [-h FQDN]\n       weave dns-remove ADDR ... -h FQDN",
    after_help = "Without -h, all names of the container at these addresses are removed.\n\n\
    Examples:\n  weave dns-remove web\n  weave dns-remove 192.0.2.7 -h db.weave.local"
)]
pub(crate) struct DnsRemoveArgs {
    #[command(flatten)]
    raw: RawArgs,
}

#[derive(Debug, clap::Args)]
struct RawArgs {
    /// IP addresses, then the container as in 'weave attach'
    #[arg(required = true, value_name = "ADDR ... CONTAINER")]
    args: Vec<String>,
    /// Fully qualified name
    #[arg(short = 'h', value_name = "FQDN")]
    name: Option<String>,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

/// Parsed arguments: addresses, container and name.
#[derive(Debug, PartialEq, Eq)]
struct NameArgs<'a> {
    addresses: Vec<IpAddr>,
    container: Option<&'a str>,
    name: Option<&'a str>,
}

impl RawArgs {
    fn parse(&self) -> Result<NameArgs<'_>, Failure> {
        let count = self.args.iter().take_while(|a| is_address(a)).count();
        let (addresses, rest) = self.args.split_at(count);
        let container = match rest {
            [] if self.name.is_none() => {
                return Err(Failure::usage("give a container, or a name with -h\n\n"));
            }
            [] => None,
            [container] => Some(container.as_str()),
            _ => return Err(Failure::usage("more than one container\n\n")),
        };
        let parse = |text: &String| {
            text.parse()
                .map_err(|_| Failure::new(1, format!("invalid IP Address: {text}")))
        };
        Ok(NameArgs {
            addresses: addresses.iter().map(parse).collect::<Result<_, _>>()?,
            container,
            name: self.name.as_deref(),
        })
    }
}

/// Returns whether the text has the form of an address: four groups of one to three digits, or an IPv6 address.
fn is_address(text: &str) -> bool {
    let group = |t: &str| (1..=3).contains(&t.len()) && t.bytes().all(|b| b.is_ascii_digit());
    text.split('.').count() == 4 && text.split('.').all(group) || text.parse::<IpAddr>().is_ok()
}

/// Owner and addresses of the names to add or remove.
struct Target {
    names: Names,
    addresses: Vec<IpAddr>,
    /// Host name of the container, if it has a domain.
    fqdn: Option<String>,
}

/// Resolves the arguments. Returns `None` if WeaveDNS is off, in which case there is nothing to do.
async fn target(args: &NameArgs<'_>, context: &Context) -> Result<Option<Target>, Failure> {
    need_root()?;
    let dns = context.env.client().call("GET", "/domain", &[]).await;
    let container = match args.container {
        None => None,
        Some(text) => Some(
            container::resolve(text)
                .await
                .map_err(|error| container_error(text, error))?,
        ),
    };
    match dns {
        Err(failure) if failure.code == DISABLED => return Ok(None),
        other => other?,
    };
    let Some(container) = container else {
        return Ok(Some(Target {
            names: Names::for_owner(context, EXTERN),
            addresses: args.addresses.clone(),
            fqdn: None,
        }));
    };
    let mut addresses = args.addresses.clone();
    if addresses.is_empty() {
        let nl = Netlink::current().await?;
        let interfaces = ps::attached(&nl, &context.env.bridge, &container.ns).await?;
        // A name for an IPv4 address also resolves to the IPv6 address derived from it.
        let range = ipv6::range(&nl, &context.env.bridge).await;
        let all = interfaces.iter().flat_map(|interface| interface.addresses());
        let given = ipv6::without_implied(range, all.collect());
        addresses.extend(given.map(|address| address.ip()));
    }
    Ok(Some(Target {
        names: Names::for_container(context, &container),
        addresses,
        fqdn: container.docker.as_ref().and_then(|d| d.fqdn()),
    }))
}

/// Error about a container that cannot be used, with the texts of cli.md 1.2.
fn container_error(text: &str, error: NetError) -> Failure {
    match error {
        NetError::Inspect { .. } => Failure::new(
            1,
            super::terminal::wording(
                format!("{text} container is not present. Have you launched it?"),
                format!("Docker has no container {text} on this host."),
            ),
        ),
        NetError::NotRunning(_) | NetError::Died(_) => {
            Failure::new(2, format!("{text} container is not running."))
        }
        other => other.into(),
    }
}

pub(super) async fn dns_add(args: DnsAddArgs, context: &Context) -> Outcome {
    let args = args.raw.parse()?;
    let Some(target) = target(&args, context).await? else {
        return Ok(());
    };
    if let Some(name) = args.name.or(target.fqdn.as_deref()) {
        for address in target.addresses {
            target.names.add(address, name).await?;
        }
    }
    Ok(())
}

pub(super) async fn dns_remove(args: DnsRemoveArgs, context: &Context) -> Outcome {
    let args = args.raw.parse()?;
    if let Some(text) = args.container
        && let Err(error) = container::resolve(text).await
    {
        need_root()?;
        let Some(missing) = MissingContainer::find(context, text, &error).await? else {
            return Err(container_error(text, error));
        };
        return missing.remove_names(context, &args.addresses, args.name).await;
    }
    if let Some(target) = target(&args, context).await? {
        for address in target.addresses {
            target.names.remove(Some(address), args.name).await?;
        }
    }
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn parsing_of_addresses_container_and_name() {
        let raw = |args: &str, name: Option<&str>| RawArgs {
            args: args.split(' ').map(str::to_owned).collect(),
            name: name.map(str::to_owned),
            help: None,
        };
        let [one, two] = ["10.0.0.1", "10.0.0.2"].map(|a| a.parse().unwrap());
        for (args, name, addresses, container) in [
            ("c", None, vec![], Some("c")),
            ("c", Some("n"), vec![], Some("c")),
            ("10.0.0.1 10.0.0.2 c", None, vec![one, two], Some("c")),
            ("10.0.0.1", Some("n"), vec![one], None),
            ("10.0.0.1.2", None, vec![], Some("10.0.0.1.2")),
            ("fd00::1 c", None, vec!["fd00::1".parse().unwrap()], Some("c")),
        ] {
            let expected = NameArgs {
                addresses,
                container,
                name,
            };
            assert_eq!(raw(args, name).parse().unwrap(), expected, "{args}");
        }
        for (args, name) in [("10.0.0.1", None), ("c d", None), ("c 10.0.0.1", Some("n"))] {
            assert!(
                raw(args, name).parse().unwrap_err().text.contains("Usage:"),
                "{args}"
            );
        }
        let bad = raw("10.0.0.300 c", None).parse().unwrap_err();
        assert_eq!(bad, Failure::new(1, "invalid IP Address: 10.0.0.300"));
    }
}
