//! `weave status paths` (cli.md 4.12).

use std::time::Duration;

use weave_api_types::v1::paths::{ListPaths, PathList, PathRow};
use weave_doctor::Severity;
use weave_types::path_table::{PathHealth, PathTransport};
use weave_types::units;

use super::Failure;
use super::client::DaemonClient;
use super::terminal::Terminal;

/// Requests the paths to all hosts, or to the one with this nickname or peer name.
pub(super) async fn request(
    client: &DaemonClient,
    host: Option<&str>,
) -> Result<PathList, Failure> {
    let mut list = client
        .send(&ListPaths)
        .await
        .map_err(|failure| failure.with_code(1))?;
    let Some(host) = host else { return Ok(list) };

    list.hosts
        .retain(|table| table.name == host || table.peer == host);
    if list.hosts.is_empty() {
        return Err(Failure::error(format!(
            "this host probes no path to {host}: see 'weave hosts'"
        )));
    }

    Ok(list)
}

pub(super) fn render(list: &PathList, terminal: Terminal) -> String {
    let mut rows = Vec::new();
    for table in &list.hosts {
        for path in &table.paths {
            let severity = match path.health {
                PathHealth::Failed => Severity::Warning,
                _ => Severity::Note,
            };
            rows.push((severity, cells(&table.name, path)));
        }
    }

    let headings = [
        "HOST",
        "  TRANSPORT",
        "ADDRESS",
        "HEALTH",
        "RTT",
        "LOSS",
        "MTU",
    ];
    terminal.table(headings, rows).concat()
}

fn or_dash(text: Option<String>) -> String {
    text.unwrap_or_else(|| "-".to_owned())
}

fn cells(host: &str, path: &PathRow) -> [String; 7] {
    let mark = if path.selected { '*' } else { ' ' };
    let place = match path.address {
        Some(address) if path.transport == PathTransport::Esp => Some(address.ip().to_string()),
        Some(address) => Some(address.to_string()),
        None => path.via.as_ref().map(|relay| format!("via {relay}")),
    };

    // Show round-trip time and loss only for a working path. For other paths they are missing or
    // stale.
    let is_working = path.health == PathHealth::Working;
    let round_trip = if is_working {
        path.round_trip_micros
    } else {
        None
    };

    [
        host.to_owned(),
        format!("{mark} {}", path.transport.as_str()),
        or_dash(place),
        path.health.as_str().to_owned(),
        or_dash(round_trip.map(Duration::from_micros).map(units::latency)),
        or_dash(is_working.then(|| format!("{}%", path.loss_percent))),
        or_dash(path.mtu.map(|mtu| mtu.to_string())),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(health: PathHealth) -> PathRow {
        PathRow {
            transport: PathTransport::Esp,
            address: None,
            via: None,
            health,
            selected: false,
            round_trip_micros: Some(900),
            loss_percent: 0,
            mtu: None,
        }
    }

    #[test]
    fn only_a_working_path_shows_round_trip_and_loss() {
        assert_eq!(cells("h2", &row(PathHealth::Working))[5], "0%");

        for health in [
            PathHealth::Validating,
            PathHealth::Blocked,
            PathHealth::Failed,
        ] {
            let [.., round_trip, loss, _] = cells("h2", &row(health));
            assert_eq!([round_trip, loss], ["-", "-"]);
        }
    }
}
