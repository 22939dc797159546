//! Weave Net flags that have no counterpart here, but that existing scripts may pass.
//!
//! Flags that ask for a missing feature are refused; flags that make no difference only cause a
//! warning.

use std::convert::Infallible;
use std::ffi::OsStr;

use clap::{Arg, Command, ValueEnum as _};
use weave_config::{DatapathChoice, Layer, boolean};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ArgumentKind {
    /// `--x` or `--x=true|false`
    Boolean,
    /// `--x value`
    Value,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FlagAction {
    /// Ignore the flag with a warning.
    Note(&'static str),
    /// Refuse to launch, unless the flag is false or empty.
    Refuse(&'static str),
}

use ArgumentKind::{Boolean, Value};
use FlagAction::{Note, Refuse};

const MIN_VERSION: &str = "min-protocol-version";
const NO_DISCOVERY: FlagAction = Note("there is no discovery service any more");
const NO_CONTAINER: FlagAction = Note("weave runs on the host itself");

const FLAGS: &[(&str, ArgumentKind, FlagAction)] = &[
    (
        "awsvpc",
        Boolean,
        Refuse("AWSVPC mode is not available in this version"),
    ),
    (
        "bufsz",
        Value,
        Note("weave does not use pcap, so there is no capture buffer"),
    ),
    ("db-prefix", Value, Note("use --data-dir")),
    (
        "expect-npc",
        Boolean,
        Refuse(
            "weave-npc does not work with this version; 'weave kube' enforces network policies itself",
        ),
    ),
    ("host-root", Value, NO_CONTAINER),
    (
        "no-bridged-fastdp",
        Boolean,
        Note("the fast path always uses a bridge"),
    ),
    ("peer-discovery-url", Value, NO_DISCOVERY),
    (
        "pkt-debug",
        Boolean,
        Note("'weave report' shows packet counters instead"),
    ),
    (
        "print-peer-name",
        Boolean,
        Refuse("the name is printed by weave report -f '{{.Router.Name}}'"),
    ),
    ("proc-path", Value, NO_CONTAINER),
    ("profile", Value, Note("use perf")),
    (
        "reclaim-after",
        Value,
        Note(
            "hosts that join with a token from 'weave invite --ephemeral' are removed by themselves",
        ),
    ),
    (
        "token",
        Value,
        Refuse(
            "there is no discovery service any more; list the peers on the command line instead",
        ),
    ),
    (
        "version",
        Boolean,
        Refuse("the version is printed by 'weave version'"),
    ),
];

/// Result of the search for such flags on the command line.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LegacyFlagFindings {
    /// Warnings about flags that make no difference.
    pub notes: Vec<String>,
    /// Reasons to refuse the launch, one on each line.
    pub refused: Option<String>,
}

/// Adds the flags to the command, hidden from its help.
pub fn with_other_flags(command: Command) -> Command {
    let others = FLAGS.iter().map(|(name, kind, _)| {
        let arg = Arg::new(*name).long(*name).hide(true);
        match kind {
            Value => arg.allow_hyphen_values(true),
            Boolean => arg
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(boolean),
        }
    });

    let version = Arg::new(MIN_VERSION)
        .long(MIN_VERSION)
        .hide(true)
        .allow_hyphen_values(true);

    command
        .mut_arg("datapath", |arg| arg.value_parser(datapath_or_device))
        .args(others)
        .arg(version.value_parser(clap::value_parser!(i64)))
        .args_override_self(true)
}

/// Parses `--datapath`. In Weave Net 2 this flag named a device, so unknown values are accepted
/// here, and [`find`] later discards them with a warning.
fn datapath_or_device(text: &str) -> Result<DatapathChoice, Infallible> {
    Ok(DatapathChoice::from_str(text, false).unwrap_or(DatapathChoice::Auto))
}

/// Collects warnings and refusals for the legacy flags that were given, and removes values without
/// effect from `layer`.
pub fn find(matches: &clap::ArgMatches, layer: &mut Layer) -> LegacyFlagFindings {
    let mut notes = Vec::new();
    let mut refusals = Vec::new();

    for (name, kind, action) in FLAGS {
        let is_set = match kind {
            Value => matches
                .get_one::<String>(name)
                .map(|value| !value.is_empty()),
            Boolean => matches.get_one::<bool>(name).copied(),
        };
        match (is_set, action) {
            (Some(true), Refuse(why)) => refusals.push(format!("--{name}: {why}.")),
            (Some(true), Note(why)) => {
                notes.push(format!("WARNING: --{name} has no effect: {why}."))
            }
            _ => {}
        }
    }

    let datapath = matches.get_raw("datapath").and_then(Iterator::last);
    if let Some(name) = datapath.and_then(OsStr::to_str)
        && !name.is_empty()
        && DatapathChoice::from_str(name, false).is_err()
    {
        layer.entries.remove("datapath");
        notes.push(format!(
            "WARNING: --datapath={name} has no effect: the values are auto, bpf and ovs."
        ));
    }

    let version = matches.get_one::<i64>(MIN_VERSION);
    if !matches!(version, None | Some(1 | 2)) {
        refusals.push("--min-protocol-version must be in range [1,2]".to_owned());
    } else if version == Some(&1) {
        let why = "weave speaks only version 2 of the protocol, which Weave Net 2 speaks as well";
        notes.push(format!(
            "WARNING: --min-protocol-version=1 has no effect: {why}."
        ));
    }

    let refused = (!refusals.is_empty()).then(|| refusals.join("\n"));
    LegacyFlagFindings { notes, refused }
}
