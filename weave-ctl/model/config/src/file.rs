//! The configuration file: TOML without sections, whose keys are the names of the flags.
//!
//! `load` checks that only root can change the file, and parses it into a `Layer`. `template`
//! generates an example file that documents every option.

use std::path::Path;

use serde_json::Value;
use toml::de::{DeTable, DeValue};
use weave_types::text::Append as _;

use crate::{ConfigProblem, Error, Layer, OptionOrigin, schema};

/// Path of the file, unless `WEAVE_CONFIG` names another.
pub const DEFAULT_PATH: &str = "/etc/weave/config.toml";
/// Width of the template's comments, in characters.
const WIDTH: usize = 80;
const HEADER: &str = "\
## Configuration of weave. To change an option, remove the # before it, then run:
##
##     weave options check && weave restart
##
## Flags and environment variables override this file. 'weave options' shows
## where each value comes from.
";

/// Creates the error for a line of the file, or for the whole file if `line` is 0.
#[must_use]
pub fn error_at(path: &Path, line: usize, problem: ConfigProblem) -> Error {
    Error {
        origin: OptionOrigin::File {
            path: path.to_owned(),
            line,
        },
        problem,
    }
}

/// Returns the number of the line that contains a byte offset, counting from 1.
fn line_at(text: &str, offset: usize) -> usize {
    1 + text
        .bytes()
        .take(offset)
        .filter(|byte| *byte == b'\n')
        .count()
}

/// Parses the content of a configuration file. The `path` appears in errors, and as the origin of
/// each value.
///
/// ```
/// use std::path::Path;
///
/// let path = Path::new("/etc/weave/config.toml");
/// assert!(weave_config::file::parse("mtu = 1376", path).is_ok());
/// assert!(weave_config::file::parse("mut = 1376", path).is_err());
/// ```
///
/// # Errors
/// The first problem in the text, with its line.
pub fn parse(text: &str, path: &Path) -> Result<Layer, Error> {
    let table = DeTable::parse(text).map_err(|error| {
        let line = error.span().map_or(0, |span| line_at(text, span.start));
        // Use only the short message: the full one quotes the line, which may contain a secret.
        error_at(
            path,
            line,
            ConfigProblem::Syntax(error.message().to_owned()),
        )
    })?;
    let mut entries: Vec<_> = table.get_ref().iter().collect();
    entries.sort_by_key(|(key, _)| key.span().start);

    let mut layer = Layer::default();
    for (key, value) in entries {
        let line = line_at(text, key.span().start);

        let texts = match value.get_ref() {
            DeValue::Array(items) => items.iter().map(|item| scalar(item.get_ref())).collect(),
            other => scalar(other).map(|text| vec![text]),
        };
        let texts = texts.ok_or_else(|| error_at(path, line, ConfigProblem::Section))?;
        layer.set(
            key.get_ref(),
            &texts,
            OptionOrigin::File {
                path: path.to_owned(),
                line,
            },
        )?;
    }

    Ok(layer)
}

fn scalar(value: &DeValue<'_>) -> Option<String> {
    match value {
        DeValue::String(text) => Some(text.to_string()),
        DeValue::Integer(number) => Some(number.to_string()),
        DeValue::Float(number) => Some(number.to_string()),
        DeValue::Boolean(flag) => Some(flag.to_string()),
        DeValue::Datetime(time) => Some(time.to_string()),
        DeValue::Array(_) | DeValue::Table(_) => None,
    }
}

/// Returns a file in which every option is described and commented out, with its default or a placeholder.
#[must_use]
pub fn template() -> String {
    let defaults = schema::defaults();
    let mut text = HEADER.to_owned();
    let mut heading = None;

    for (key, arg) in schema::options() {
        if heading != arg.get_help_heading() {
            heading = arg.get_help_heading();
            write!(
                text,
                "\n{:#<WIDTH$}\n",
                format!("#### {} ", heading.unwrap_or_default())
            );
        }

        let value = match defaults.get(key) {
            Some(Value::Null) if schema::is_boolean(arg) => true.into(),
            Some(Value::Null) | None => arg.get_value_names().unwrap_or_default().join(" ").into(),
            Some(default) => default.clone(),
        };
        let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
        write!(text, "\n{}#{key} = {value}\n", comment(&help));
    }

    text
}

fn comment(text: &str) -> String {
    let mut lines = String::new();
    let mut line = String::from("##");

    for word in text.split_whitespace() {
        if line.len() + 1 + word.len() > WIDTH {
            writeln!(lines, "{line}");
            line.truncate("##".len());
        }
        write!(line, " {word}");
    }

    format!("{lines}{line}\n")
}
