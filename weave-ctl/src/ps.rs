//! `weave ps` (cli.md 4.14).

use serde_json::json;
use weave_operations::ps::{self, InterfaceRow, PsEntry};

use crate::terminal::{Format, Terminal};
use crate::{Env, Outcome, note, out};

/// List this host's container interfaces; see also 'weave ls'
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave ps\n  weave ps web")]
pub(crate) struct PsArgs {
    #[command(flatten)]
    pub format: Format,
    /// Containers as in 'weave attach', weave:expose for the bridge, or weave:allids for all
    /// containers [default: weave:expose weave:allids]
    container: Vec<String>,
}

pub(super) async fn ps(args: PsArgs, env: &Env) -> Outcome {
    let is_terminal = Terminal::from_process().is_terminal;
    let mut rows = Vec::new();

    for entry in list(args.container, env).await? {
        match entry {
            PsEntry::Attached(row) if is_terminal || args.format.json => rows.push(row),
            PsEntry::Attached(row) => out(&line(&row)),
            PsEntry::NotAttached(name) if is_terminal || args.format.json => {
                note(&format!("{name} is not attached."))
            }
            // Scripts expect an empty line (cli.md 4.14).
            PsEntry::NotAttached(_) => out("\n"),
        }
    }

    if is_terminal || args.format.json {
        let interfaces: Vec<_> = rows.iter().map(to_json).collect();
        let json = json!({"interfaces": interfaces});
        args.format.print(&json, &table(rows));
    }

    Ok(())
}

/// Lists the interfaces. A name that this host's runtimes do not know is resolved as in `weave ls`.
async fn list(names: Vec<String>, env: &Env) -> Result<Vec<PsEntry>, crate::Failure> {
    let mut entries = Vec::new();
    let mut resolver = crate::inspect::ClusterNameResolver::new(env);

    for entry in ps::list(names, env).await? {
        let ids = match &entry {
            PsEntry::NotAttached(name) => resolver.local_ids(name).await,
            PsEntry::Attached(_) => Vec::new(),
        };
        if ids.is_empty() {
            entries.push(entry);
        } else {
            entries.extend(ps::list(ids, env).await?);
        }
    }

    Ok(entries)
}

fn to_json(row: &InterfaceRow) -> serde_json::Value {
    json!({"id": row.id, "name": row.name, "mac": row.mac, "addresses": row.addresses, "limits": row.limits})
}

/// Returns the line for scripts.
fn line(row: &InterfaceRow) -> String {
    let cidrs: String = row.addresses.iter().map(|c| format!(" {c}")).collect();
    let limits: String = row
        .limits
        .iter()
        .map(|limits| format!(" {limits}"))
        .collect();

    format!("{} {}{cidrs}{limits}\n", row.id, row.mac)
}

fn cells(row: InterfaceRow) -> [String; 4] {
    let name = if row.is_host() {
        "(this host)".to_owned()
    } else {
        row.name.unwrap_or(row.id)
    };
    let addresses: Vec<String> = row.addresses.iter().map(ToString::to_string).collect();
    let limits = row.limits.unwrap_or_else(|| "-".to_owned());

    [name, addresses.join(" "), row.mac, limits]
}

/// Formats the rows for people. The host is left out unless it has an address.
fn table(mut rows: Vec<InterfaceRow>) -> String {
    rows.retain(|row| !row.is_host() || !row.addresses.is_empty());
    let mut rows: Vec<_> = rows.into_iter().map(cells).collect();
    rows.sort();

    weave_types::table::layout(
        Terminal::from_process().table_width(),
        ["CONTAINER", "ADDRESSES", "MAC", "LIMIT"],
        rows,
    )
    .concat()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    fn line_of(id: &str, mac: &str, cidrs: &[weave_types::address::IpNetwork]) -> String {
        line(&InterfaceRow {
            id: id.to_owned(),
            name: None,
            mac: mac.to_owned(),
            addresses: cidrs.to_vec(),
            limits: None,
        })
    }

    #[test]
    fn output_format() {
        let mac = "7a:00:00:00:00:01";
        let cidrs = ["10.2.1.1/24", "fd00:2::1/64"].map(|c| c.parse().unwrap());

        assert_eq!(
            line_of("0123456789ab", mac, &cidrs),
            "0123456789ab 7a:00:00:00:00:01 10.2.1.1/24 fd00:2::1/64\n"
        );
        assert_eq!(
            line_of("weave:expose", mac, &[]),
            "weave:expose 7a:00:00:00:00:01\n"
        );
    }
}
