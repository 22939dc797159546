//! `weave ps` (cli.md 4.14).

use std::collections::BTreeMap;
use std::time::Duration;

use weave_endpoints::{Record, Runtime};
use weave_linux::bandwidth::Limits;
use weave_linux::expose::OWNER as EXPOSE;
use weave_linux::identity::Identity;
use weave_linux::link::Link;
use weave_linux::{Mac, NetError, Netlink, expose, mac_text, ps as attached};
use weave_types::address::IpNetwork;

use super::client::NOT_RUNNING;
use super::container::Running;
use super::terminal::{Terminal, wording};
use super::{Env, Failure, Outcome, container, need_root, note, out};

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

pub(super) async fn ps(args: PsArgs, env: &Env) -> Outcome {
    need_root()?;
    let nl = Netlink::current().await?;
    let name = &env.bridge;
    let no_bridge = || Failure::error(wording(NetError::NotAttached.to_string(), NOT_RUNNING.to_owned()));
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
    let (mut rows, records) = (Vec::new(), records(env).await);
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
                let record = records.get(&found.mac).filter(|_| found.display.contains(':'));
                let name = record.filter(is_named).map(|record| &record.container.name);
                rows.push(row(name.unwrap_or(&found.display), found.mac, found.addresses()));
            }
            continue;
        }
        let mut own = Vec::new();
        if let Ok(Running { opened, .. }) = container::find(text, env).await? {
            let interfaces = attached::attached(&nl, name, &opened.ns).await?;
            own.extend(
                interfaces
                    .iter()
                    .map(|one| row(&opened.display, one.mac, one.addresses())),
            );
        }
        match own.is_empty() {
            false => rows.extend(own),
            true if is_terminal => note(&format!("{text} is not attached.")),
            // A container that is not attached gets an empty line (cli.md 4.14).
            true => rows.push(None),
        }
    }
    let line = |row: &Option<Row>| row.as_ref().map_or("\n".to_owned(), Row::line);
    out(&match is_terminal {
        true => table(rows.into_iter().flatten(), &records),
        false => rows.iter().map(line).collect(),
    });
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
        let limits: String = self.limits.iter().map(|limits| format!(" {limits}")).collect();
        format!("{} {}{cidrs}{limits}\n", self.id, mac_text(self.mac))
    }
}

/// Formats the rows for people. The host is left out unless it has an address.
fn table(rows: impl Iterator<Item = Row>, records: &BTreeMap<Mac, Record>) -> String {
    let cells = |row: Row| {
        let name = match records.get(&row.mac).map(|record| &record.container) {
            _ if row.id == EXPOSE => "(this host)",
            Some(known) if !known.id.starts_with(&known.name) => &known.name,
            _ => &row.id,
        };
        let addresses: Vec<String> = row.addresses.iter().map(ToString::to_string).collect();
        let limits = row.limits.map_or("-".to_owned(), |limits| limits.to_string());
        [name.to_owned(), addresses.join(" "), mac_text(row.mac), limits]
    };
    let shown = rows.filter(|row| row.id != EXPOSE || !row.addresses.is_empty());
    let mut rows = Vec::from_iter(shown.map(cells));
    rows.sort();
    weave_types::table::render(["CONTAINER", "ADDRESSES", "MAC", "LIMIT"], rows)
}

/// Returns the records of the interfaces by their MAC addresses; nothing if the daemon does not answer at once.
async fn records(env: &Env) -> BTreeMap<Mac, Record> {
    let client = env.client().without_waiting();
    let all = container::all_records(&client, NAMES_TIMEOUT).await;
    let by_mac = |record: Record| Some((record.interface.mac?, record));
    all.into_iter().filter_map(by_mac).collect()
}

/// Returns the bandwidth limits of the container interface with this Ethernet address, if it has any.
fn limits(links: &[Link], mac: Mac) -> Option<Limits> {
    let mut limited = links.iter().filter(|port| port.bandwidth.is_set());
    limited.find_map(|port| {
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
