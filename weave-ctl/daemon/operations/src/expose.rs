//! Adds and removes the addresses of this host on the network (cli.md 4.10).

use weave_api_types::v1::addresses::AddressUse;
use weave_endpoints::Wanted;
use weave_endpoints::host::{AddHostAddresses, RemoveHostAddresses};
use weave_linux::gateway::Use;
use weave_linux::{NetError, Netlink, overlap};
use weave_types::address::IpNetwork;

use super::{Env, Failure, need_root, note};

/// Traffic that an address of this host admits.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    /// All traffic, with source addresses translated to and from other networks.
    Masqueraded,
    /// All traffic, untranslated.
    Routed,
    /// Only that of this host's services.
    ServicesOnly,
}

/// Gives this host addresses, optionally with a DNS name, and returns them.
///
/// # Errors
/// If an address or the name is unusable, or the daemon refuses. Nothing has changed then.
pub async fn expose(
    wanted: &[Wanted],
    access: Access,
    name: Option<&str>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    need_root()?;
    for one in wanted {
        one.check().map_err(Failure::error)?;
    }
    if let Some(name) = name {
        super::names::qualify(name, env).await?;
    }
    warn_of_overlaps(wanted, &Netlink::current().await?, &env.bridge).await;
    add(wanted, access, name, env).await
}

/// Prints a warning for each given address that overlaps a route of the host.
pub(super) async fn warn_of_overlaps(wanted: &[Wanted], nl: &Netlink, bridge: &str) {
    // An address that is about to be refused needs no warning.
    for wanted in wanted.iter().filter(|wanted| wanted.check().is_ok()) {
        if let Wanted::Exact(address) = wanted
            && let Err(overlap) = overlap::check_address(nl, *address, &[bridge]).await
        {
            note(&overlap.to_string());
        }
    }
}

/// Asks the daemon for the wanted addresses, and says why if that takes long.
pub(super) async fn add(
    wanted: &[Wanted],
    access: Access,
    name: Option<&str>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    let request = AddHostAddresses {
        wanted: wanted.to_vec(),
        purpose: match access {
            Access::Masqueraded | Access::Routed => AddressUse::Expose,
            Access::ServicesOnly => AddressUse::Service,
        },
        masquerade: !matches!(access, Access::Routed),
        name: name.map(str::to_owned),
    };
    let client = env.client();
    let added = client.waiting_for_addresses(None, client.send(&request)).await?;
    Ok(added.addresses)
}

/// Removes addresses from this host, and returns them.
///
/// # Errors
/// If an address is unusable, there is no bridge, or the daemon refuses.
pub async fn hide(wanted: Vec<Wanted>, env: &Env) -> Result<Vec<IpNetwork>, Failure> {
    need_root()?;
    let client = env.client();
    // The reports only improve messages.
    let before = client.report().await.unwrap_or_default();
    for address in &wanted {
        // What Weave Net has accepted can be removed.
        if let Wanted::Exact(cidr) = address
            && !before.host_addresses.iter().any(|one| one.is(cidr.ip()))
        {
            address.check().map_err(Failure::error)?;
            let bridge = Netlink::current().await?.find_link(&env.bridge).await?;
            bridge.ok_or(NetError::NotAttached)?;
        }
    }
    let addrs = client
        .send(&RemoveHostAddresses {
            wanted,
            purpose: None,
        })
        .await?
        .addresses;
    let left = client.report().await.unwrap_or_default().host_addresses;
    for one in before
        .host_addresses
        .iter()
        .filter(|one| addrs.iter().any(|cidr| one.is(cidr.ip())))
    {
        let address = &one.address;
        let has = |purpose: Use| one.has_use(purpose.name());
        if left.iter().any(|other| other.address == *address) {
            note(&format!(
                "{address} stays for this host's services or containers: see 'weave status'."
            ));
        } else {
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
    Ok(addrs)
}
