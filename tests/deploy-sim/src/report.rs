//! What a run has done.

use std::collections::BTreeMap;
use std::fmt::{self, Debug, Write};

/// A line for each thing that has happened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Trace {
    lines: Vec<String>,
    is_open: bool,
}

impl Trace {
    /// Returns a trace that keeps its lines. The default one saves the time for writing them.
    #[must_use]
    pub fn kept() -> Self {
        Self {
            lines: Vec::new(),
            is_open: true,
        }
    }

    pub(crate) fn add(&mut self, line: impl FnOnce() -> String) {
        if self.is_open {
            self.lines.push(line());
        }
    }

    /// Leaves out all that follows.
    pub(crate) fn close(&mut self) {
        self.is_open = false;
    }
}

impl fmt::Display for Trace {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut lines = self.lines.iter();

        lines.try_for_each(|line| writeln!(formatter, "{line}"))
    }
}

/// How often each kind of thing has happened, under keys such as `refusal Downgrade`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Coverage(pub BTreeMap<String, u64>);

impl Coverage {
    /// Counts a value of an enum under the name of its variant.
    pub(crate) fn count(&mut self, group: &str, value: &impl Debug) {
        let mut key = FirstWord(format!("{group} "));

        // The error only says that the word has ended.
        write!(key, "{value:?}").unwrap_or(());
        *self.0.entry(key.0).or_default() += 1;
    }

    pub fn add(&mut self, other: Self) {
        for (key, count) in other.0 {
            *self.0.entry(key).or_default() += count;
        }
    }
}

/// Ends the formatting of a value after its first word.
struct FirstWord(String);

impl Write for FirstWord {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        if !text.chars().all(char::is_alphanumeric) {
            return Err(fmt::Error);
        }

        self.0.push_str(text);
        Ok(())
    }
}
