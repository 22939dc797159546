//! Quoting for output that a shell evaluates or substitutes into a command line. Values without
//! special characters are printed unquoted, as Weave Net did.

use crate::Failure;

/// Returns whether a character needs no quoting in the value of a shell assignment. Brackets are
/// included because they enclose IPv6 addresses.
fn is_plain(c: char) -> bool {
    c.is_alphanumeric() || "%+,-./:=@[]_".contains(c)
}

/// Quotes the value of an assignment for `eval`.
#[must_use]
pub fn quote(value: &str) -> String {
    if value.chars().all(is_plain) {
        return value.to_owned();
    }

    // In `eval $(weave env)`, the shell expands globs before `eval` interprets any quotes, so a
    // quoted `*` could still match file names. Escape each special character with a backslash
    // instead.
    value
        .chars()
        .map(|c| match c {
            '\n' => "'\n'".to_owned(),
            c if is_plain(c) && c != '[' => c.to_string(),
            c => format!("\\{c}"),
        })
        .collect()
}

/// Quotes a command argument. Unlike the value of an assignment, an argument also needs quotes if
/// it is empty or could be read as a glob.
#[must_use]
pub fn quote_argument(value: &str) -> String {
    if !value.is_empty() && value.chars().all(|c| is_plain(c) && c != '[') {
        return value.to_owned();
    }

    format!("'{}'", value.replace('\'', r"'\''"))
}

/// Checks that a value is safe to print for `$(…)` substitution, where quoting has no effect.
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
