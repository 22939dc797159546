//! Output at a terminal: colours, and pages that are refreshed.

use std::io::{self, IsTerminal as _};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};

use super::{Failure, Outcome};

/// Delay before a command says what it waits for.
const PROGRESS_AFTER: Duration = Duration::from_secs(1);

const GREEN: &str = "32";
const YELLOW: &str = "33";
const RED: &str = "31";

/// Highlighted words and their colours.
const WORDS: [(&str, &str); 10] = [
    (" established ", GREEN),
    (" pending ", YELLOW),
    (" connecting ", YELLOW),
    (" retrying ", RED),
    (" failed ", RED),
    ("Status: ready", GREEN),
    ("- unreachable!", RED),
    (" conflict: ", RED),
    ("Renamed: ", YELLOW),
    ("Trouble: ", RED),
];

/// Properties of standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Terminal {
    /// Whether standard output is a terminal.
    pub is_terminal: bool,
    /// Whether colours are wanted.
    pub colour: bool,
}

impl Terminal {
    /// Properties of this process's standard output.
    pub fn from_process() -> Self {
        let is_terminal = !cfg!(test) && io::stdout().is_terminal();
        let set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_none_or(|term| term == "dumb");
        Self {
            is_terminal,
            colour: is_terminal && !set("NO_COLOR") && !dumb,
        }
    }

    /// Adds colours to the text, if they are wanted.
    pub fn painted(self, text: String) -> String {
        if !self.colour {
            return text;
        }
        text.split_inclusive('\n').map(paint).collect()
    }
}

/// Waits for a request. If that takes long, prints `message` for a person at a terminal.
pub async fn with_progress<T>(message: Option<&str>, request: impl Future<Output = T>) -> T {
    let mut request = std::pin::pin!(request);
    if let Ok(result) = tokio::time::timeout(PROGRESS_AFTER, &mut request).await {
        return result;
    }
    message.filter(|_| io::stderr().is_terminal()).map(super::note);
    request.await
}

fn paint(line: &str) -> String {
    let mut line = line.to_owned();
    for (word, colour) in WORDS {
        if line.contains(word) {
            let bare = word.trim();
            let painted = word.replace(bare, &format!("\x1b[{colour}m{bare}\x1b[0m"));
            line = line.replacen(word, &painted, 1);
        }
    }
    if let Some((head, reason)) = line.split_once("reason=\"") {
        let (reason, end) = match reason.strip_suffix('\n') {
            Some(reason) => (reason, "\n"),
            None => (reason, ""),
        };
        line = format!("{head}\x1b[{YELLOW}mreason=\"{reason}\x1b[0m{end}");
    }
    line
}

/// Prints the page at an interval, until Ctrl-C or until standard output is closed. An error ends the command only at
/// the first attempt. Later errors are printed instead of the page, because the daemon may be restarting.
pub async fn watch(
    terminal: Terminal,
    every: Duration,
    mut page: impl AsyncFnMut() -> Result<String, Failure>,
) -> Outcome {
    let interrupt = signal(SignalKind::interrupt());
    let mut interrupt = interrupt.map_err(|e| failure!("cannot wait for Ctrl-C: {e}"))?;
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
        // The escape sequence clears the terminal.
        let before = if terminal.is_terminal { "\x1b[H\x1b[J" } else { "" };
        if super::try_out(&format!("{before}{text}")).is_err() {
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
    fn colours() {
        let terminal = |colour| Terminal {
            is_terminal: true,
            colour,
        };
        let text = "-> 10.0.0.1:6783  established fastdp n(k) mtu=1416\n\
                    -> 10.0.0.2:6783  failed      no, retry: never\n\
                    -> 10.0.0.3:6783  established sleeve n(k) mtu=1400, reason=\"no established way\"\n\
                    plain\n";
        assert_eq!(terminal(false).painted(text.to_owned()), text);
        let painted = terminal(true).painted(text.to_owned());
        let lines: Vec<&str> = painted.lines().collect();
        assert_eq!(
            lines[0],
            "-> 10.0.0.1:6783  \x1b[32mestablished\x1b[0m fastdp n(k) mtu=1416"
        );
        assert_eq!(
            lines[1],
            "-> 10.0.0.2:6783  \x1b[31mfailed\x1b[0m      no, retry: never"
        );
        assert!(lines[2].ends_with("mtu=1400, \x1b[33mreason=\"no established way\"\x1b[0m"));
        assert_eq!(lines[3], "plain");
    }

    #[tokio::test]
    async fn only_a_first_error_ends_the_watch() {
        let terminal = Terminal {
            is_terminal: false,
            colour: false,
        };
        let every = Duration::ZERO;
        let failure = Failure::new(1, "gone");
        let failing = watch(terminal, every, async || Err(Failure::new(1, "gone"))).await;
        assert_eq!(failing, Err(failure));

        let (mut turn, seen) = (0, tokio::sync::Notify::new());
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
