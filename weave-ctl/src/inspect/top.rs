//! `weave top`: flows, hosts and paths, live in the terminal.
//!
//! The command queries the cluster every two seconds, and draws a table of flows, a table of hosts,
//! and details of the selected row. `TopScreen` stores the selection and the filters, which persist
//! across queries.

use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Duration;

use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Color, Style, Stylize as _};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, List, ListItem, ListState, Paragraph, Wrap};
use tokio::signal::unix::{SignalKind, signal};
use weave_doctor::Severity;
use weave_doctor::text::Colour;
use weave_inspect::messages::{ClusterView, Host, Silence, Silent};
use weave_types::{table, units};

use super::flows::{severity, verdict};
use super::picture::{ClusterSnapshot, ClusterWatcher, INTERVAL, ServiceFlow};
use super::print_json;
use crate::terminal::Terminal;
use crate::{Env, Failure, Outcome};

/// Interval at which the keyboard is read.
const KEYS: Duration = Duration::from_millis(40);
const HOST_HEADINGS: [&str; 5] = ["HOST", "CONTAINERS", "RANGE", "FINDINGS", "PATHS"];

/// Watch flows, hosts and paths live
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Keys: Tab switches between flows and hosts, the arrow keys select a row, d shows only denied flows, n shows one network after another, and q quits.\n\n\
    Examples:\n  weave top\n  weave top --json | jq '.flows | max_by(.bytes_per_second)'"
)]
pub(crate) struct TopArgs {
    /// Measure for two seconds, print JSON, and exit
    #[arg(long)]
    json: bool,
}

/// Table that has the selection.
#[derive(Default, PartialEq, Eq)]
enum FocusedTable {
    #[default]
    Flows,
    Hosts,
}

#[derive(Default)]
struct TopScreen {
    only_denied: bool,
    /// Network whose flows are shown; `None` for all.
    network: Option<String>,
    /// Networks that have containers in the latest picture.
    networks: BTreeSet<String>,
    focus: FocusedTable,
    /// Selected row of each table.
    flow: usize,
    host: usize,
    /// Error of the latest cluster query, if it failed and the screen therefore shows stale data.
    problem: Option<String>,
}

pub(crate) async fn top(args: TopArgs, env: &Env) -> Outcome {
    let mut watcher = ClusterWatcher::new(env.client());
    if args.json {
        watcher.start_measuring().await?;
        return print_json(&watcher.next().await?.to_json());
    }
    if !std::io::stdout().is_terminal() {
        bail!("'weave top' needs a terminal: use --json, or 'weave flows -f'.");
    }

    let picture = watcher.next().await?;
    let mut terminal = ratatui::try_init().map_err(Failure::error)?;
    let result = show(&mut terminal, watcher, picture).await;
    ratatui::restore();
    result.map_err(Failure::error)
}

async fn show(
    terminal: &mut ratatui::DefaultTerminal,
    mut watcher: ClusterWatcher,
    mut picture: ClusterSnapshot,
) -> std::io::Result<()> {
    let mut screen = TopScreen::default();
    let mut terminated = signal(SignalKind::terminate())?;

    loop {
        let mut next = std::pin::pin!(async {
            tokio::time::sleep(INTERVAL).await;
            watcher.next().await
        });
        terminal.draw(|frame| screen.draw(frame, &picture))?;

        let result = loop {
            tokio::select! {
                result = &mut next => break result,
                _ = terminated.recv() => return Ok(()),
                () = tokio::time::sleep(KEYS) => {}
            }

            while event::poll(Duration::ZERO)? {
                if let Event::Key(key) = event::read()?
                    && !screen.press(key.code, key.modifiers)
                {
                    return Ok(());
                }
                terminal.draw(|frame| screen.draw(frame, &picture))?;
            }
        };

        match result {
            Ok(new) => {
                picture = new;
                screen.problem = None;
            }
            Err(failure) => screen.problem = Some(failure.text),
        }
    }
}

impl TopScreen {
    /// Handles a key press. Returns false if the key ends the command.
    fn press(&mut self, key: KeyCode, modifiers: KeyModifiers) -> bool {
        let selected = match self.focus {
            FocusedTable::Flows => &mut self.flow,
            FocusedTable::Hosts => &mut self.host,
        };

        match key {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Char('c') if modifiers == KeyModifiers::CONTROL => return false,
            KeyCode::Char('d') => self.only_denied ^= true,
            KeyCode::Char('n') => {
                let next = self
                    .networks
                    .iter()
                    .find(|name| Some(*name) > self.network.as_ref());
                self.network = next.cloned();
            }
            KeyCode::Tab if self.focus == FocusedTable::Flows => self.focus = FocusedTable::Hosts,
            KeyCode::Tab => self.focus = FocusedTable::Flows,
            KeyCode::Down | KeyCode::Char('j') => *selected += 1,
            KeyCode::Up | KeyCode::Char('k') => *selected = selected.saturating_sub(1),
            KeyCode::PageDown => *selected += 10,
            KeyCode::PageUp => *selected = selected.saturating_sub(10),
            _ => {}
        }

        true
    }

