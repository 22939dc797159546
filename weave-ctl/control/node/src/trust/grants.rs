//! Edits a host's scope (the projects that it may run) and its grants (extra addresses, domains and
//! networks), as in wire.md 13.9. Also suggests the command that fixes a refusal.

use std::collections::BTreeSet;

use weave_api_types::v1::cluster::{self, ChangeGrants};
use weave_membership::roster::{Grants, RosterHost};
use weave_names::authority::NameRefusal;
use weave_types::address::IpNetwork;
use weave_types::hostname::Hostname;
use weave_types::network::NetworkName;

/// Maximum number of projects, and of grants of each kind, of one host.
const MAX_EACH: usize = 32;

/// Returns the scope and grants of hosts that are limited to these projects, and may use these
/// further networks.
pub(crate) fn scope(projects: &[String], networks: &[String]) -> Result<Grants, String> {
    let change = ChangeGrants {
        projects: Some(projects.to_vec()),
        add: cluster::Grants {
            networks: networks.to_vec(),
            ..cluster::Grants::default()
        },
        ..ChangeGrants::default()
    };
    changed(Grants::default(), &change)
}

/// Returns the scope and grants after a change.
pub(super) fn changed(mut grants: Grants, change: &ChangeGrants) -> Result<Grants, String> {
    let ChangeGrants { add, remove, .. } = change;
    if let Some(projects) = &change.projects {
        grants.projects.clear();
        update(&mut grants.projects, projects, &[], project)?;
    }
    if !grants.projects.is_empty() {
        update(&mut grants.projects, &change.add_projects, &[], project)?;
    }

    update(
        &mut grants.addresses,
        &add.addresses,
        &remove.addresses,
        prefix,
    )?;
    update(&mut grants.domains, &add.domains, &remove.domains, domain)?;
    update(
        &mut grants.networks,
        &add.networks,
        &remove.networks,
        network,
    )?;
    grants.has_no_quota = (grants.has_no_quota || add.no_quota) && !remove.no_quota;

    Ok(grants)
}

fn update<T: Ord>(
    set: &mut BTreeSet<T>,
    added: &[String],
    removed: &[String],
    parse: fn(&str) -> Result<T, String>,
) -> Result<(), String> {
    for text in added {
        set.insert(parse(text)?);
    }
    for text in removed {
        if !set.remove(&parse(text)?) {
            return Err(format!(
                "the host has no grant of exactly {text}: see 'weave hosts --grants'"
            ));
        }
    }

    if set.len() > MAX_EACH {
        return Err(format!(
            "a host can have at most {MAX_EACH} projects, and {MAX_EACH} grants of each kind"
        ));
    }
    Ok(())
}

fn project(text: &str) -> Result<String, String> {
    let is_valid = (1..=63).contains(&text.len())
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if !is_valid {
        return Err(format!(
            "{text:?} is not a project: use up to 63 letters, digits, '-', '_' and '.'"
        ));
    }
    Ok(text.to_ascii_lowercase())
}

fn prefix(text: &str) -> Result<IpNetwork, String> {
    let prefix: IpNetwork = text.parse().map_err(|_| {
        format!("{text:?} is neither an address nor a prefix, such as 192.0.2.7 or 192.0.2.0/24")
    })?;
    if prefix.ip() != prefix.network() {
        let (address, network, length) = (prefix.ip(), prefix.network(), prefix.prefix());
        return Err(format!(
            "{text} has host bits: write {address} for one address, or {network}/{length} for all"
        ));
    }
    Ok(prefix)
}

fn domain(text: &str) -> Result<String, String> {
    let bare = text.strip_suffix('.').unwrap_or(text);
    bare.parse::<Hostname>()
        .map_err(|error| error.to_string())?;
    Ok(bare.to_ascii_lowercase())
}

fn network(text: &str) -> Result<String, String> {
    text.parse::<NetworkName>()
        .map_err(|error| error.to_string())?;
    Ok(text.to_owned())
}

/// Converts a host's grants to their API type.
pub(super) fn describe(grants: &Grants) -> cluster::Grants {
    cluster::Grants {
        addresses: grants.addresses.iter().map(ToString::to_string).collect(),
        domains: grants.domains.iter().cloned().collect(),
        networks: grants.networks.iter().cloned().collect(),
        no_quota: grants.has_no_quota,
    }
}

/// Returns the command that an admin can run to allow what was refused, if there is one.
pub(crate) fn remedy(host: &RosterHost, refusal: &NameRefusal) -> Option<String> {
    let name = &host.nickname;
    Some(match refusal {
        NameRefusal::Address(address) => format!("weave grant {name} --address {address}"),
        NameRefusal::Domain(domain) => format!("weave grant {name} --domain {domain}"),
        NameRefusal::Network(network) => format!("weave grant {name} --network {network}"),
        NameRefusal::Project(project) => format!("weave scope {name} --add {project}"),
        NameRefusal::Never => return None,
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn addresses(texts: &[&str]) -> cluster::Grants {
        cluster::Grants {
            addresses: texts.iter().map(ToString::to_string).collect(),
            ..cluster::Grants::default()
        }
    }

    fn change(grants: &Grants, add: &[&str], remove: &[&str]) -> Result<Grants, String> {
        let change = ChangeGrants {
            add: addresses(add),
            remove: addresses(remove),
            ..ChangeGrants::default()
        };
        changed(grants.clone(), &change)
    }

    #[test]
    fn a_change_opens_only_what_it_names() {
        let limited = scope(&["Shop".to_owned()], &[]).unwrap();
        let granted = change(&limited, &["192.0.2.7", "fd00::/64"], &[]).unwrap();

        assert_eq!(
            describe(&granted),
            addresses(&["192.0.2.7/32", "fd00::/64"])
        );
        assert_eq!(
            change(&granted, &[], &["192.0.2.7/32", "fd00::/64"]),
            Ok(limited)
        );

        assert!(
            change(&granted, &["10.32.0.7/12"], &[])
                .unwrap_err()
                .contains("host bits")
        );
        assert!(
            change(&granted, &[], &["fd00::1"])
                .unwrap_err()
                .contains("no grant")
        );
        assert!(scope(&[String::new()], &[]).is_err());
    }
}
