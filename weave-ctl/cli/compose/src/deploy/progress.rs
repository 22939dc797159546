//! Shows the steps that the servers are taking.
//!
//! A terminal gets one line for each, which changes until the step ends. A log gets plain lines.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use indicatif::{DecimalBytes, MultiProgress, ProgressBar, ProgressFinish, ProgressStyle};
use weave_client::output::{note, plain};

use super::protocol::Report;
use crate::Failure;

const FRAME_TIME: Duration = Duration::from_millis(100);
/// Time from which a minor step stays on a terminal.
const NOTICEABLE: Duration = Duration::from_secs(1);
/// Time until a log's first line about a step that goes on, and between later ones.
const FIRST_LOG_LINE: Duration = Duration::from_secs(3);
const LOG_INTERVAL: Duration = Duration::from_secs(10);

static LINES: LazyLock<MultiProgress> = LazyLock::new(MultiProgress::new);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Prominence {
    Major,
    /// The step only leaves a line if it takes a while.
    Minor,
}

/// Prints a line above those of the steps that are under way.
pub(super) fn say(line: &str) {
    LINES.suspend(|| note(line));
}

/// A step that one server takes.
#[derive(Clone)]
pub(super) struct Activity(ProgressBar);

impl Default for Activity {
    fn default() -> Self {
        Self(ProgressBar::hidden().with_finish(ProgressFinish::AndClear))
    }
}

impl Activity {
    pub fn report(&self, host: &str, report: Report) {
        match report {
            Report::Note(line) => say(&format!("{host}: {line}")),
            Report::Status(status) => self.set_status(&status),
            Report::Bytes { done, total } => self.set_bytes(done, total),
        }
    }

    pub fn set_status(&self, status: &str) {
        self.0.set_message(plain(status.as_bytes()));
    }

    pub fn set_bytes(&self, done: u64, total: u64) {
        if total > 0 {
            self.0.set_length(total);
            self.0
                .set_message(format!("{} of {}", DecimalBytes(done), DecimalBytes(total)));
        }
    }

    /// Shows the step for as long as `work` takes.
    pub async fn show<T>(
        self,
        title: &str,
        prominence: Prominence,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        if LINES.is_hidden() {
            return tokio::select! {
                biased;
                never = self.log(title, prominence) => never,
                result = work => result,
            };
        }

        let line = TerminalLine::new(&self.0, title);
        let result = work.await;
        drop(line);

        let time = self.0.elapsed();
        if prominence == Prominence::Major || time >= NOTICEABLE {
            let mark = if result.is_ok() { '✓' } else { '✗' };
            let size = self
                .0
                .length()
                .map(|total| format!(", {}", DecimalBytes(total)));
            say(&format!(
                "{mark} {:>5.1}s {title}{}",
                time.as_secs_f64(),
                size.unwrap_or_default()
            ));
        }
        result
    }

    async fn log<Never>(&self, title: &str, prominence: Prominence) -> Never {
        let start = Instant::now();
        if prominence == Prominence::Major {
            note(title);
        }

        tokio::time::sleep(if prominence == Prominence::Major {
            LOG_INTERVAL
        } else {
            FIRST_LOG_LINE
        })
        .await;
        loop {
            let line = format!(
                "  {title}, for {} s: {}",
                start.elapsed().as_secs(),
                self.0.message()
            );
            note(line.trim_end_matches([':', ' ']));
            tokio::time::sleep(LOG_INTERVAL).await;
        }
    }
}

/// A step's line on the terminal. Dropping it removes the line, so that Ctrl-C does too.
struct TerminalLine(ProgressBar);

impl TerminalLine {
    fn new(bar: &ProgressBar, title: &str) -> Self {
        let style =
            ProgressStyle::with_template("{spinner} {elapsed:>6} {prefix}  {wide_msg:.dim}");
        let bar = LINES.add(bar.clone());

        bar.set_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner()));
        bar.set_prefix(plain(title.as_bytes()));
        bar.enable_steady_tick(FRAME_TIME);
        Self(bar)
    }
}

impl Drop for TerminalLine {
    fn drop(&mut self) {
        self.0.finish_and_clear();
        LINES.remove(&self.0);
    }
}
