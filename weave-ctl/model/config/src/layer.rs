//! Configuration layers. A `Layer` contains the values that one source sets, such as the file, the
//! environment or the command line, each with its `OptionOrigin`. `resolve` merges layers into the
//! effective configuration.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::ArgMatches;
use clap::parser::ValueSource;
use config::Source as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use weave_types::ipv6_range::DEFAULT_PREFIX;
use weave_types::paths::absolute;

use crate::{Config, NO_PREFIX, VARIABLES, schema};

/// Place where a value was set.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "source", rename_all = "kebab-case")]
pub enum OptionOrigin {
    Default,
    /// Set by `weave init`, or received from the host that issued this host's join token.
    Cluster,
    /// The configuration file. `line` counts from 1, and 0 refers to the file as a whole.
    File {
        path: PathBuf,
        line: usize,
    },
    Variable {
        name: String,
    },
    CommandLine,
    Kubernetes,
    /// The settings of Docker's managed plugin.
    DockerPlugin,
    /// `WEAVE_ARGS` of the systemd unit.
    Systemd,
    /// The key or the password that this host has kept from an earlier start.
    Saved,
}

impl fmt::Display for OptionOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Default => f.write_str("default"),
            Self::Saved => f.write_str("saved on this host"),
            Self::Cluster => f.write_str("cluster"),
            Self::File { path, line: 0 } => path.display().fmt(f),
            Self::File { path, line } => write!(f, "{}:{line}", path.display()),
            Self::Variable { name } => f.write_str(name),
            Self::CommandLine => f.write_str("command line"),
            Self::Kubernetes => f.write_str("Kubernetes"),
            Self::DockerPlugin => f.write_str("Docker plugin"),
            Self::Systemd => f.write_str("/etc/default/weave"),
        }
    }
}

/// Reason why a configuration is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigProblem {
    #[error("unknown option {key:?}. {}", .similar.map_or_else(|| "'weave options template' lists all options.".to_owned(), |key| format!("Did you mean '{key}'?")))]
    UnknownKey {
        key: String,
        similar: Option<&'static str>,
    },
    #[error("invalid value {value:?} for {key}: {hint}")]
    InvalidValue {
        key: String,
        value: String,
        hint: String,
    },
    #[error("a secret belongs in a file of its own: set {file_key} to the path of that file")]
    Secret { file_key: &'static str },
    #[error("invalid TOML: {0}")]
    Syntax(String),
    #[error("this file has no sections: write each option as NAME = VALUE at the top level")]
    Section,
    #[error("cannot read the file: {0}")]
    Unreadable(String),
    #[error(
        "a user other than root can change {0}, and would gain root access: run 'chown root' and 'chmod go-w' on it"
    )]
    Untrusted(PathBuf),
    /// The values that were saved earlier are not valid for their options.
    #[error("the saved options are invalid: {0}")]
    Damaged(String),
}

/// A configuration problem, together with the place where the faulty value was set.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{origin}: {problem}")]
pub struct Error {
    pub origin: OptionOrigin,
    pub problem: ConfigProblem,
}

/// Value of an option, as [`Config`] serialises it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OptionEntry {
    pub value: Value,
    #[serde(flatten)]
    pub origin: OptionOrigin,
}

impl OptionEntry {
    /// Returns the value as it is written after a flag.
    #[must_use]
    pub fn text(&self) -> String {
        match &self.value {
            Value::Null => String::new(),
            Value::String(text) => text.clone(),
            Value::Array(items) => items
                .iter()
                .filter_map(Value::as_str)
                .collect::<Vec<_>>()
                .join(","),
            other => other.to_string(),
        }
    }
}

/// Values of some options, by key. Paths are absolute, and `ipv6` is expressed as `ipalloc-range6`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layer {
    pub entries: BTreeMap<String, OptionEntry>,
}

impl Layer {
    /// Returns the defaults of all options.
    #[must_use]
    pub fn defaults() -> Self {
        let mut layer = Self::default();
        for (key, value) in schema::defaults() {
            layer.insert(key, value.clone(), OptionOrigin::Default);
        }
        layer
    }

    /// Returns the options that were given to a command whose arguments include [`Config`].
    #[must_use]
    pub fn from_flags(matches: &ArgMatches) -> Self {
        let mut values = schema::values(matches);
        let mut layer = Self::default();

        for (key, arg) in schema::options() {
            if matches.value_source(arg.get_id().as_str()) == Some(ValueSource::CommandLine)
                && let Some(value) = values.remove(key)
            {
                layer.insert(key, value, OptionOrigin::CommandLine);
            }
        }

        layer
    }

