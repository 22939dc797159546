//! Log format of Weave Net: `INFO: 2026/01/31 12:00:00.000000 message` (cli.md 5).

use std::fmt;
use std::io;
use std::sync::{Mutex, PoisonError};
use std::time::{Instant, SystemTime};

use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::registry::LookupSpan;
use weave_types::calendar;

use super::log_limit::LogLimiter;

/// Formatter that suppresses frequently repeated lines, so that they do not fill the disk. Debug lines are never
/// suppressed.
struct LineFormatter {
    limiter: Mutex<LogLimiter>,
    started: Instant,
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
        let is_debug = *event.metadata().level() > tracing::Level::INFO;
        let mut limiter = self.limiter.lock().unwrap_or_else(PoisonError::into_inner);
        let times = limiter.count(self.started.elapsed(), &line);
        let Some(times) = times.or(is_debug.then_some(1)) else {
            return Ok(());
        };
        let again = if times > LogLimiter::ALWAYS_LOGGED {
            format!(" ({times} times so far)")
        } else {
            String::new()
        };
        let time = calendar::log_time(SystemTime::now());
        writeln!(writer, "{level}: {time}{line}{again}")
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
            started: Instant::now(),
        })
        .with_writer(io::stderr)
        .with_max_level(level)
        .finish();
    // Fails if a test starts a second daemon in one process.
    let _ = tracing::subscriber::set_global_default(subscriber);
}
