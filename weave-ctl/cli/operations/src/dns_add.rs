//! Adds and removes the DNS names of containers and of other addresses (cli.md 4.11).

use std::collections::BTreeSet;
use std::net::IpAddr;

use weave_container_net::ContainerError;
use weave_container_net::container::netns_id_text;
use weave_endpoints::command::Name;

use super::names::{self, OwnerDnsNames};
use super::{Env, Failure, Outcome, container, need_root, note};

/// Owner of names that belong to no container.
const EXTERN: &str = "weave:extern";

/// Parsed arguments: addresses, container and name.
#[derive(Debug, PartialEq, Eq)]
pub struct NameArgs<'a> {
    /// Empty for all addresses of the container.
    pub addresses: Vec<IpAddr>,
    /// `None` for a name that belongs to no container.
    pub container: Option<&'a str>,
    /// `None` adds the container's host name, or removes all its names.
    pub name: Option<&'a str>,
}

/// Converts a failure to find a container into the message and exit status that scripts expect
/// (cli.md 1.2).
fn container_error(text: &str, error: ContainerError) -> Failure {
    match error {
        ContainerError::Inspect { .. } => Failure::error(weave_client::output::wording(
            format!("{text} container is not present. Have you launched it?"),
            format!("Docker has no container {text} on this host."),
        )),
        ContainerError::NotRunning(_) | ContainerError::Died(_) => {
            Failure::new(2, format!("{text} container is not running."))
        }
        other => other.into(),
    }
}

/// Adds a name, and returns it fully qualified. Does nothing if WeaveDNS is off.
///
/// # Errors
/// If the name or an address is unusable, the container doesn't run, or the daemon refuses.
pub async fn add(args: NameArgs<'_>, env: &Env) -> Result<Option<String>, Failure> {
    // Validate all addresses first, so that the name is not added for only some of them.
    for address in &args.addresses {
        weave_types::usable::destination(*address).map_err(Failure::error)?;
    }
    need_root()?;

    let client = env.client();
    let text = args.container.unwrap_or_default();
    let running = match args.container {
        Some(text) => Some(container::find(text, env).await?).transpose(),
        None => Ok(None),
    };
    let running = running.map_err(|error| container_error(text, error))?;
    let docker = running.as_ref().and_then(|running| running.docker.as_ref());

    let Some(name) = args.name.map(str::to_owned).or_else(|| docker?.fqdn()) else {
        bail!("{text} has no host name with a domain: give a name with -h");
    };
    let Some(name) = names::qualify(&name, env).await? else {
        return Ok(None);
    };

    if let Some(running) = &running {
        let target = running.target().await?;
        let records = container::records_of(&client, &target).await?;
        if records.iter().any(|record| !record.port.is_empty()) {
            let request = Name {
                target,
                addresses: args.addresses,
                name: Some(name.clone()),
                is_removal: false,
            };
            client.send(&request).await?;
            return Ok(Some(name));
        } else if args.addresses.is_empty() {
            bail!("{text} is not attached: run 'weave attach {text}' first, or give addresses");
        }
    }

    let owner = running
        .as_ref()
        .map_or(EXTERN, |running| &running.opened.id);
    let names = if docker.is_some() {
        OwnerDnsNames::for_docker(env, owner)
    } else {
        OwnerDnsNames::for_owner(env, owner)
    };
    for address in &args.addresses {
        names.add(*address, &name).await?;
    }

    Ok(Some(name))
}

/// Warns of a name that WeaveDNS has never had. The removal still succeeds, as it does in Weave
/// Net.
async fn warn_if_unknown(name: &str, env: &Env) {
    #[expect(
        clippy::disallowed_methods,
        reason = "the report is only needed for a warning"
    )]
    let Some(dns) = env.client().report().await.unwrap_or_default().dns else {
        return;
    };

    let name = name.trim_end_matches('.');
    let is_known = dns.entries.iter().any(|entry| {
        let hostname = entry.hostname.trim_end_matches('.');
        hostname.eq_ignore_ascii_case(name)
    });
    if !is_known {
        note(&format!(
            "WARNING: WeaveDNS has no name {name}: see 'weave status dns'."
        ));
    }
}

/// Removes the names that match.
///
/// # Errors
/// If the container is unknown, or the daemon refuses.
pub async fn remove(args: NameArgs<'_>, env: &Env) -> Outcome {
    need_root()?;

    // If the name is invalid, try to remove it as given, because it may have been imported from
    // Weave Net.
    let mut name = args.name.map(str::to_owned);
    if let Some(given) = args.name
        && let Ok(Some(full)) = names::qualify(given, env).await
    {
        name = Some(full);
    }

    if let Some(name) = &name {
        warn_if_unknown(name, env).await;
    }

    let mut owners = BTreeSet::new();
    if args.container.is_none() {
        owners.insert(EXTERN.to_owned());
    }
    if let Some(text) = args.container {
        let found = container::find(text, env).await?;
        let client = env.client();
        let target = container::target(&found, text).await?;
        let records = container::records_of(&client, &target).await?;

        let request = Name {
            target,
            addresses: args.addresses.clone(),
            name: name.clone(),
            is_removal: true,
        };
        let is_known = client.send(&request).await?.is_known;

        let recorded = records.into_iter().map(|record| String::from(record.owner));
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

    let addresses = args
        .addresses
        .iter()
        .copied()
        .map(Some)
        .chain(args.addresses.is_empty().then_some(None));
    for names in owners
        .iter()
        .map(|owner| OwnerDnsNames::for_owner(env, owner))
    {
        for address in addresses.clone() {
            names.remove(address, name.as_deref()).await?;
        }
    }
    Ok(())
}
