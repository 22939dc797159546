//! Adds and removes the addresses of this host on the network (cli.md 4.10).

use weave_api_types::v1::addresses::{AddHostAddresses, AddressUse, RemoveHostAddresses};
use weave_endpoints::Wanted;
use weave_linux::expose::OWNER;
use weave_linux::gateway::Use;
use weave_linux::{NetError, Netlink, expose as exposed_addresses};
use weave_types::address::{IpNetwork, ipv4};

use super::names::Names;
use super::owner::Owner;
use super::subnets::Subnets;
use super::{Env, Failure, need_root, note};

fn owner(env: &Env) -> Owner {
    Owner::new(env.client(), OWNER)
}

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
    add(wanted, access, name, env).await
}

/// Gives the bridge the wanted addresses with a name, and returns them. After a failure, everything is as before.
pub(super) async fn add(
    wanted: &[Wanted],
    access: Access,
    name: Option<&str>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }
    for one in wanted {
        one.check().map_err(Failure::error)?;
    }
    let client = env.client();
    let names = Names::for_owner(env, OWNER);
    if let Some(name) = name {
        super::names::qualify(name, env).await?;
    }
    let exposed = client.report().await?.host_addresses;
    let expose = async |addrs: Vec<IpNetwork>| {
        let done = async {
            for (cidr, name) in addrs.iter().filter_map(|cidr| Some((cidr, name?))) {
                names.add(cidr.ip(), name).await?;
            }
            client.send(&request(addrs.clone(), access)).await
        };
        let done = done.await;
        // An address that was exposed before may have had the name.
        let is_new = |cidr: &&IpNetwork| exposed.iter().all(|one| one.address != cidr.to_string());
        let new = addrs.iter().filter(is_new);
        if done.is_err() && name.is_some() {
            for cidr in new {
                super::names::warn(names.remove(Some(cidr.ip()), name).await);
            }
        }
        done.map(|_| addrs)
    };
    owner(env).take(wanted, &env.bridge, expose).await
}

/// Returns the request that gives the bridge all of these addresses, or none.
pub(super) fn request(addresses: Vec<IpNetwork>, access: Access) -> AddHostAddresses {
    AddHostAddresses {
        addresses,
        purpose: match access {
            Access::Masqueraded | Access::Routed => AddressUse::Expose,
            Access::ServicesOnly => AddressUse::Service,
        },
        masquerade: !matches!(access, Access::Routed),
    }
}

/// Removes addresses from this host, and returns them.
///
/// # Errors
/// If an address is unusable, there is no bridge, or the daemon refuses.
pub async fn hide(wanted: Vec<Wanted>, env: &Env) -> Result<Vec<IpNetwork>, Failure> {
    need_root()?;
    let owner = owner(env);
    // The report only improves messages.
    let before = env.client().report().await.unwrap_or_default();
    let mut addrs: Vec<IpNetwork> = Vec::new();
    for address in wanted {
        match address {
            Wanted::Any(subnet) => {
                let owned = owner.lookup(subnet).await?;
                addrs.extend(owned.into_iter().map(IpNetwork::from));
            }
            Wanted::Network(name) => {
                for subnet in Subnets::read(&env.client()).await?.all(&name)? {
                    let owned = owner.lookup(Some(subnet)).await?;
                    addrs.extend(owned.into_iter().map(IpNetwork::from));
                }
            }
            Wanted::Exact(cidr) => {
                // What Weave Net has accepted can be removed.
                if !before.host_addresses.iter().any(|one| one.is(cidr.ip())) {
                    address.check().map_err(Failure::error)?;
                }
                addrs.push(cidr);
            }
        }
    }
    let kept = remove(&addrs, None, env).await?;
    for one in before.host_addresses {
        let address = &one.address;
        let is_among = |list: &[IpNetwork]| list.iter().any(|cidr| one.is(cidr.ip()));
        let has = |purpose: Use| one.has_use(purpose.name());
        if is_among(&kept) {
            note(&format!(
                "{address} stays for this host's services or containers: see 'weave status'."
            ));
        } else if is_among(&addrs) {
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

/// Removes a use of these addresses (control.md 7.4), and releases those that the bridge no longer has. Returns the others.
pub(super) async fn remove(
    addrs: &[IpNetwork],
    purpose: Option<AddressUse>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    let nl = Netlink::current().await?;
    let bridge = nl.find_link(&env.bridge).await?;
    let bridge = bridge.ok_or(NetError::NotAttached)?;
    let mut exposed = exposed_addresses::addresses(&nl, &bridge).await?;
    let client = env.client();
    let names = Names::for_owner(env, OWNER);
    // An address is removed with its prefix length on the bridge, whatever the argument says.
    exposed.retain(|found| addrs.iter().any(|cidr| cidr.ip() == found.ip()));
    let known = client.report().await.unwrap_or_default().host_addresses;
    let gateways = known.iter().filter(|one| one.has_use(Use::Gateway.name()));
    let is_gateway = |cidr: &IpNetwork| gateways.clone().any(|one| one.is(cidr.ip()));
    if !exposed.is_empty() {
        let request = RemoveHostAddresses {
            addresses: exposed,
            purpose,
        };
        client.send(&request).await?;
    }
    let left = exposed_addresses::addresses(&nl, &bridge).await?;
    let mut kept = Vec::new();
    for cidr in addrs {
        if left.iter().any(|found| found.ip() == cidr.ip()) {
            kept.push(*cidr);
            continue;
        }
        super::names::warn(names.remove(Some(cidr.ip()), None).await);
        // Containers go on sending to their gateway, so no other container may get its address.
        if is_gateway(cidr) {
            continue;
        }
        for cidr in ipv4(&[*cidr]) {
            owner(env).free(cidr).await?;
        }
    }
    Ok(kept)
}
