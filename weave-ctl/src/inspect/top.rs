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
use weave_inspect::messages::{Edge, Host, Survey};
use weave_types::units;

use super::flows::verdict;
use super::picture::{INTERVAL, Picture, Watcher};
use super::print_json;
use crate::{Context, Failure, Outcome};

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

pub(crate) async fn top(args: TopArgs, context: &Context) -> Outcome {
    let mut watcher = Watcher::new(context.env.client());
    if args.json {
        return print_json(&watcher.settled().await?.to_json());
    }
    if !std::io::stdout().is_terminal() {
        return Err(Failure::new(
            1,
            "'weave top' needs a terminal: use --json, or 'weave flows -f'.",
        ));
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
        let mut flows = Vec::from_iter(
            picture
                .services
                .iter()
                .filter(|(edge, _)| edge.denied || !self.only_denied),
        );
        // Only a change of magnitude moves a row.
        flows.sort_by_key(|(edge, [_, bytes])| {
            (
                !edge.denied || edge.idle_seconds > 30,
                -(bytes.max(1.0).log10() as i32),
            )
        });
        let host_rows = (survey.names().count() as u16)
            .saturating_add(2)
            .min(frame.area().height / 3);
        let [head, upper, lower, foot] =
            Layout::vertical([Length(1), Fill(1), Length(host_rows), Length(5)]).areas(frame.area());
        let title = format!(
            " weave top: {} of {} hosts, {} containers",
            survey.hosts.len(),
            survey.names().count(),
            survey.containers().count()
        );
        frame.render_widget(Line::from(title).reversed(), head);
        frame.render_widget(
            Line::from(format!(
                "{} {}flows  Tab switch  d denied  q quit ",
                flows.len(),
                if self.only_denied { "denied " } else { "" }
            ))
            .right_aligned(),
            head,
        );

        let flow = |(edge, [connections, bytes]): &&(Edge, [f64; 2])| {
            let (from, to, rate) = (
                edge.from.to_string(),
                edge.to.to_string(),
                format!("{}/s", units::bytes(*bytes as u64)),
            );
            let row = Row::new([
                from,
                to,
                edge.port.to_string(),
                verdict(edge).to_owned(),
                format!("{connections:.1}"),
                rate,
                edge.connections.to_string(),
            ]);
            if edge.denied { row.red() } else { row }
        };
        let silent = survey
            .silent
            .iter()
            .map(|host| Row::new([&host.name, "", "", &host.why.to_string(), ""].map(str::to_owned)).red());
        let tables = [
            Table::new(
                flows.iter().map(flow),
                [
                    Fill(1),
                    Fill(1),
                    Length(9),
                    Length(8),
                    Length(8),
                    Length(12),
                    Length(9),
                ],
            )
            .header(Row::new(["FROM", "TO", "PORT", "VERDICT", "NEW/S", "RATE", "LAST HOUR"]).bold()),
            Table::new(
                survey
                    .hosts
                    .iter()
                    .map(|host| host_row(survey, host))
                    .chain(silent),
                [Fill(1), Length(10), Length(9), Fill(3), Length(8)],
            )
            .header(Row::new(["HOST", "CONTAINERS", "ADDRESSES", "PATHS", "FINDINGS"]).bold()),
        ];
        for (at, ((table, area), len)) in tables
            .into_iter()
            .zip([upper, lower])
            .zip([flows.len(), survey.names().count()])
            .enumerate()
        {
            self.selected[at] = self.selected[at].min(len.saturating_sub(1));
            let mut state = TableState::new().with_selected((at == self.focus).then_some(self.selected[at]));
            frame.render_stateful_widget(
                table
                    .block(Block::new().borders(Borders::TOP))
                    .row_highlight_style(Style::new().reversed()),
                area,
                &mut state,
            );
        }

        let mut details = Vec::from_iter(self.trouble.clone());
        match (flows.get(self.selected[0]), survey.hosts.get(self.selected[1])) {
            (Some((edge, _)), _) if self.focus == 0 => details.extend(
                edge.rule
                    .clone()
                    .into_iter()
                    .chain(edge.near_miss.iter().map(|text| format!("near miss: {text}"))),
            ),
            (_, Some(host)) if self.focus == 1 => {
                details.extend(host.findings.iter().map(|finding| finding.what.clone()));
                details.extend(host.links.iter().filter_map(|(peer, link)| {
                    Some(format!(
                        "to {}: {}: {}",
                        survey.name_of(peer),
                        link.path,
                        link.reason.as_ref()?
                    ))
                }));
            }
            _ => {}
        }
        details.extend(survey.gaps());
        frame.render_widget(
            Paragraph::new(details.join("\n"))
                .wrap(Wrap { trim: true })
                .block(Block::new().borders(Borders::TOP)),
            foot,
        );
    }
}

fn host_row(survey: &Survey, host: &Host) -> Row<'static> {
    let mut counts = BTreeMap::<&str, usize>::new();
    for (peer, _) in survey.names().filter(|(peer, _)| *peer != host.peer) {
        *counts.entry(survey.path(host, peer)).or_default() += 1;
    }
    let mut paths = Vec::from_iter(counts.iter().map(|(path, count)| format!("{count} {path}")));
    let slowest = host
        .links
        .values()
        .filter_map(|link| link.round_trip_micros)
        .max();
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
