//! Keys, defaults and parsers of the options, derived from [`Config`]. Values from all sources pass
//! the same parsers.

use std::any::TypeId;
use std::error::Error as _;
use std::sync::LazyLock;

use clap::error::{ContextKind, ContextValue};
use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches as _, ValueHint};
use serde_json::{Map, Value};

use crate::{Config, ConfigProblem, InvalidDuration};

/// Lowest Jaro similarity at which a key is suggested, as in clap.
const MIN_SIMILARITY: f64 = 0.7;

static DEFINITION: LazyLock<Command> =
    LazyLock::new(|| Config::augment_args(Command::new("weave").no_binary_name(true)));

/// Text that is not a boolean in Go's syntax.
#[derive(Debug, thiserror::Error)]
#[error("invalid syntax")]
pub struct NotBoolean;

/// Parses a boolean as Weave Net does.
///
/// # Errors
/// If the text is not `true`, `false`, or one of Go's other spellings.
pub fn boolean(text: &str) -> Result<bool, NotBoolean> {
    weave_types::boolean(text).ok_or(NotBoolean)
}

/// Makes a boolean flag accept both `--flag` and `--flag=false` (cli.md 5). Other arguments stay as they are.
#[must_use]
pub fn accept_boolean_value(mut arg: Arg) -> Arg {
    if !is_boolean(&arg) {
        return arg;
    }

    if matches!(arg.get_action(), ArgAction::SetTrue) && arg.get_default_values().is_empty() {
        arg = arg.default_value("false").hide_default_value(true);
    }

    arg.action(ArgAction::Set)
        .value_name("BOOL")
        .num_args(0..=1)
        .require_equals(true)
        .default_missing_value("true")
        .value_parser(boolean)
}

/// Returns all options with their keys, in the order of their definition.
pub(crate) fn options() -> impl Iterator<Item = (&'static str, &'static Arg)> {
    DEFINITION
        .get_arguments()
        .filter_map(|arg| Some((arg.get_long()?, arg)))
}

pub(crate) fn find(key: &str) -> Result<&'static Arg, ConfigProblem> {
    if let Some((_, arg)) = options().find(|(known, _)| *known == key) {
        return Ok(arg);
    }
    if let Some((file_key, _)) =
        options().find(|(known, _)| known.strip_suffix("-file") == Some(key))
    {
        return Err(ConfigProblem::Secret { file_key });
    }

    let best = options()
        .map(|(known, _)| (strsim::jaro(known, key), known))
        .filter(|(score, _)| *score > MIN_SIMILARITY)
        .max_by(|a, b| a.0.total_cmp(&b.0));
    Err(ConfigProblem::UnknownKey {
        key: key.to_owned(),
        similar: best.map(|(_, known)| known),
    })
}

/// Returns the key of the option that a user calls `name` or `--name`.
///
/// # Errors
/// If there is no such option.
pub fn key_of(name: &str) -> Result<&str, ConfigProblem> {
    let key = name.trim_start_matches('-');
    find(key).map(|_| key)
}

pub(crate) fn is_boolean(arg: &Arg) -> bool {
    arg.get_value_parser().type_id() == TypeId::of::<bool>()
}

pub(crate) fn is_list(arg: &Arg) -> bool {
    matches!(arg.get_action(), ArgAction::Append)
}

pub(crate) fn is_path(arg: &Arg) -> bool {
    matches!(
        arg.get_value_hint(),
        ValueHint::AnyPath | ValueHint::FilePath
    )
}

/// Returns the value of every option in `matches`, by key; null for one that is not set and has no default.
pub(crate) fn values(matches: &ArgMatches) -> Map<String, Value> {
    match Config::from_arg_matches(matches).map(serde_json::to_value) {
        Ok(Ok(Value::Object(values))) => values,
        // This can't happen, because no option is required and all values are valid UTF-8.
        _ => Map::new(),
    }
}

/// Returns the default of every option, by key.
#[expect(
    clippy::disallowed_methods,
    reason = "parsing no arguments cannot fail"
)]
pub(crate) fn defaults() -> &'static Map<String, Value> {
    static DEFAULTS: LazyLock<Map<String, Value>> = LazyLock::new(|| {
        let matches = DEFINITION.clone().try_get_matches_from(None::<&str>);
        matches.as_ref().map(values).unwrap_or_default()
    });
    &DEFAULTS
}

/// Parses the value of an option. Several `texts` are the items of a list.
pub(crate) fn parse(key: &str, texts: &[String]) -> Result<Value, ConfigProblem> {
    let arg = find(key)?;
    let joined = texts.join(",");
    let items = if is_list(arg) {
        texts
    } else {
        std::slice::from_ref(&joined)
    };

    let flags = items.iter().map(|text| format!("--{key}={text}"));
    match DEFINITION.clone().try_get_matches_from(flags) {
        Ok(matches) => Ok(values(&matches).remove(key).unwrap_or_default()),
        Err(error) => Err(ConfigProblem::InvalidValue {
            key: key.to_owned(),
            hint: hint(arg, &error),
            value: joined,
        }),
    }
}

/// If `error` is about an option with a fixed set of values, returns a hint that lists them.
#[must_use]
pub fn choices_hint(error: &clap::Error) -> Option<String> {
    let ContextValue::Strings(choices) = error.get(ContextKind::ValidValue)? else {
        return None;
    };
    let (last, others) = choices.split_last()?;
    Some(format!("use {} or {last}", others.join(", ")))
}

/// Says which values an option takes.
fn hint(arg: &Arg, error: &clap::Error) -> String {
    if is_boolean(arg) {
        return "use true or false".to_owned();
    }
    if error
        .source()
        .is_some_and(|cause| cause.is::<InvalidDuration>())
    {
        return "use a number with the unit ms, s, m, h or d, such as 90s or 7d".to_owned();
    }
    if let Some(hint) = choices_hint(error) {
        return hint;
    }

    let cause = error
        .source()
        .map_or_else(|| "it must not be empty".to_owned(), ToString::to_string);
    match arg.get_default_values() {
        [default] if !default.is_empty() => {
            format!("{cause}; the default is {}", default.display())
        }
        _ => cause,
    }
}
