//! `weave dns-add` and `weave dns-remove` (cli.md 4.11).

use std::net::IpAddr;

use weave_endpoints::Record;
use weave_net::NetError;

use super::names::Names;
use super::{Context, Failure, Outcome, container, need_root};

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

/// Returns the owners of names with their addresses: the given ones, or else those of the container's interfaces. `None`
/// stands for all addresses of a container that has ended, which only `dns-remove` accepts (`may_have_ended`). Also
/// returns the container's host name, if that has a domain.
async fn owners(
    args: &NameArgs<'_>,
    may_have_ended: bool,
    context: &Context,
) -> Result<(Vec<(Names, Option<IpAddr>)>, Option<String>), Failure> {
    need_root()?;
    let given = |owner: &str, in_docker| {
        Vec::from_iter(
            args.addresses
                .iter()
                .map(|ip| (Names::new(context, owner, in_docker), Some(*ip))),
        )
    };
    let Some(text) = args.container else {
        return Ok((given(EXTERN, false), None));
    };
    let client = context.env.client();
    let running = match container::find(text, context).await? {
        Ok(running) => running,
        Err(error) if may_have_ended => {
            let records: Vec<Record> = container::request(&client, "find", &container::named(text)).await?;
            let unattached = text
                .strip_prefix("netns:")
                .map(weave_net::container::netns_id_text);
            let owner = records
                .into_iter()
                .map(|record| record.owner)
                .next()
                .or(unattached);
            let owner = owner.ok_or_else(|| container_error(text, error))?;
            let all = args
                .addresses
                .is_empty()
                .then(|| (Names::for_owner(context, &owner), None));
            return Ok((given(&owner, false).into_iter().chain(all).collect(), None));
        }
        Err(error) => return Err(container_error(text, error)),
    };
    let records: Vec<Record> = container::request(&client, "find", &running.target().await?).await?;
    let (in_docker, fqdn) = (
        running.docker.is_some(),
        running.docker.as_ref().and_then(|docker| docker.fqdn()),
    );
    // Docker's plugin learns the container of an interface only after its start.
    let owner = |record: Option<&Record>| {
        record
            .map(|record| record.owner.clone())
            .filter(|owner| !owner.is_empty())
            .unwrap_or(running.opened.id.clone())
    };
    let mut all = given(&owner(records.first()), in_docker);
    for record in records.iter().filter(|_| args.addresses.is_empty()) {
        all.extend(record.addresses.iter().map(|own| {
            (
                Names::new(context, &owner(Some(record)), in_docker),
                Some(own.cidr.ip()),
            )
        }));
    }
    Ok((all, fqdn))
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
    // No name is added unless all can be.
    args.addresses
        .iter()
        .copied()
        .try_for_each(weave_types::usable::destination)
        .map_err(Failure::error)?;
    let (owners, fqdn) = owners(&args, false, context).await?;
    for (names, address) in owners {
        if let Some((address, name)) = address.zip(args.name.or(fqdn.as_deref())) {
            names.add(address, name).await?;
        }
    }
    Ok(())
}

pub(super) async fn dns_remove(args: DnsRemoveArgs, context: &Context) -> Outcome {
    let args = args.raw.parse()?;
    for (names, address) in owners(&args, true, context).await?.0 {
        names.remove(address, args.name).await?;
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
