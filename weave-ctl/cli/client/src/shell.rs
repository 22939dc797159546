//! Output that a shell evaluates, or substitutes into a command line. Ordinary values stay as Weave
//! Net prints them.

use crate::Failure;

/// Returns whether no shell gives the character a meaning within a value. Brackets enclose IPv6
/// addresses.
fn is_plain(c: char) -> bool {
    c.is_alphanumeric() || "%+,-./:=@[]_".contains(c)
}

/// Quotes the value of an assignment for `eval`.
#[must_use]
pub fn quote(value: &str) -> String {
    if value.chars().all(is_plain) {
        return value.to_owned();
    }

    // `eval $(weave env)` expands patterns before it sees quotes. With a backslash before each
    // special character, no word is a pattern for the names of arbitrary files, as it would be
    // between quotes.
    value
        .chars()
        .map(|c| match c {
            '\n' => "'\n'".to_owned(),
            c if is_plain(c) && c != '[' => c.to_string(),
            c => format!("\\{c}"),
        })
        .collect()
}

/// Quotes an argument of a command, which unlike the value of an assignment must not be empty, or a
/// pattern.
#[must_use]
pub fn quote_argument(value: &str) -> String {
    if !value.is_empty() && value.chars().all(|c| is_plain(c) && c != '[') {
        return value.to_owned();
    }

    format!("'{}'", value.replace('\'', r"'\''"))
}

/// Checks a value for `$(…)`, where quotes have no effect.
///
/// # Errors
/// Fails if the value could become several arguments, or a command.
pub fn word(value: &str) -> Result<&str, Failure> {
    if !value.chars().all(is_plain) {
        bail!(
            "{value:?} cannot be passed on by a shell: choose a value without spaces and special characters"
        );
    }
    Ok(value)
}
