//! `weave top`: flows, hosts and paths, live in the terminal.

use std::collections::BTreeMap;
use std::io::IsTerminal as _;
use std::time::Duration;

use ratatui::Frame;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyModifiers};
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::Layout;
use ratatui::style::{Style, Stylize as _};
use ratatui::text::Line;
use ratatui::widgets::{Block, Borders, Paragraph, Row, Table, TableState, Wrap};
use tokio::signal::unix::{SignalKind, signal};
use weave_inspect::messages::{Edge, Host, Silent, Survey};
use weave_types::units;

use super::flows::verdict;
use super::picture::{INTERVAL, Picture, Watcher};
use super::print_json;
use crate::{Env, Failure, Outcome};

/// Interval at which the keyboard is read.
const KEYS: Duration = Duration::from_millis(40);

/// Watch flows, hosts and paths live
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Keys: Tab changes between flows and hosts, the arrows select, d shows only what is denied, q ends.\n\n\
    Examples:\n  weave top\n  weave top --json | jq '.edges | max_by(.bytes_per_second)'"
)]
pub(crate) struct TopArgs {
    /// Measure for two seconds, print JSON, and end
    #[arg(long)]
    json: bool,
}

#[derive(Default)]
struct Screen {
    only_denied: bool,
    /// Table that has the selection: 0 for flows, 1 for hosts.
    focus: usize,
    selected: [usize; 2],
    /// Reason why the picture is old.
    trouble: Option<String>,
}

pub(crate) async fn top(args: TopArgs, env: &Env) -> Outcome {
    let mut watcher = Watcher::new(env.client());
    if args.json {
        return print_json(&watcher.settled().await?.to_json());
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
    mut watcher: Watcher,
    mut picture: Picture,
) -> std::io::Result<()> {
    let (mut screen, mut terminated) = (Screen::default(), signal(SignalKind::terminate())?);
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
                if matches!(event::read()?, Event::Key(key) if !screen.press(key.code, key.modifiers)) {
                    return Ok(());
                }
                terminal.draw(|frame| screen.draw(frame, &picture))?;
            }
        };
        screen.trouble = result.map(|new| picture = new).err().map(|failure| failure.text);
    }
}

impl Screen {
    /// Returns false for a key that ends the command.
    fn press(&mut self, key: KeyCode, modifiers: KeyModifiers) -> bool {
        let selected = &mut self.selected[self.focus];
        match key {
            KeyCode::Char('q') | KeyCode::Esc => return false,
            KeyCode::Char('c') if modifiers == KeyModifiers::CONTROL => return false,
            KeyCode::Char('d') => self.only_denied ^= true,
            KeyCode::Tab => self.focus ^= 1,
            KeyCode::Down | KeyCode::Char('j') => *selected += 1,
            KeyCode::Up | KeyCode::Char('k') => *selected = selected.saturating_sub(1),
            KeyCode::PageDown => *selected += 10,
            KeyCode::PageUp => *selected = selected.saturating_sub(10),
            _ => {}
        }
        true
    }

