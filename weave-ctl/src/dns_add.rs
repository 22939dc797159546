//! `weave dns-add` and `weave dns-remove` (cli.md 4.11).

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_endpoints::command::Name;
use weave_linux::NetError;
use weave_linux::container::netns_id_text;

use super::names::{self, Names};
use super::{Env, Failure, Outcome, container, need_root};

/// Owner of names that belong to no container.
const EXTERN: &str = "weave:extern";

/// Add a name for a container, or for any address, to WeaveDNS
#[derive(Debug, clap::Args)]
#[command(
    disable_help_flag = true,
    override_usage = "weave dns-add [ADDR ...] CONTAINER [-h FQDN]\n       weave dns-add ADDR ... -h FQDN",
    after_help = "Without addresses, the container's addresses on the network are used; without -h, its host name.\n\
        An attached container has the name again after each restart, until 'weave dns-remove'.\n\n\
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
        let parse = |text: &String| text.parse().map_err(|_| failure!("invalid IP Address: {text}"));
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

/// Error about a container that cannot be used, with the texts of cli.md 1.2.
fn container_error(text: &str, error: NetError) -> Failure {
    match error {
        NetError::Inspect { .. } => Failure::error(super::terminal::wording(
            format!("{text} container is not present. Have you launched it?"),
            format!("Docker has no container {text} on this host."),
        )),
        NetError::NotRunning(_) | NetError::Died(_) => {
            Failure::new(2, format!("{text} container is not running."))
        }
        other => other.into(),
    }
}

pub(super) async fn dns_add(args: DnsAddArgs, env: &Env) -> Outcome {
    let args = args.raw.parse()?;
    // No name is added unless all can be.
    for address in &args.addresses {
        weave_types::usable::destination(*address).map_err(Failure::error)?;
    }
    need_root()?;
    let (client, text) = (env.client(), args.container.unwrap_or_default());
    let running = match args.container {
        Some(text) => Some(container::find(text, env).await?).transpose(),
        None => Ok(None),
    };
    let running = running.map_err(|error| container_error(text, error))?;
    let docker = running.as_ref().and_then(|one| one.docker.as_ref());
    let Some(name) = args.name.map(str::to_owned).or_else(|| docker?.fqdn()) else {
        bail!("{text} has no host name with a domain: give a name with -h");
    };
    let Some(name) = names::qualify(&name, env).await? else {
        return Ok(());
    };
    if let Some(running) = &running {
        let target = running.target().await?;
        let records = container::records_of(&client, &target).await?;
        if records.iter().any(|record| !record.port.is_empty()) {
            let request = Name {
                target,
                addresses: args.addresses,
                name: Some(name),
                is_removal: false,
            };
            let _is_known: bool = container::request(&client, "name", &request).await?;
            return Ok(());
        } else if args.addresses.is_empty() {
            bail!("{text} is not attached: run 'weave attach {text}' first, or give addresses");
        }
    }
    let owner = running.as_ref().map_or(EXTERN, |one| &one.opened.id);
    let names = Names::new(env, owner, docker.is_some());
    for address in &args.addresses {
        names.add(*address, &name).await?;
    }
    Ok(())
}

pub(super) async fn dns_remove(args: DnsRemoveArgs, env: &Env) -> Outcome {
    let args = args.raw.parse()?;
    need_root()?;
    // A name that cannot be registered may have been imported from Weave Net.
    let mut name = args.name.map(str::to_owned);
    if let Some(given) = args.name
        && let Ok(Some(full)) = names::qualify(given, env).await
    {
        name = Some(full);
    }
    let mut owners = BTreeSet::from_iter(args.container.is_none().then(|| EXTERN.to_owned()));
    if let Some(text) = args.container {
        let found = container::find(text, env).await?;
        let (client, target) = (env.client(), container::target(&found, text).await?);
        let records = container::records_of(&client, &target).await?;
        let request = Name {
            target,
            addresses: args.addresses.clone(),
            name: name.clone(),
            is_removal: true,
        };
        let is_known: bool = container::request(&client, "name", &request).await?;
        let recorded = records.into_iter().map(|record| record.owner);
        owners.extend(recorded.filter(|owner| !owner.is_empty()));
        match found {
            Ok(running) => owners.extend([running.opened.id]),
            Err(_) if text.starts_with("netns:") => {
                owners.extend(text.strip_prefix("netns:").map(netns_id_text))
            }
            Err(error) if !is_known => return Err(container_error(text, error)),
            Err(_) => {}
        }
    }
    let addresses = args.addresses.iter().copied().map(Some);
    let addresses = addresses.chain(args.addresses.is_empty().then_some(None));
    for names in owners.iter().map(|owner| Names::for_owner(env, owner)) {
        for address in addresses.clone() {
            names.remove(address, name.as_deref()).await?;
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
