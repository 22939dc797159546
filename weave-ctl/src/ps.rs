//! `weave ps` (cli.md 4.14).

use std::collections::BTreeMap;
use std::time::Duration;

use weave_endpoints::command::Target;
use weave_endpoints::{Record, Runtime};
use weave_net::bandwidth::Limits;
use weave_net::expose::OWNER as EXPOSE;
use weave_net::identity::Identity;
use weave_net::link::Link;
use weave_net::{Mac, NetError, Netlink, expose, mac_text, ps as attached};
use weave_types::address::IpNetwork;

use super::client::NOT_RUNNING;
use super::terminal::{Terminal, wording};
use super::{Context, Failure, Outcome, container, need_root, note, out};

/// Argument that stands for all containers.
const ALL: &str = "weave:allids";
/// Time limit for the names of containers.
const NAMES_TIMEOUT: Duration = Duration::from_secs(2);

/// List this host's containers with their addresses
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave ps\n  weave ps web")]
pub(crate) struct PsArgs {
    /// Containers as in 'weave attach', weave:expose for the bridge, or weave:allids for all containers [default:
    /// weave:expose weave:allids]
    container: Vec<String>,
}

pub(super) async fn ps(args: PsArgs, context: &Context) -> Outcome {
    need_root()?;
    let nl = Netlink::current().await?;
    let name = &context.env.bridge;
    let no_bridge = || {
        Failure::new(
            1,
            wording(NetError::NotAttached.to_string(), NOT_RUNNING.to_owned()),
        )
    };
    let bridge = nl.find_link(name).await?.ok_or_else(no_bridge)?;
    let exposed = expose::addresses(&nl, &bridge).await?;
    let links = nl.links().await?;
    let row = |id: &str, mac, addresses| {
        Some(Row {
            id: id.to_owned(),
            mac,
            addresses,
            limits: limits(&links, mac),
        })
    };
    let (mut rows, records) = (Vec::new(), records(context).await);
    let mut wanted = args.container;
    if wanted.is_empty() {
        wanted = [EXPOSE, ALL].map(str::to_owned).to_vec();
    }
    let is_terminal = Terminal::from_process().is_terminal;
    for text in &wanted {
        if text == EXPOSE {
            rows.push(row(EXPOSE, bridge.mac.unwrap_or_default(), exposed.clone()));
            continue;
        }
        if text == ALL {
            let all = attached::list_attached(&nl, name).await?;
            for found in all {
                // A runtime's namespace has a name that means nothing to its user.
                let is_named = |record: &&Record| {
                    record.runtime == Runtime::Cni && !record.container.id.starts_with(&record.container.name)
                };
                let named = records
                    .get(&found.mac)
                    .filter(is_named)
                    .filter(|_| found.display.contains(':'));
                rows.push(row(
                    named.map_or(&found.display, |record| &record.container.name),
                    found.mac,
                    found.addresses(),
                ));
            }
            continue;
        }
        let found = match container::find(text, context).await? {
            Ok(found) => Some((
                attached::attached(&nl, name, &found.opened.ns).await?,
                found.opened.display,
            )),
            Err(_) => None,
        };
        match found {
            Some((interfaces, shown)) if !interfaces.is_empty() => {
                rows.extend(interfaces.iter().map(|i| row(&shown, i.mac, i.addresses())));
            }
            _ if is_terminal => note(&format!("{text} is not attached.")),
            // A container that is not attached gets an empty line (cli.md 4.14).
            _ => rows.push(None),
        }
    }
    match is_terminal {
        true => out(&table(rows.into_iter().flatten(), &records)),
        false => out(&rows
            .iter()
            .map(|row| row.as_ref().map_or("\n".to_owned(), Row::line))
            .collect::<String>()),
    }
    Ok(())
}

/// Interface of a container or of the host.
struct Row {
    id: String,
    mac: Mac,
    addresses: Vec<IpNetwork>,
    limits: Option<Limits>,
}

impl Row {
    /// Returns the line for scripts.
    fn line(&self) -> String {
        let cidrs: String = self.addresses.iter().map(|c| format!(" {c}")).collect();
        let limits = self
            .limits
            .map_or_else(String::new, |limits| format!(" {limits}"));
        format!("{} {}{cidrs}{limits}\n", self.id, mac_text(self.mac))
    }
}

/// Formats the rows for people. The host is left out unless it has an address.
fn table(rows: impl Iterator<Item = Row>, records: &BTreeMap<Mac, Record>) -> String {
    let cells = |row: Row| {
        let name = if row.id == EXPOSE {
            "(this host)"
        } else {
            let named = records
                .get(&row.mac)
                .map(|record| &record.container)
                .filter(|known| !known.id.starts_with(&known.name));
            named.map_or(&row.id, |known| &known.name)
        };
        let addresses: Vec<String> = row.addresses.iter().map(ToString::to_string).collect();
        let limits = row.limits.map_or("-".to_owned(), |limits| limits.to_string());
        [name.to_owned(), addresses.join(" "), mac_text(row.mac), limits]
    };
    let mut rows: Vec<_> = rows
        .filter(|row| row.id != EXPOSE || !row.addresses.is_empty())
        .map(cells)
        .collect();
    rows.sort();
    weave_types::table::render(["CONTAINER", "ADDRESSES", "MAC", "LIMIT"], rows)
}

/// Returns the records of the interfaces by their MAC addresses; nothing if the daemon does not answer at once.
async fn records(context: &Context) -> BTreeMap<Mac, Record> {
    let client = context.env.client().without_waiting();
    let all = tokio::time::timeout(
        NAMES_TIMEOUT,
        container::request::<Vec<Record>>(&client, "find", &Target::All),
    )
    .await;
    all.into_iter()
        .flatten()
        .flatten()
        .filter_map(|record| Some((record.interface.mac?, record)))
        .collect()
}

/// Returns the bandwidth limits of the container interface with this Ethernet address, if it has any.
fn limits(links: &[Link], mac: Mac) -> Option<Limits> {
    links
        .iter()
        .filter(|port| port.bandwidth.is_set())
        .find_map(|port| {
            let identity = Identity::from_alias(port.alias.as_deref()?)?;
            (identity.mac == mac).then_some(port.bandwidth)
        })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn output_format() {
        let mac = [0x7a, 0, 0, 0, 0, 1];
        let line = |id: &str, mac, cidrs: &[IpNetwork], limits| {
            Row {
                id: id.to_owned(),
                mac,
                addresses: cidrs.to_vec(),
                limits,
            }
            .line()
        };
        let cidrs = ["10.2.1.1/24", "fd00:2::1/64"].map(|c| c.parse().unwrap());
        assert_eq!(
            line("0123456789ab", mac, &cidrs, None),
            "0123456789ab 7a:00:00:00:00:01 10.2.1.1/24 fd00:2::1/64\n"
        );
        assert_eq!(line(EXPOSE, mac, &[], None), "weave:expose 7a:00:00:00:00:01\n");
    }
}
