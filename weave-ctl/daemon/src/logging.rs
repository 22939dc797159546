//! Log format of Weave Net: `INFO: 2026/01/31 12:00:00.000000 message` (cli.md 5).

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Instant, SystemTime};

use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
use weave_mesh::sanitize::{STRANGER, printable};
use weave_types::calendar;

use super::log_limit::{Budget, LogLimiter, RATE, STRANGER_RATE};

/// Maximum length of a message, in bytes.
const MAX_LENGTH: usize = 2048;

/// Formatter that suppresses frequent lines, so that they do not fill the disk. Debug lines are never suppressed.
struct LineFormatter {
    limiter: Mutex<LogLimiter>,
    /// Budget of each log statement of the program.
    budgets: Mutex<HashMap<Identifier, Budget>>,
    started: Instant,
}

impl LineFormatter {
    /// Returns the remarks to append to a line; `None` if the line is suppressed.
    fn admit(&self, statement: &Metadata<'_>, line: &str) -> Option<String> {
        let mut remarks = String::new();
        if *statement.level() > tracing::Level::INFO {
            return Some(remarks);
        }
        let now = self.started.elapsed();
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        let times = limiter.count(now, line)?;
        if times > LogLimiter::ALWAYS_LOGGED {
            remarks += &format!(" ({times} times so far)");
        }
        let rate = if statement.target() == STRANGER {
            STRANGER_RATE
        } else {
            RATE
        };
        let mut budgets = self.budgets.lock().unwrap_or_else(PoisonError::into_inner);
        let suppressed = budgets.entry(statement.callsite()).or_default().take(now, rate)?;
        if suppressed > 0 {
            remarks += &format!(" ({suppressed} similar lines were suppressed)");
        }
        Some(remarks)
    }
}

impl<S, N> FormatEvent<S, N> for LineFormatter
where
    S: Subscriber + for<'a> LookupSpan<'a>,
    N: for<'a> FormatFields<'a> + 'static,
{
    fn format_event(
        &self,
        _: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let level = match *event.metadata().level() {
            tracing::Level::ERROR => "ERRO",
            tracing::Level::WARN => "WARN",
            tracing::Level::INFO => "INFO",
            tracing::Level::DEBUG | tracing::Level::TRACE => "DEBU",
        };
        let mut fields = Fields::default();
        event.record(&mut fields);
        // Keeps each event on one line, even if a peer sent a text with line breaks.
        let line = format!(" {}{}", fields.message, fields.others).replace(['\n', '\r'], " | ");
        let mut line = printable(line.as_bytes()).into_owned();
        line.truncate(line.floor_char_boundary(MAX_LENGTH));
        let Some(remarks) = self.admit(event.metadata(), &line) else {
            return Ok(());
        };
        let time = calendar::log_time(SystemTime::now());
        writeln!(writer, "{level}: {time}{line}{remarks}")
    }
}

#[derive(Default)]
struct Fields {
    message: String,
    others: String,
}

impl Visit for Fields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message = format!("{value:?}");
        } else {
            self.others.push_str(&format!(" {}={value:?}", field.name()));
        }
    }
}

/// Starts logging to standard error.
pub(crate) fn init(level: LevelFilter) {
    let subscriber = tracing_subscriber::fmt()
        // Internal errors would go to standard error too, and panic when the log's disk is full.
        .log_internal_errors(false)
        .event_format(LineFormatter {
            limiter: Mutex::default(),
            budgets: Mutex::default(),
            started: Instant::now(),
        })
        .with_writer(io::stderr)
        .with_max_level(level)
        .finish();
    // Fails if a test starts a second daemon in one process.
    let _ = tracing::subscriber::set_global_default(subscriber);
}
