//! Formats the daemon's log, either as Weave Net's lines, `INFO: 2026/01/31 12:00:00.000000
//! message` (cli.md 5), or as one JSON object per line. `LineFormatter` also applies the rate
//! limits, and records errors for `weave doctor`.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::path::PathBuf;
use std::time::{Instant, SystemTime};

use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use tracing::callsite::Identifier;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id};
use tracing::{Event, Metadata, Subscriber};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt as _};
use tracing_subscriber::registry::LookupSpan;
use weave_config::LogFormat;
use weave_mesh::sanitize::{STRANGER, printable};
use weave_node::RequestError;
use weave_types::calendar;

use super::log_limit::{LogBudget, LogLimiter, RATE, STRANGER_RATE};

/// Maximum length of a message, in bytes.
const MAX_LENGTH: usize = 2048;

/// Formatter that suppresses frequent lines, so that they do not fill the disk. Debug lines are
/// never suppressed.
struct LineFormatter {
    format: LogFormat,
    /// Whether each line begins with its priority, which the journal removes.
    is_for_journal: bool,
    /// Directory in which the latest error is recorded.
    run_dir: Option<PathBuf>,
    limiter: Mutex<LogLimiter>,
    /// Budget of each log statement of the program.
    budgets: Mutex<HashMap<Identifier, LogBudget>>,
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
        let mut limiter = self.limiter.lock();
        let times = limiter.count(now, line)?;
        if times > LogLimiter::ALWAYS_LOGGED {
            remarks += &format!(" ({times} times so far)");
        }

        let rate = if statement.target() == STRANGER {
            STRANGER_RATE
        } else {
            RATE
        };
        let mut budgets = self.budgets.lock();
        let suppressed = budgets
            .entry(statement.callsite())
            .or_default()
            .take(now, rate)?;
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
        context: &FmtContext<'_, S, N>,
        mut writer: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        let mut fields = LogFields::default();
        event.record(&mut fields);
        let severity = fields.severity(*event.metadata().level());

        // The priorities are those of sd-daemon(3). Debug lines keep the default, as a journal may
        // discard lower ones.
        let (level, priority) = match severity {
            tracing::Level::ERROR => ("ERRO", "<3>"),
            tracing::Level::WARN => ("WARN", "<4>"),
            tracing::Level::INFO => ("INFO", ""),
            tracing::Level::DEBUG | tracing::Level::TRACE => ("DEBU", ""),
        };

        let LogFields(mut fields) = fields;
        let message = fields
            .remove("message")
            .as_ref()
            .map(plain)
            .unwrap_or_default();

        let mut spans = Vec::new();
        for span in context.event_scope().into_iter().flatten() {
            spans.insert(0, span.name());
            for (name, value) in span
                .extensions()
                .get::<LogFields>()
                .into_iter()
                .flat_map(|fields| &fields.0)
            {
                fields.entry(name).or_insert_with(|| value.clone());
            }
        }

        let line = text_line(&message, &fields);
        let Some(remarks) = self.admit(event.metadata(), &line) else {
            return Ok(());
        };

        if *event.metadata().level() == tracing::Level::ERROR
            && let Some(run_dir) = &self.run_dir
        {
            crate::last_error::record(run_dir, &line);
        }

        if self.is_for_journal {
            writer.write_str(priority)?;
        }
        match self.format {
            LogFormat::Text => writeln!(
                writer,
                "{level}: {} {line}{remarks}",
                calendar::log_time(SystemTime::now())
            ),
            LogFormat::Json => {
                let object = json!({
                    "time": calendar::rfc3339(SystemTime::now()),
                    "level": severity.as_str(),
                    "target": event.metadata().target(),
                    "message": message + &remarks,
                    "spans": spans,
                    "fields": fields,
                });
                writeln!(writer, "{object}")
            }
        }
    }
}

/// Returns `MESSAGE: ERROR NAME=VALUE…`.
fn text_line(message: &str, fields: &Map<String, Value>) -> String {
    let mut line = message.to_owned();
    if let Some(error) = fields.get("error") {
        line += &format!(": {}", plain(error));
    }
    for (name, value) in fields.iter().filter(|(name, _)| *name != "error") {
        line += &format!(" {name}={}", plain(value));
    }

    line.truncate(line.floor_char_boundary(MAX_LENGTH));
    line
}