    fn draw(&mut self, frame: &mut Frame<'_>, picture: &ClusterSnapshot) {
        let view = &picture.view;
        self.networks = view
            .containers()
            .flat_map(|container| &container.networks)
            .map(|network| network.name.clone())
            .collect();

        let flows = self.visible_flows(picture);

        let hosts = view.names().count();
        let all_hosts: Vec<_> = view
            .hosts
            .iter()
            .map(|host| host_row(view, host))
            .chain(view.silent.iter().map(silent_row))
            .collect();
        let host_rows = hosts_height(frame.area().width, &all_hosts).min(frame.area().height / 3);
        let [head, upper, lower, foot] =
            Layout::vertical([Length(1), Fill(1), Length(host_rows), Length(5)])
                .areas(frame.area());

        let answered = view.hosts.len();
        let containers = view.containers().count();
        let title = format!(" weave top: {answered} of {hosts} hosts, {containers} containers");
        frame.render_widget(Line::from(title).reversed(), head);
        let kind = if self.only_denied { "denied " } else { "" };
        let keys = format!("{} {kind}flows  Tab switch  d denied  q quit ", flows.len());
        frame.render_widget(Line::from(keys).right_aligned(), head);

        let flow_rows = flows.iter().copied().map(flow_row);
        self.flow = self.flow.min(flows.len().saturating_sub(1));
        let selected = (self.focus == FocusedTable::Flows).then_some(self.flow);
        draw_table(
            frame,
            upper,
            ["FROM", "TO", "PORT", "VERDICT", "RATE"],
            flow_rows,
            selected,
        );

        self.host = self.host.min(hosts.saturating_sub(1));
        let selected = (self.focus == FocusedTable::Hosts).then_some(self.host);
        draw_table(frame, lower, HOST_HEADINGS, all_hosts.into_iter(), selected);

        let details = self.details(view, flows.get(self.flow).copied());
        let details = Paragraph::new(details.join("\n")).wrap(Wrap { trim: true });
        frame.render_widget(details.block(Block::new().borders(Borders::TOP)), foot);
    }

    /// Returns the flows that pass the filters: recently denied ones first, then by descending
    /// rate.
    fn visible_flows<'a>(&self, picture: &'a ClusterSnapshot) -> Vec<&'a ServiceFlow> {
        let mut flows: Vec<_> = picture.services.iter().collect();
        flows.retain(|flow| flow.aggregate.denied || !self.only_denied);

        if let Some(network) = &self.network {
            let services: BTreeSet<_> = picture
                .view
                .containers()
                .filter(|container| container.is_on(network))
                .map(|container| (&container.end.namespace, &container.end.service))
                .collect();
            flows.retain(|flow| {
                [&flow.aggregate.from, &flow.aggregate.to]
                    .into_iter()
                    .any(|end| services.contains(&(&end.namespace, &end.service)))
            });
        }

        // Sort by the order of magnitude of the rate, so that rows don't jump with every small
        // change.
        flows.sort_by_key(|flow| {
            let is_calm = !flow.aggregate.denied || flow.aggregate.idle_seconds > 30;
            (is_calm, -(flow.bytes_per_second.max(1.0).log10() as i32))
        });

        flows
    }

    /// Returns the lines at the bottom of the screen, which describe the selected row and any
    /// problems. `flow` is the selected row in the table of flows.
    fn details(&self, view: &ClusterView, flow: Option<&ServiceFlow>) -> Vec<String> {
        let mut details: Vec<_> = self.problem.iter().cloned().collect();
        if self.networks.len() > 1 || self.network.is_some() {
            let shown = self.network.as_deref().unwrap_or("all");
            details.push(format!("Network: {shown} (n shows the next)"));
        }

        match (flow, view.hosts.get(self.host)) {
            (Some(flow), _) if self.focus == FocusedTable::Flows => {
                let aggregate = &flow.aggregate;
                let rate = flow.connections_per_second;
                details.push(format!(
                    "Connections: {rate:.1} per second, {} in the last hour",
                    aggregate.connections
                ));
                details.extend(aggregate.rule.clone());
                details.extend(
                    aggregate
                        .near_miss
                        .iter()
                        .map(|text| format!("near miss: {text}")),
                );
            }
            (_, Some(host)) if self.focus == FocusedTable::Hosts => {
                details.extend(host.findings.iter().map(|finding| finding.what.clone()));
                details.extend(host.links.iter().filter_map(|(peer, link)| {
                    let name = view.name_of(peer);
                    let reason = link.reason.as_ref()?;
                    Some(format!("to {name}: {}: {reason}", link.path))
                }));
            }
            _ => {}
        }

        details.extend(view.gaps());
        details
    }
}

