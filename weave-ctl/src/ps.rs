//! `weave ps` (cli.md 4.14).

use weave_operations::ps::{self, Entry, Row};

use crate::terminal::Terminal;
use crate::{Env, Outcome, note, out};

/// List this host's containers with their addresses
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  weave ps\n  weave ps web")]
pub(crate) struct PsArgs {
    /// Containers as in 'weave attach', weave:expose for the bridge, or weave:allids for all containers [default:
    /// weave:expose weave:allids]
    container: Vec<String>,
}

pub(super) async fn ps(args: PsArgs, env: &Env) -> Outcome {
    let is_terminal = Terminal::from_process().is_terminal;
    let mut rows = Vec::new();
    for entry in ps::list(args.container, env).await? {
        match entry {
            Entry::Attached(row) if is_terminal => rows.push(row),
            Entry::Attached(row) => out(&line(&row)),
            Entry::NotAttached(name) if is_terminal => note(&format!("{name} is not attached.")),
            // Scripts expect an empty line (cli.md 4.14).
            Entry::NotAttached(_) => out("\n"),
        }
    }
    if is_terminal {
        out(&table(rows));
    }
    Ok(())
}

/// Returns the line for scripts.
fn line(row: &Row) -> String {
    let cidrs: String = row.addresses.iter().map(|c| format!(" {c}")).collect();
    let limits: String = row.limits.iter().map(|limits| format!(" {limits}")).collect();
    format!("{} {}{cidrs}{limits}\n", row.id, row.mac)
}

/// Formats the rows for people. The host is left out unless it has an address.
fn table(mut rows: Vec<Row>) -> String {
    rows.retain(|row| !row.is_host() || !row.addresses.is_empty());
    let cells = |row: Row| {
        let name = if row.is_host() {
            "(this host)".to_owned()
        } else {
            row.name.unwrap_or(row.id)
        };
        let addresses: Vec<String> = row.addresses.iter().map(ToString::to_string).collect();
        let limits = row.limits.unwrap_or_else(|| "-".to_owned());
        [name, addresses.join(" "), row.mac, limits]
    };
    let mut rows = Vec::from_iter(rows.into_iter().map(cells));
    rows.sort();
    weave_types::table::render(["CONTAINER", "ADDRESSES", "MAC", "LIMIT"], rows)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn output_format() {
        let mac = "7a:00:00:00:00:01";
        let line = |id: &str, mac: &str, cidrs: &[weave_types::address::IpNetwork], limits| {
            line(&Row {
                id: id.to_owned(),
                name: None,
                mac: mac.to_owned(),
                addresses: cidrs.to_vec(),
                limits,
            })
        };
        let cidrs = ["10.2.1.1/24", "fd00:2::1/64"].map(|c| c.parse().unwrap());
        assert_eq!(
            line("0123456789ab", mac, &cidrs, None),
            "0123456789ab 7a:00:00:00:00:01 10.2.1.1/24 fd00:2::1/64\n"
        );
        assert_eq!(
            line("weave:expose", mac, &[], None),
            "weave:expose 7a:00:00:00:00:01\n"
        );
    }
}
