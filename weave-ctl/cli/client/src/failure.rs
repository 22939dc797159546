//! Errors of commands: exit status and text (cli.md 1.2, 1.3).

use super::output::wording;

/// Formats a [`Failure`] with the usual exit status, like `anyhow!`.
#[macro_export]
macro_rules! failure {
    ($($text:tt)+) => {
        $crate::Failure::error(format!($($text)+))
    };
}

/// Returns early with a [`failure!`].
#[macro_export]
macro_rules! bail {
    ($($text:tt)+) => {
        return Err($crate::failure!($($text)+))
    };
}

/// Exit status and error message of a failed command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    /// Exit status; 0 after help was requested.
    pub code: u8,
    /// Message for standard error, printed with a newline; nothing is printed if it is empty.
    pub text: String,
}

/// Result of a command.
pub type Outcome = Result<(), Failure>;

impl Failure {
    /// Failure with this exit status and message.
    pub fn new(code: u8, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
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

    /// Prints the message on standard error.
    pub fn print(&self) {
        if !self.text.is_empty() {
            super::note(self.text.trim_end_matches('\n'));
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

impl From<weave_container_net::ContainerError> for Failure {
    fn from(error: weave_container_net::ContainerError) -> Self {
        match error {
            weave_container_net::ContainerError::Net(error) => error.into(),
            error => Self::error(error),
        }
    }
}

impl From<weave_netlink::NetError> for Failure {
    fn from(error: weave_netlink::NetError) -> Self {
        let for_people = "There is no such interface of weave on this host; 'weave ps' lists them.";
        match error {
            weave_netlink::NetError::NotAttached => {
                Self::error(wording(&*error.to_string(), for_people))
            }
            _ => Self::error(error),
        }
    }
}

/// Returns a "Did you mean" line from clap's suggestion, or an empty string if there is none.
pub fn suggestion(error: Option<&clap::Error>) -> String {
    use clap::error::{ContextKind, ContextValue};

    let kinds = [
        ContextKind::SuggestedSubcommand,
        ContextKind::SuggestedArg,
        ContextKind::SuggestedValue,
    ];
    let similar = kinds.into_iter().find_map(|kind| match error?.get(kind)? {
        ContextValue::String(text) => Some(text.clone()),
        ContextValue::Strings(texts) => texts.last().cloned(),
        _ => None,
    });

    similar.map_or(String::new(), |similar| {
        format!("Did you mean '{similar}'?\n")
    })
}