    fn draw(&mut self, frame: &mut Frame<'_>, picture: &Picture) {
        let survey = &picture.survey;
        let mut flows = Vec::from_iter(&picture.services);
        flows.retain(|(edge, _)| edge.denied || !self.only_denied);
        // Only a change of magnitude moves a row.
        flows.sort_by_key(|(edge, [_, bytes])| {
            let is_calm = !edge.denied || edge.idle_seconds > 30;
            (is_calm, -(bytes.max(1.0).log10() as i32))
        });
        let hosts = survey.names().count();
        let host_rows = (hosts as u16).saturating_add(2).min(frame.area().height / 3);
        let [head, upper, lower, foot] =
            Layout::vertical([Length(1), Fill(1), Length(host_rows), Length(5)]).areas(frame.area());
        let (answered, containers) = (survey.hosts.len(), survey.containers().count());
        let title = format!(" weave top: {answered} of {hosts} hosts, {containers} containers");
        frame.render_widget(Line::from(title).reversed(), head);
        let kind = if self.only_denied { "denied " } else { "" };
        let keys = format!("{} {kind}flows  Tab switch  d denied  q quit ", flows.len());
        frame.render_widget(Line::from(keys).right_aligned(), head);

        let flow = |(edge, [connections, bytes]): &&(Edge, [f64; 2])| {
            let row = Row::new([
                edge.from.to_string(),
                edge.to.to_string(),
                edge.port.to_string(),
                verdict(edge).to_owned(),
                format!("{connections:.1}"),
                format!("{}/s", units::bytes(*bytes as u64)),
                edge.connections.to_string(),
            ]);
            if edge.denied { row.red() } else { row }
        };
        let silent_row = |host: &Silent| {
            Row::new([&host.name, "", "", &host.why.to_string(), ""].map(str::to_owned)).red()
        };
        let all_hosts = survey.hosts.iter().map(|host| host_row(survey, host));
        let all_hosts = all_hosts.chain(survey.silent.iter().map(silent_row));
        let flow_widths = [Fill(1); 2].into_iter().chain([9, 8, 8, 12, 9].map(Length));
        let flow_table = Table::new(flows.iter().map(flow), flow_widths)
            .header(Row::new(["FROM", "TO", "PORT", "VERDICT", "NEW/S", "RATE", "LAST HOUR"]).bold());
        let host_table = Table::new(all_hosts, [Fill(1), Length(10), Length(9), Fill(3), Length(8)])
            .header(Row::new(["HOST", "CONTAINERS", "ADDRESSES", "PATHS", "FINDINGS"]).bold());
        let (rule, selection) = (Block::new().borders(Borders::TOP), Style::new().reversed());
        let tables = [(flow_table, upper, flows.len()), (host_table, lower, hosts)];
        for (at, (table, area, len)) in tables.into_iter().enumerate() {
            self.selected[at] = self.selected[at].min(len.saturating_sub(1));
            let mut state = TableState::new().with_selected((at == self.focus).then_some(self.selected[at]));
            let table = table.block(rule.clone()).row_highlight_style(selection);
            frame.render_stateful_widget(table, area, &mut state);
        }

        let mut details = Vec::from_iter(self.trouble.clone());
        match (flows.get(self.selected[0]), survey.hosts.get(self.selected[1])) {
            (Some((edge, _)), _) if self.focus == 0 => {
                details.extend(edge.rule.clone());
                details.extend(edge.near_miss.iter().map(|text| format!("near miss: {text}")));
            }
            (_, Some(host)) if self.focus == 1 => {
                details.extend(host.findings.iter().map(|finding| finding.what.clone()));
                details.extend(host.links.iter().filter_map(|(peer, link)| {
                    let (name, reason) = (survey.name_of(peer), link.reason.as_ref()?);
                    Some(format!("to {name}: {}: {reason}", link.path))
                }));
            }
            _ => {}
        }
        details.extend(survey.gaps());
        let details = Paragraph::new(details.join("\n")).wrap(Wrap { trim: true });
        frame.render_widget(details.block(rule), foot);
    }
}

fn host_row(survey: &Survey, host: &Host) -> Row<'static> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (peer, _) in survey.names().filter(|(peer, _)| *peer != host.peer) {
        *counts.entry(survey.path(host, peer)).or_default() += 1;
    }
    let mut paths = Vec::from_iter(counts.iter().map(|(path, count)| format!("{count} {path}")));
    let round_trips = host.links.values().filter_map(|link| link.round_trip_micros);
    let slowest = round_trips.max();
    paths.extend(slowest.map(|micros| format!("up to {}", units::latency(Duration::from_micros(micros)))));
    let row = Row::new([
        host.name.clone(),
        host.containers.len().to_string(),
        format!("{:.1} %", host.share * 100.0),
        paths.join(", "),
        host.findings.len().to_string(),
    ]);
    if host.findings.is_empty() {
        row
    } else {
        row.yellow()
    }
}