    /// Returns the options that environment variables set (cli.md 2).
    ///
    /// # Errors
    /// If a value is invalid.
    pub fn from_variables(lookup: impl Fn(&str) -> Option<String>) -> Result<Self, Error> {
        let mut layer = Self::default();
        for (name, key) in VARIABLES {
            let text = match lookup(name) {
                None => continue,
                Some(text) if text.is_empty() && key != "status-addr" => continue,
                Some(_) if key == "no-fastdp" => "true".to_owned(),
                Some(text) => text,
            };

            layer.set(
                key,
                &[text],
                OptionOrigin::Variable {
                    name: name.to_owned(),
                },
            )?;
        }

        Ok(layer)
    }

    /// Sets an option. Several `texts` are the items of a list.
    ///
    /// # Errors
    /// If the key is unknown, or the value invalid.
    pub fn set(&mut self, key: &str, texts: &[String], origin: OptionOrigin) -> Result<(), Error> {
        match schema::parse(key, texts) {
            Ok(value) => self.insert(key, value, origin),
            Err(problem) => return Err(Error { origin, problem }),
        }
        Ok(())
    }

    fn insert(&mut self, key: &str, mut value: Value, origin: OptionOrigin) {
        if key == "ipv6" {
            // Store `ipv6` as `ipalloc-range6`, so that a later layer overrides an earlier one
            // whichever of the two options each uses.
            let prefix = if value == true {
                DEFAULT_PREFIX
            } else {
                NO_PREFIX
            };
            let entry = OptionEntry {
                value: prefix.into(),
                origin,
            };
            self.entries
                .entry("ipalloc-range6".to_owned())
                .or_insert(entry);
            return;
        }

        if let Value::String(text) = &mut value
            && !text.is_empty()
            && schema::find(key).is_ok_and(schema::is_path)
        {
            let path = match &origin {
                OptionOrigin::File { path, .. } => path.with_file_name(&text),
                _ => Path::new(text).to_owned(),
            };
            *text = absolute(&path).display().to_string();
        }

        self.entries
            .insert(key.to_owned(), OptionEntry { value, origin });
    }

    /// Returns the value of an option, if this layer sets it.
    #[must_use]
    pub fn value(&self, key: &str) -> Option<&Value> {
        self.entries.get(key).map(|entry| &entry.value)
    }

    /// Returns the values as flags, for a message.
    #[must_use]
    pub fn describe(&self) -> String {
        self.entries
            .iter()
            .map(|(key, entry)| format!("--{key}={}", entry.text()))
            .collect::<Vec<_>>()
            .join(" ")
    }

    /// Converts the layer to a source for the `config` crate, tagging each value with the origin `name`.
    fn source(&self, name: String) -> Result<config::Config, config::ConfigError> {
        let mut builder = config::Config::builder();
        for (key, entry) in &self.entries {
            let value = config::Value::deserialize(&entry.value)
                .map_err(|error| config::ConfigError::Foreign(error.into()))?;
            builder = builder.set_override(key, config::Value::new(Some(&name), value.kind))?;
        }
        builder.build()
    }
}

/// Result of [`resolve`].
#[derive(Debug, Clone)]
pub struct ResolvedConfig {
    /// The values, with their types.
    pub config: Config,
    /// The same values by key, each with its origin.
    pub effective: Layer,
}

/// Merges layers over the defaults. Later layers win.
///
/// # Errors
/// If a layer was read from a damaged file.
pub fn resolve(layers: &[&Layer]) -> Result<ResolvedConfig, ConfigProblem> {
    let defaults = Layer::defaults();
    merge(&[&[&defaults], layers].concat())
        .map_err(|error| ConfigProblem::Damaged(error.to_string()))
}

fn merge(layers: &[&Layer]) -> Result<ResolvedConfig, config::ConfigError> {
    let mut builder = config::Config::builder();
    for (index, layer) in layers.iter().enumerate() {
        builder = builder.add_source(layer.source(index.to_string())?);
    }
    let merged = builder.build()?;

    let entries = merged
        .collect()?
        .into_iter()
        .filter_map(|(key, value): (String, config::Value)| {
            let index: usize = value.origin()?.parse().ok()?;
            let entry = layers.get(index)?.entries.get(&key)?;
            Some((key, entry.clone()))
        })
        .collect();

    Ok(ResolvedConfig {
        config: merged.try_deserialize()?,
        effective: Layer { entries },
    })
}
