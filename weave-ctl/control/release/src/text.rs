//! Text in Compose's models and in messages.

use sha2::{Digest as _, Sha256};

/// Returns a short hash of `text`, which lets a later run detect changes.
#[must_use]
pub fn checksum(text: &str) -> String {
    data_encoding::HEXLOWER.encode(&Sha256::digest(text.as_bytes())[..8])
}

/// Returns the text that a string of a model stands for. Compose doubles each `$`, so that it can
/// read its own output.
#[must_use]
pub fn unescape(text: &str) -> String {
    text.replace("$$", "$")
}

/// Returns the string of a model that stands for a text.
#[must_use]
pub fn escape(text: &str) -> String {
    text.replace('$', "$$")
}

/// Formats a name from the project for use in a message. Anything but a single word is quoted and
/// truncated, so that a malicious project cannot imitate weave's own advice.
#[must_use]
pub fn quoted(name: &str) -> String {
    const MAX_CHARACTERS: usize = 80;

    if name
        .chars()
        .all(|c| c.is_alphanumeric() || "-_./:@".contains(c))
    {
        return name.to_owned();
    }

    format!(
        "{:?}",
        name.chars().take(MAX_CHARACTERS).collect::<String>()
    )
}

/// Joins names for a message.
pub fn join<'a>(names: impl IntoIterator<Item = &'a String>, separator: &str) -> String {
    let names: Vec<_> = names.into_iter().map(String::as_str).collect();

    names.join(separator)
}
