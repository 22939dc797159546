//! `weave dns-add` and `weave dns-remove` (cli.md 4.11).

use std::net::IpAddr;

use weave_api_types::hosts::RefusedResource;
use weave_operations::dns_add::{self, NameArgs};

use crate::{Env, Failure, Outcome};

/// Add a name for a container, or for any address, to WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave dns-add [ADDR ...] CONTAINER [-h FQDN]\n       weave dns-add ADDR ... -h FQDN",
    after_help = "Without addresses, the container's addresses on the network are used; without -h, its host name. \
        An attached container keeps the name across restarts, until 'weave dns-remove'.\n\n\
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

impl RawArgs {
    fn parse(&self) -> Result<NameArgs<'_>, Failure> {
        let count = self.args.iter().take_while(|a| is_address(a)).count();
        let (addresses, rest) = self.args.split_at(count);
        let container = match rest {
            [] if self.name.is_none() => {
                return Err(crate::usage::error("give a container, or a name with -h"));
            }
            [] => None,
            [container] => Some(container.as_str()),
            _ => return Err(crate::usage::error("more than one container")),
        };

        let addresses = addresses.iter().map(|text| {
            text.parse()
                .map_err(|_| failure!("invalid IP Address: {text}"))
        });

        Ok(NameArgs {
            addresses: addresses.collect::<Result<_, _>>()?,
            container,
            name: self.name.as_deref(),
        })
    }
}

/// Returns whether the text has the form of an address: four groups of one to three digits, or an
/// IPv6 address.
fn is_address(text: &str) -> bool {
    let is_dotted_quad = text.split('.').count() == 4
        && text.split('.').all(|group| {
            (1..=3).contains(&group.len()) && group.bytes().all(|b| b.is_ascii_digit())
        });

    is_dotted_quad || text.parse::<IpAddr>().is_ok()
}

pub(super) async fn dns_add(args: DnsAddArgs, env: &Env) -> Outcome {
    let args = args.raw.parse()?;
    let given = args.addresses.clone();
    let Some(name) = dns_add::add(args, env).await? else {
        return Ok(());
    };

    crate::grant::warn_if_refused(env, |refused: &RefusedResource| {
        let has_address = given.is_empty()
            || given
                .iter()
                .any(|address| refused.addresses.contains(address));
        has_address && refused.name.as_deref() == name.strip_suffix('.')
    })
    .await;

    Ok(())
}

pub(super) async fn dns_remove(args: DnsRemoveArgs, env: &Env) -> Outcome {
    dns_add::remove(args.raw.parse()?, env).await
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn raw(args: &str, name: Option<&str>) -> RawArgs {
        RawArgs {
            args: args.split(' ').map(str::to_owned).collect(),
            name: name.map(str::to_owned),
            help: None,
        }
    }

    #[test]
    fn parsing_of_addresses_container_and_name() {
        let [first, second] = ["10.0.0.1", "10.0.0.2"].map(|a| a.parse().unwrap());

        for (args, name, addresses, container) in [
            ("c", None, vec![], Some("c")),
            ("c", Some("n"), vec![], Some("c")),
            ("10.0.0.1 10.0.0.2 c", None, vec![first, second], Some("c")),
            ("10.0.0.1", Some("n"), vec![first], None),
            ("10.0.0.1.2", None, vec![], Some("10.0.0.1.2")),
            (
                "fd00::1 c",
                None,
                vec!["fd00::1".parse().unwrap()],
                Some("c"),
            ),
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
                raw(args, name)
                    .parse()
                    .unwrap_err()
                    .text
                    .ends_with(crate::usage::HINT),
                "{args}"
            );
        }

        let bad = raw("10.0.0.300 c", None).parse().unwrap_err();
        assert_eq!(bad, Failure::new(1, "invalid IP Address: 10.0.0.300"));
    }
}
