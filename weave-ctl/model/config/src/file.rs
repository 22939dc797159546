//! The configuration file: TOML without sections, whose keys are the names of the flags.

use std::fmt::Write as _;
use std::fs::Metadata;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use serde_json::Value;
use toml::de::{DeTable, DeValue};
use weave_types::paths::absolute;

use crate::{ConfigProblem, Error, Layer, OptionOrigin, schema};

/// Path of the file, unless `WEAVE_CONFIG` names another.
pub const DEFAULT_PATH: &str = "/etc/weave/config.toml";
/// Maximum size of the file, in bytes.
const MAX_SIZE: u64 = 1 << 20;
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

fn error_at(path: &Path, line: usize, problem: ConfigProblem) -> Error {
    Error {
        origin: OptionOrigin::File {
            path: path.to_owned(),
            line,
        },
        problem,
    }
}

/// Reads the file of this host. A missing file sets nothing.
///
/// # Errors
/// As [`read`], or if a user other than root can change the file or a directory above it.
pub fn load(path: &Path) -> Result<Layer, Error> {
    match path.metadata() {
        Err(error) if error.kind() == ErrorKind::NotFound && !path.is_symlink() => {
            return Ok(Layer::default());
        }
        // This includes a loop of symbolic links.
        Err(error) => {
            return Err(error_at(
                path,
                0,
                ConfigProblem::Unreadable(error.to_string()),
            ));
        }
        Ok(_) => {}
    }

    match find_untrusted(&absolute(path)) {
        Ok(None) => read(path),
        Ok(Some(part)) => Err(error_at(path, 0, ConfigProblem::Untrusted(part))),
        Err(error) => Err(error_at(
            path,
            0,
            ConfigProblem::Unreadable(error.to_string()),
        )),
    }
}

/// Checks that only root can change what `path` leads to, as [`load`] does.
///
/// # Errors
/// If the path leads nowhere. [`ErrorKind::PermissionDenied`] names the part that another user can change.
pub fn check_trusted(path: &Path) -> io::Result<()> {
    // This refuses a loop of symbolic links.
    path.metadata()?;
    let Some(part) = find_untrusted(absolute(path).components().as_path())? else {
        return Ok(());
    };

    let why = format!(
        "a user other than root can change {}: run 'chown root' and 'chmod go-w' on it",
        part.display()
    );
    Err(io::Error::new(ErrorKind::PermissionDenied, why))
}

/// Returns a file, directory or symbolic link through which a user other than root can change what `path` leads to.
fn find_untrusted(path: &Path) -> io::Result<Option<PathBuf>> {
    // Check from the root down, so that nobody can replace a part after its check.
    let ancestors: Vec<_> = path.ancestors().collect();
    for part in ancestors.into_iter().rev() {
        let metadata = part.symlink_metadata()?;
        if !is_protected(&metadata) {
            return Ok(Some(part.to_owned()));
        }

        if metadata.is_symlink() {
            // `components` strips a trailing slash, which would make the kernel follow a further
            // link without its being checked.
            let target = part.with_file_name(part.read_link()?);
            if let Some(untrusted) = find_untrusted(target.components().as_path())? {
                return Ok(Some(untrusted));
            }
        }
    }

    Ok(None)
}

fn is_protected(metadata: &Metadata) -> bool {
    let mode = metadata.mode();
    let others_can_write = mode & 0o002 != 0 || (metadata.gid() != 0 && mode & 0o020 != 0);
    // In a sticky directory such as /tmp, only the owner of an entry can replace it. The mode of a
    // link has no meaning.
    let is_sticky = metadata.is_dir() && mode & 0o1000 != 0;
    metadata.uid() == 0 && (!others_can_write || is_sticky || metadata.is_symlink())
}

/// Reads any file.
///
/// # Errors
/// The first problem in the file, with its line.
pub fn read(path: &Path) -> Result<Layer, Error> {
    let unreadable = |why: String| error_at(path, 0, ConfigProblem::Unreadable(why));
    if path
        .metadata()
        .is_ok_and(|file| !file.is_file() || file.len() > MAX_SIZE)
    {
        return Err(unreadable(
            "it must be a regular file of at most 1 MiB".to_owned(),
        ));
    }

    let text = std::fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
    parse(&text, path)
}

/// Returns the number of the line that contains a byte offset, counting from 1.
fn line_at(text: &str, offset: usize) -> usize {
    1 + text
        .bytes()
        .take(offset)
        .filter(|byte| *byte == b'\n')
        .count()
}

pub(crate) fn parse(text: &str, path: &Path) -> Result<Layer, Error> {
    let table = DeTable::parse(text).map_err(|error| {
        let line = error.span().map_or(0, |span| line_at(text, span.start));
        // The parser's full message quotes the line, which may hold a misplaced secret.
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
            let _ = write!(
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
        let _ = write!(text, "\n{}#{key} = {value}\n", comment(&help));
    }

    text
}

fn comment(text: &str) -> String {
    let mut lines = String::new();
    let mut line = String::from("##");

    for word in text.split_whitespace() {
        if line.len() + 1 + word.len() > WIDTH {
            let _ = writeln!(lines, "{line}");
            line.truncate("##".len());
        }
        let _ = write!(line, " {word}");
    }

    format!("{lines}{line}\n")
}