fn flow_row(flow: &ServiceFlow) -> (Severity, [String; 5]) {
    let aggregate = &flow.aggregate;
    let cells = [
        aggregate.from.to_string(),
        aggregate.to.to_string(),
        aggregate.port.to_string(),
        verdict(aggregate).to_owned(),
        format!("{}/s", units::bytes(flow.bytes_per_second as u64)),
    ];

    (severity(aggregate), cells)
}

/// Returns the height of the table of hosts in lines, including its border. A row with a long name
/// takes two lines.
fn hosts_height(width: u16, rows: &[(Severity, [String; 5])]) -> u16 {
    let cells = rows.iter().map(|(_, cells)| cells.clone());
    let text = table::layout(width.into(), HOST_HEADINGS, cells).concat();
    u16::try_from(text.lines().count() + 1).unwrap_or(u16::MAX)
}

/// Draws a table with the layout and colours of the other commands.
fn draw_table<const N: usize>(
    frame: &mut Frame<'_>,
    area: Rect,
    headings: [&str; N],
    rows: impl Iterator<Item = (Severity, [String; N])>,
    selected: Option<usize>,
) {
    let (severities, cells): (Vec<_>, Vec<_>) = rows.unzip();
    let mut texts = table::layout(area.width.into(), headings, cells).into_iter();
    let [head, body] = Layout::vertical([Length(2), Fill(1)]).areas(area);

    let heading = Paragraph::new(texts.next().unwrap_or_default()).bold();
    frame.render_widget(heading.block(Block::new().borders(Borders::TOP)), head);

    let colour = Terminal::from_process().colour;
    let items = texts.zip(severities).map(|(text, severity)| {
        ListItem::new(text).fg(match (colour, severity) {
            (Colour::Off, _) | (_, Severity::Note) => Color::Reset,
            (Colour::On, Severity::Warning) => Color::Yellow,
            (Colour::On, Severity::Problem) => Color::Red,
        })
    });
    let list = List::new(items).highlight_style(Style::new().reversed());
    frame.render_stateful_widget(
        list,
        body,
        &mut ListState::default().with_selected(selected),
    );
}

fn silent_row(host: &Silent) -> (Severity, [String; 5]) {
    let severity = if host.why == Silence::WeaveNet {
        Severity::Note
    } else {
        Severity::Problem
    };

    (
        severity,
        [&host.name, "-", "-", "-", &host.why.to_string()].map(str::to_owned),
    )
}

fn host_row(view: &ClusterView, host: &Host) -> (Severity, [String; 5]) {
    let mut counts = BTreeMap::<String, usize>::new();
    for (peer, _) in view.names().filter(|(peer, _)| *peer != host.peer) {
        *counts.entry(view.path(host, peer).to_string()).or_default() += 1;
    }

    let mut paths: Vec<_> = counts
        .iter()
        .map(|(path, count)| format!("{count} {path}"))
        .collect();
    let slowest = host
        .links
        .values()
        .filter_map(|link| link.round_trip_micros)
        .max();
    paths.extend(
        slowest.map(|micros| format!("up to {}", units::latency(Duration::from_micros(micros)))),
    );

    let cells = [
        host.name.clone(),
        host.containers.len().to_string(),
        format!("{:.1} %", host.share * 100.0),
        host.findings.len().to_string(),
        paths.join(", "),
    ];
    let worst = host.findings.iter().map(|finding| finding.severity()).min();

    (worst.unwrap_or(Severity::Note), cells)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_cycles_through_the_networks() {
        let mut screen = TopScreen {
            networks: ["back", "front"].map(str::to_owned).into(),
            ..TopScreen::default()
        };

        for expected in [Some("back"), Some("front"), None] {
            screen.press(KeyCode::Char('n'), KeyModifiers::NONE);
            assert_eq!(screen.network.as_deref(), expected);
        }
    }

    #[test]
    fn hosts_with_long_names_get_room() {
        let cells = [
            "ip-172-31-200-100.eu-west-1.compute.internal",
            "1",
            "33.3 %",
            "0",
            "2 sleeve, up to 1 ms",
        ];
        let rows = vec![(Severity::Note, cells.map(str::to_owned)); 3];

        assert_eq!(hosts_height(200, &rows), 5);
        assert_eq!(hosts_height(80, &rows), 8);
    }
}
