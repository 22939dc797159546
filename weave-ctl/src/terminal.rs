//! Output helpers that all read-only commands share.
//!
//! `Format` implements `--json`, and `Terminal` lays out and colours tables. The module also has
//! the commands' time limits, progress messages, and pages that refresh at an interval.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use weave_doctor::Severity;
use weave_doctor::text::Colour;

use super::{Failure, Outcome, out};

/// Delay before a command says what it waits for.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);

/// Time limit of a command that reads the state of this host.
pub const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit of commands that boot scripts run. They wait up to a minute for a daemon that is
/// starting.
pub const BOOT_TIMEOUT: Duration = Duration::from_secs(65);
/// Width of a terminal whose size is unknown, and of paragraphs in a pipe.
const DEFAULT_WIDTH: usize = 80;

// This struct has no doc comment on purpose: clap would use it as the description of every command
// that flattens the struct.
#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub struct Format {
    /// Print JSON
    #[arg(long)]
    pub json: bool,
}

impl Format {
    /// Prints a response of the daemon.
    pub fn show(self, response: &(impl serde::Serialize + std::fmt::Display)) {
        self.print(&serde_json::json!(response), &response.to_string());
    }

    /// Prints a result in the chosen format.
    pub fn print(self, json: &serde_json::Value, text: &str) {
        if self.json {
            out(&format!("{json:#}\n"));
        } else {
            out(text);
        }
    }
}

/// Properties of standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terminal {
    /// Whether standard output is a terminal.
    pub is_terminal: bool,
    /// Whether colours are wanted.
    pub colour: Colour,
    /// Number of columns.
    pub width: usize,
}

impl Terminal {
    /// Properties of this process's standard output.
    pub fn from_process() -> Self {
        let is_terminal = !cfg!(test) && io::stdout().is_terminal();
        let refuses_colour = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let is_dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");

        let colour = if is_terminal && !refuses_colour && !is_dumb {
            Colour::On
        } else {
            Colour::Off
        };
        let width = match ratatui::crossterm::terminal::window_size() {
            Ok(size) if is_terminal && size.columns > 0 => size.columns.into(),
            _ => DEFAULT_WIDTH,
        };

        Self {
            is_terminal,
            colour,
            width,
        }
    }

    /// Returns the width available to tables. It is unlimited in a pipe, so that each row stays on
    /// one line.
    pub fn table_width(self) -> usize {
        if self.is_terminal {
            self.width
        } else {
            usize::MAX
        }
    }

    /// Formats a table. Returns the text of the headings, then that of each row, coloured by its
    /// severity.
    pub fn table<const N: usize>(
        self,
        headings: [&str; N],
        rows: impl IntoIterator<Item = (Severity, [String; N])>,
    ) -> Vec<String> {
        let (severities, cells): (Vec<_>, Vec<_>) = rows.into_iter().unzip();
        let texts = weave_types::table::layout(self.table_width(), headings, cells);

        std::iter::once(Severity::Note)
            .chain(severities)
            .zip(texts)
            .map(|(severity, text)| self.colour.paint(severity, &text))
            .collect()
    }
}

/// Waits for a request. If that takes long, prints `message` for a person at a terminal.
pub async fn with_progress<T>(message: Option<&str>, request: impl Future<Output = T>) -> T {
    let mut request = std::pin::pin!(request);
    if let Ok(result) = tokio::time::timeout(PROGRESS_AFTER, &mut request).await {
        return result;
    }

    if let Some(message) = message {
        weave_client::output::progress(message);
    }
    request.await
}

/// Prints the page at an interval, until Ctrl-C or until standard output is closed. An error ends
/// the command only at the first attempt. Later errors are printed instead of the page, because the
/// daemon may be restarting.
pub async fn watch(
    terminal: Terminal,
    every: Duration,
    mut page: impl AsyncFnMut() -> Result<String, Failure>,
) -> Outcome {
    let mut interrupt =
        signal(SignalKind::interrupt()).map_err(|e| failure!("cannot wait for Ctrl-C: {e}"))?;
    let mut first = true;

    loop {
        let result = tokio::select! {
            _ = interrupt.recv() => return Ok(()),
            result = page() => result,
        };
        let text = match result {
            Ok(text) => text,
            Err(failure) if first => return Err(failure),
            Err(failure) => format!("{}\n", failure.text.trim_end()),
        };
        first = false;

        if terminal.is_terminal {
            weave_client::output::clear_screen();
        }
        if super::try_out(&text).is_err() {
            return Ok(());
        }

        tokio::select! {
            _ = interrupt.recv() => return Ok(()),
            () = tokio::time::sleep(every) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_fit_the_terminal_and_are_coloured_by_severity() {
        let name = "immich-immich-machine-learning-1";
        let table = |colour| {
            let row = [
                name,
                "immich",
                "ip-172-31-200-100.ec2.internal",
                "failed",
                "10.47.255.254",
            ]
            .map(str::to_owned);
            let terminal = Terminal {
                is_terminal: true,
                colour,
                width: 80,
            };
            terminal.table(
                ["NAME", "NAMESPACE", "HOST", "STATE", "ADDRESS"],
                [(Severity::Note, row.clone()), (Severity::Problem, row)],
            )
        };

        let plain = table(Colour::Off).concat();
        assert!(plain.contains(name) && !plain.contains('\x1b'));
        assert!(plain.lines().all(|line| line.len() <= 80), "{plain}");

        let coloured = table(Colour::On);
        assert!(!coloured[1].contains('\x1b') && coloured[2].starts_with("\x1b[31m"));
    }

    #[tokio::test]
    async fn only_a_first_error_ends_the_watch() {
        let terminal = Terminal::from_process();
        let every = Duration::ZERO;
        let failure = Failure::new(1, "gone");
        let failing = watch(terminal, every, async || Err(Failure::new(1, "gone"))).await;
        assert_eq!(failing, Err(failure));

        let mut turn = 0;
        let seen = tokio::sync::Notify::new();
        let watching = watch(terminal, every, async || {
            turn += 1;
            match turn {
                2 => Err(Failure::new(1, "away\n")),
                4 => {
                    seen.notify_one();
                    std::future::pending().await
                }
                turn => Ok(format!("page {turn}\n")),
            }
        });

        tokio::select! {
            ended = watching => panic!("{ended:?}"),
            () = seen.notified() => {}
        }
        assert_eq!(crate::tests::PRINTED.take(), "page 1\naway\npage 3\n");
    }
}
