//! Lists the interfaces on the weave bridge. It needs no daemon (cli.md 4.14).

use std::collections::BTreeMap;
use std::time::Duration;

use weave_client::client::NOT_RUNNING;
use weave_client::output::wording;
use weave_container_net::ps as attached;
use weave_endpoints::{Record, Runtime};
use weave_firewall::expose;
use weave_firewall::expose::OWNER as EXPOSE;
use weave_host_net::bandwidth::BandwidthLimits;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{Mac, NetError, Netlink, mac_text};
use weave_types::address::IpNetwork;

use super::container::ResolvedContainer;
use super::{Env, Failure, container, need_root};

/// Argument that selects all containers.
const ALL: &str = "weave:allids";
/// Time limit for asking the daemon for the names of containers.
const NAMES_TIMEOUT: Duration = Duration::from_secs(2);

/// Lists the interfaces of the `wanted` containers; by default those of this host and of all
/// containers.
///
/// # Errors
/// If the user is not root, there is no bridge, or a name is ambiguous.
pub async fn list(mut wanted: Vec<String>, env: &Env) -> Result<Vec<PsEntry>, Failure> {
    need_root()?;

    let nl = Netlink::current().await?;
    let name = &env.bridge;
    let bridge = nl.find_link(name).await?.ok_or_else(no_bridge)?;
    let exposed = expose::addresses(&nl, &bridge).await?;
    let links = nl.links().await?;
    let records = records(env).await;

    let mut rows = Vec::new();
    if wanted.is_empty() {
        wanted = [EXPOSE, ALL].map(str::to_owned).to_vec();
    }

    for text in &wanted {
        if text == EXPOSE {
            rows.push(row(
                EXPOSE,
                bridge.mac.unwrap_or_default(),
                exposed.clone(),
                &records,
                &links,
            ));
            continue;
        }

        if text == ALL {
            let all = attached::list_attached(&nl, name).await?;
            for found in all {
                // The namespace of a CNI runtime has a name that means nothing to the user, so the
                // container's name is shown instead.
                let name = records
                    .get(&found.mac)
                    .filter(|record| {
                        found.display.contains(':')
                            && record.runtime == Runtime::Cni
                            && !record.container.id.starts_with(&record.container.name)
                    })
                    .map(|record| &record.container.name);
                let id = name.unwrap_or(&found.display);
                rows.push(row(id, found.mac, found.addresses(), &records, &links));
            }
            continue;
        }

        let mut own = Vec::new();
        if let Ok(ResolvedContainer { opened, .. }) = container::find(text, env).await? {
            let interfaces = attached::attached(&nl, name, &opened.ns).await?;
            own.extend(interfaces.iter().map(|interface| {
                row(
                    &opened.display,
                    interface.mac,
                    interface.addresses(),
                    &records,
                    &links,
                )
            }));
        }
        if own.is_empty() {
            rows.push(PsEntry::NotAttached(text.clone()));
        }
        rows.extend(own);
    }

    Ok(rows)
}

fn no_bridge() -> Failure {
    Failure::error(wording(
        NetError::NotAttached.to_string(),
        NOT_RUNNING.to_owned(),
    ))
}

/// Describes an interface, with the container's name from `records` and the bandwidth limits from
/// `links`.
fn row(
    id: &str,
    mac: Mac,
    addresses: Vec<IpNetwork>,
    records: &BTreeMap<Mac, Record>,
    links: &[Link],
) -> PsEntry {
    let named = records
        .get(&mac)
        .map(|record| &record.container)
        .filter(|known| !known.id.starts_with(&known.name));

    PsEntry::Attached(InterfaceRow {
        id: id.to_owned(),
        name: named.map(|known| known.name.clone()),
        mac: mac_text(mac),
        addresses,
        limits: limits(links, mac).map(|limits| limits.to_string()),
    })
}

/// Interface of a container or of the host.
pub struct InterfaceRow {
    /// Identifier of the container in the output for scripts, such as its short ID.
    pub id: String,
    /// Name of the container, if the daemon knows one.
    pub name: Option<String>,
    /// Ethernet address, with colons.
    pub mac: String,
    /// IPv4 and IPv6 addresses.
    pub addresses: Vec<IpNetwork>,
    /// Bandwidth limits, with their units.
    pub limits: Option<String>,
}

impl InterfaceRow {
    /// Returns whether the interface is the bridge itself.
    #[must_use]
    pub fn is_host(&self) -> bool {
        self.id == EXPOSE
    }
}

/// One result of [`list`].
pub enum PsEntry {
    /// An interface on the bridge.
    Attached(InterfaceRow),
    /// A container that was asked for by this name, and has no interface.
    NotAttached(String),
}

/// Returns the records of the interfaces by their MAC addresses; nothing if the daemon does not
/// answer at once.
async fn records(env: &Env) -> BTreeMap<Mac, Record> {
    let client = env.client().without_waiting();
    let all = container::records_for_names(&client, NAMES_TIMEOUT).await;
    all.into_iter()
        .filter_map(|record| Some((record.interface.mac?, record)))
        .collect()
}

/// Returns the bandwidth limits of the container interface with this Ethernet address, if it has
/// any.
fn limits(links: &[Link], mac: Mac) -> Option<BandwidthLimits> {
    let mut limited = links.iter().filter(|port| port.bandwidth().is_set());
    limited.find_map(|port| {
        let identity = port.identity()?;
        (identity.mac == mac).then_some(port.bandwidth())
    })
}