fn plain(value: &Value) -> String {
    value
        .as_str()
        .map_or_else(|| value.to_string(), str::to_owned)
}

/// Fields of an event or a span.
#[derive(Default)]
struct LogFields(Map<String, Value>);

impl LogFields {
    /// Returns the level at which to log an event with these fields. A warning about a request that
    /// failed only because the daemon is stopping is downgraded to info.
    fn severity(&self, level: tracing::Level) -> tracing::Level {
        let error = self
            .0
            .get("error")
            .and_then(Value::as_str)
            .unwrap_or_default();
        if level == tracing::Level::WARN && error.ends_with(&RequestError::Stopping.to_string()) {
            return tracing::Level::INFO;
        }
        level
    }
}

impl Visit for LogFields {
    fn record_str(&mut self, field: &Field, value: &str) {
        // Keeps each event on one line, even if a peer sent a text with line breaks.
        let mut text = printable(value.replace(['\n', '\r'], " | ").as_bytes()).into_owned();
        text.truncate(text.floor_char_boundary(MAX_LENGTH));
        self.0.insert(field.name().to_owned(), text.into());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.record_str(field, &format!("{value:?}"));
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.0.insert(field.name().to_owned(), value.into());
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.0.insert(field.name().to_owned(), value.into());
    }
}

/// Keeps the [`LogFields`] of each span for the events inside it.
struct SpanFields;

impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for SpanFields {
    fn on_new_span(&self, attributes: &Attributes<'_>, id: &Id, context: Context<'_, S>) {
        let mut fields = LogFields::default();
        attributes.record(&mut fields);
        if let Some(span) = context.span(id) {
            span.extensions_mut().insert(fields);
        }
    }
}

/// Returns whether standard error is connected to the journal. Child processes inherit
/// `JOURNAL_STREAM` even if their output is redirected, so its value is compared with the actual
/// stream, as systemd.exec(5) recommends.
fn is_stderr_the_journal() -> bool {
    let Ok(stderr) = nix::sys::stat::fstat(io::stderr()) else {
        return false;
    };
    let stream = format!("{}:{}", stderr.st_dev, stderr.st_ino);
    std::env::var("JOURNAL_STREAM") == Ok(stream)
}

/// Starts logging to standard error. With `run_dir`, errors also go to [`crate::last_error`].
pub(crate) fn init(level: LevelFilter, format: LogFormat, run_dir: Option<PathBuf>) {
    let subscriber = tracing_subscriber::fmt()
        // Don't report internal errors. They would go to standard error too, and cause a panic when
        // the log's disk is full.
        .log_internal_errors(false)
        .event_format(LineFormatter {
            format,
            is_for_journal: is_stderr_the_journal(),
            run_dir,
            limiter: Mutex::default(),
            budgets: Mutex::default(),
            started: Instant::now(),
        })
        .with_writer(io::stderr)
        .with_max_level(level)
        .finish()
        .with(SpanFields);
    #[expect(
        clippy::let_underscore_must_use,
        reason = "it is set already only if a test starts a second daemon"
    )]
    let _ = tracing::subscriber::set_global_default(subscriber);
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn a_request_that_the_daemons_end_cuts_off_is_no_warning() {
        let stopping = weave_endpoints::Error::from(RequestError::Stopping);
        for (error, level, expected) in [
            (stopping.to_string(), Level::WARN, Level::INFO),
            (
                format!("cannot attach: {stopping}"),
                Level::WARN,
                Level::INFO,
            ),
            (stopping.to_string(), Level::DEBUG, Level::DEBUG),
            (
                RequestError::Cancelled.to_string(),
                Level::WARN,
                Level::WARN,
            ),
        ] {
            let fields = LogFields(Map::from_iter([("error".to_owned(), error.into())]));
            assert_eq!(fields.severity(level), expected);
        }
    }
}
