//! Errors of commands: exit status and text (cli.md 1.2, 1.3).

use std::io::IsTerminal as _;

use super::terminal::wording;
use super::usage;

/// Formats a [`Failure`] with the usual exit status, like `anyhow!`.
macro_rules! failure {
    ($($text:tt)+) => {
        $crate::Failure::error(format!($($text)+))
    };
}

/// Returns early with a [`failure!`].
macro_rules! bail {
    ($($text:tt)+) => {
        return Err(failure!($($text)+))
    };
}

/// Exit status and error message of a failed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Exit status; 0 after help was requested.
    pub code: u8,
    /// Message for standard error, printed with a newline; nothing is printed if it is empty.
    pub text: String,
    /// Shorter message for a terminal.
    brief: Option<String>,
}

/// Result of a command.
pub type Outcome = Result<(), Failure>;

impl Failure {
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            brief: None,
        }
    }

    /// Failure with the usual exit status, 1.
    pub fn error(text: impl std::fmt::Display) -> Self {
        Self::new(1, text.to_string())
    }

    /// Changes the exit status.
    #[must_use]
    pub fn with_code(self, code: u8) -> Self {
        Self { code, ..self }
    }

    /// Failure that prints nothing.
    #[must_use]
    pub fn silent(code: u8) -> Self {
        Self::new(code, "")
    }

    /// Error about wrong arguments: the reason, if any, with its newline, followed by the whole usage text.
    #[must_use]
    pub fn usage(reason: &str) -> Self {
        let hint = "'weave help' lists the commands, 'weave <command> --help' explains one.";
        Self {
            brief: (!reason.is_empty()).then(|| format!("{}\n\n{hint}", reason.trim_end())),
            ..Self::new(1, format!("{reason}{}", usage::text()))
        }
    }

    pub(super) fn print(&self) {
        let text = self.shown(std::io::stderr().is_terminal());
        if !text.is_empty() {
            super::note(text.trim_end_matches('\n'));
        }
    }

    /// Text as printed. At a terminal the usage text is left out, because it would scroll the reason out of sight.
    fn shown(&self, terminal: bool) -> String {
        match &self.brief {
            Some(brief) if terminal => brief.clone(),
            _ => self.text.clone(),
        }
    }
}

impl From<weave_endpoints::Error> for Failure {
    fn from(error: weave_endpoints::Error) -> Self {
        Self::new(1, error.to_string())
    }
}

impl From<weave_config::Error> for Failure {
    fn from(error: weave_config::Error) -> Self {
        Self::error(error)
    }
}

impl From<weave_linux::NetError> for Failure {
    fn from(error: weave_linux::NetError) -> Self {
        let for_people = "There is no such interface of weave on this host; 'weave ps' lists them.";
        match error {
            weave_linux::NetError::NotAttached => Self::error(wording(&*error.to_string(), for_people)),
            _ => Self::error(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_terminal_gets_the_short_usage_text() {
        let failure = Failure::usage("no such thing\n\n");
        assert_eq!(failure.shown(false), failure.text);
        let short = failure.shown(true);
        assert!(short.starts_with("no such thing\n\n'weave help'"), "{short}");
        assert_eq!(Failure::usage("").shown(true), usage::text());
        assert_eq!(Failure::new(1, "why").shown(true), "why");
    }
}
