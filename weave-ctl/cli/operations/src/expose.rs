//! Adds and removes the addresses of this host on the network (cli.md 4.10).
//!
//! `expose` gives the weave bridge an address, so that this host and containers can reach each
//! other, and `hide` removes it again. The daemon makes the changes. This module validates the
//! request and explains the consequences to the user.

use weave_api_types::v1::addresses::AddressUse;
use weave_endpoints::WantedAddress;
use weave_endpoints::host::{AddHostAddresses, RemoveHostAddresses};
pub use weave_firewall::expose::Forwarding;
use weave_firewall::gateway::Use;
use weave_host_net::{overlap, resolved};
use weave_netlink::{NetError, Netlink};
use weave_types::address::IpNetwork;

use super::{Env, Failure, need_root, note};

/// Which traffic an exposed address of this host accepts.
#[derive(Debug, Clone, Copy)]
pub enum ExposeAccess {
    /// All traffic of this host, and what it forwards.
    All(Forwarding),
    /// Only the traffic of this host's `weave service` ports.
    ServicesOnly,
}

/// What `weave expose` does in DNS.
#[derive(Debug, Clone, Copy, Default)]
pub struct ExposeNaming<'a> {
    /// Name of the addresses in WeaveDNS.
    pub name: Option<&'a str>,
    /// Whether programs on this host should be able to resolve the names of containers.
    pub with_dns: bool,
}

/// Gives this host addresses, and returns them.
///
/// # Errors
/// If an address or the name is unusable, or the daemon refuses. Nothing has changed then.
pub async fn expose(
    wanted: &[WantedAddress],
    access: ExposeAccess,
    naming: ExposeNaming<'_>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    need_root()?;
    for address in wanted {
        address.check().map_err(Failure::error)?;
    }
    if let Some(name) = naming.name {
        super::names::qualify(name, env).await?;
    }

    let domain = if naming.with_dns {
        Some(dns_domain(env).await?)
    } else {
        None
    };
    let with_dns = naming.with_dns && resolved::is_in_use();

    warn_of_overlaps(wanted, &Netlink::current().await?, &env.bridge).await;
    let added = add(wanted, access, ExposeNaming { with_dns, ..naming }, env).await?;

    if let Some(domain) = domain {
        explain_dns(&domain, with_dns, wanted, env).await?;
    }

    Ok(added)
}

async fn dns_domain(env: &Env) -> Result<String, Failure> {
    let Some(domain) = env.client().call_optional("GET", "/domain").await? else {
        bail!("--with-dns needs WeaveDNS, which the option no-dns has turned off.");
    };

    Ok(domain.trim().trim_matches('.').to_owned())
}

/// Says what `--with-dns` has done, and what is left to the user.
async fn explain_dns(
    domain: &str,
    uses_resolved: bool,
    wanted: &[WantedAddress],
    env: &Env,
) -> Result<(), Failure> {
    if uses_resolved {
        note(&format!("This host now resolves the names in {domain}."));
    } else {
        let server = super::dns_lookup::server(env).await?;
        note(&format!(
            "This host doesn't use systemd-resolved, so it can't resolve the names in {domain} yet. If it uses dnsmasq, add this \
             line to /etc/dnsmasq.conf:\n  server=/{domain}/{}#{}",
            server.ip(),
            server.port()
        ));
    }

    let names_network = wanted
        .iter()
        .any(|address| matches!(address, WantedAddress::Network(_)));
    if !names_network && !env.client().report().await?.networks.is_empty() {
        note(
            "To connect to the containers of a named network, repeat this command with --network NAME.",
        );
    }

    Ok(())
}

/// Prints a warning for each given address that overlaps a route of the host.
pub(super) async fn warn_of_overlaps(wanted: &[WantedAddress], nl: &Netlink, bridge: &str) {
    // An address that is about to be refused needs no warning.
    for wanted in wanted.iter().filter(|wanted| wanted.check().is_ok()) {
        if let WantedAddress::Exact(address) = wanted
            && let Err(overlap) = overlap::check_address(nl, *address, &[bridge]).await
        {
            note(&overlap.to_string());
        }
    }
}

/// Asks the daemon to add the addresses. If that takes long, tells the user what the daemon is
/// waiting for.
pub(super) async fn add(
    wanted: &[WantedAddress],
    access: ExposeAccess,
    naming: ExposeNaming<'_>,
    env: &Env,
) -> Result<Vec<IpNetwork>, Failure> {
    if wanted.is_empty() {
        return Ok(Vec::new());
    }

    let (purpose, masquerade, route) = match access {
        ExposeAccess::All(how) => (AddressUse::Expose, how.masquerade, how.is_routed),
        ExposeAccess::ServicesOnly => (AddressUse::Service, true, false),
    };
    let request = AddHostAddresses {
        wanted: wanted.to_vec(),
        purpose,
        masquerade,
        route,
        name: naming.name.map(str::to_owned),
        with_dns: naming.with_dns,
    };

    let client = env.client();
    let added = client
        .waiting_for_addresses(None, client.send(&request))
        .await?;
    Ok(added.addresses)
}

/// Removes addresses from this host, and returns them.
///
/// # Errors
/// If an address is unusable, there is no bridge, or the daemon refuses.
pub async fn hide(wanted: Vec<WantedAddress>, env: &Env) -> Result<Vec<IpNetwork>, Failure> {
    need_root()?;
    let client = env.client();

    // The report is only needed for better messages, so continue without it if it fails.
    let before = client.report().await.ok();
    for address in &wanted {
        // An address that the host already has is not validated, because Weave Net may have
        // accepted one that weave would refuse.
        if let WantedAddress::Exact(cidr) = address
            && let Some(before) = &before
            && !before
                .host_addresses
                .iter()
                .any(|existing| existing.is(cidr.ip()))
        {
            address.check().map_err(Failure::error)?;
            let bridge = Netlink::current().await?.find_link(&env.bridge).await?;
            bridge.ok_or(NetError::NotAttached)?;
            note(&format!(
                "WARNING: this host has not exposed {cidr}: see 'weave status'."
            ));
        }
    }

    let names_subnet = wanted.iter().any(|address| {
        matches!(
            address,
            WantedAddress::Any(Some(_)) | WantedAddress::Network(_)
        )
    });
    let addrs = client
        .send(&RemoveHostAddresses {
            wanted,
            purpose: None,
        })
        .await?
        .addresses;

    if names_subnet && addrs.is_empty() {
        note("WARNING: this host has no address there: see 'weave status'.");
    }

    let (Some(before), Ok(after)) = (before, client.report().await) else {
        return Ok(addrs);
    };
    let left = after.host_addresses;
    for removed in before
        .host_addresses
        .iter()
        .filter(|removed| addrs.iter().any(|cidr| removed.is(cidr.ip())))
    {
        let address = &removed.address;
        if left.iter().any(|other| other.address == *address) {
            note(&format!(
                "{address} stays for this host's services or containers: see 'weave status'."
            ));
        } else {
            if removed.has_use(Use::Service.name()) && !before.services.is_empty() {
                note(&format!(
                    "WARNING: services that used {address} are down until you repeat their commands."
                ));
            }
            if removed.has_use(Use::Gateway.name()) {
                note(&format!(
                    "WARNING: containers with the gateway {address} reach no other network, and those of podman no nameserver, until they are restarted."
                ));
            }
        }
    }

    Ok(addrs)
}
