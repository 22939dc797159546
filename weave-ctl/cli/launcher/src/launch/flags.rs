//! Command line of `weave launch`. Values have the syntax of Weave Net's flags (cli.md 5).
//!
//! `LaunchArgs` is the whole command line. Its `Flags` become a layer of the configuration, while
//! its `Mode` applies to one launch only. The functions at the end make clap accept Weave Net's
//! syntax and produce Weave Net's error messages.

use std::error::Error as _;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use serde::{Deserialize, Serialize};
use weave_compat::flags as other_flags;
use weave_config::{Config, Layer, NotBoolean, OptionOrigin, accept_boolean_value, choices_hint};
use weave_membership::roster::token::TOKEN_PREFIX;
use weave_mesh::crypto::Password;

use crate::Failure;

/// Start the daemon again (--resume), or without host keys
#[derive(Debug, Clone, clap::Args)]
#[command(
    mut_args = accept_boolean_value,
    after_help = "On a new host, use 'weave init' or 'weave join': without a key or a password, traffic is not encrypted.\n\n\
    Options override /etc/weave/config.toml, and come before peers. \
    The command waits until the daemon is ready. At a terminal it then says\nwhether the host has joined; for scripts it prints the process ID.\n\n\
    Examples:\n  weave launch --resume\n  weave launch --password-file /etc/weave/password host2 host3:6783\n  \
    weave launch --password-file /etc/weave/password --trusted-subnets 10.0.1.0/24 host2"
)]
pub struct LaunchArgs {
    /// Whether the caller reports the result.
    #[arg(skip)]
    pub(super) is_quiet: bool,
    /// Password that encrypts traffic between hosts; the same on all hosts (WEAVE_PASSWORD). It is
    /// briefly visible to all users of this host: the variable and --password-file are safer
    #[arg(long, allow_hyphen_values = true)]
    pub(super) password: Option<Password>,
    #[command(flatten)]
    pub(super) mode: Mode,
    /// Replace the running daemon once all checks have passed; set by 'weave restart'
    #[arg(long, hide = true)]
    pub(super) replace: bool,
    /// Resume unless peers or a password are given; set by the systemd unit
    #[arg(long, hide = true)]
    pub(super) service: bool,
    /// Configuration and launch mode as JSON; set by 'weave launch' for its daemon
    #[arg(long, hide = true)]
    pub(super) plan: Option<String>,
    /// Run the daemon in the foreground
    #[arg(long)]
    pub(super) foreground: Option<bool>,
    /// Read --password-file byte for byte; set by 'weave launch' for its daemon
    #[arg(long, hide = true)]
    pub(super) exact_password: bool,
    #[command(flatten)]
    pub(crate) flags: Flags,
}

/// Arguments that concern one launch only.
#[derive(Debug, Clone, Default, clap::Args, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Mode {
    /// Let everyone who reaches this host's port join, and drop its password. Otherwise a host without
    /// a password or key accepts only private addresses, its PEERS, and the hosts that those report
    #[arg(long)]
    pub(super) no_password: bool,
    /// Use the peers and the options of the last launch; options given here replace those
    #[arg(long)]
    pub(super) resume: bool,
    /// Follow the Kubernetes cluster; set by 'weave kube'
    #[arg(long, hide = true)]
    pub(super) kubernetes: bool,
    /// Follow the password in the cluster's Secret; set by 'weave kube'
    #[arg(long, hide = true)]
    pub(super) follow_secret: bool,
    /// Address or name of a peer, with :PORT if it is not 6783
    #[arg(id = "PEERS", trailing_var_arg = true)]
    pub(super) peers: Vec<String>,
}

/// The options on a command line: a flag for each field of [`Config`], and Weave Net's other flags.
#[derive(Debug, Clone, Default)]
pub struct Flags {
    pub(crate) layer: Layer,
    pub(crate) other: other_flags::LegacyFlagFindings,
}

impl clap::Args for Flags {
    fn augment_args(command: clap::Command) -> clap::Command {
        other_flags::with_other_flags(Config::augment_args(command))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Flags {
    fn from_arg_matches(matches: &clap::ArgMatches) -> Result<Self, clap::Error> {
        let mut layer = Layer::from_flags(matches);
        let other = other_flags::find(matches, &mut layer);
        Ok(Self { layer, other })
    }

    fn update_from_arg_matches(&mut self, matches: &clap::ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl LaunchArgs {
    /// Returns the arguments of a launch with only these options.
    pub(super) fn new(flags: Flags, foreground: Option<bool>) -> Self {
        Self {
            password: None,
            mode: Mode::default(),
            replace: false,
            is_quiet: false,
            service: false,
            plan: None,
            exact_password: false,
            foreground,
            flags,
        }
    }

    /// Returns the value of `--password-file`.
    pub(super) fn password_file(&self) -> Option<&std::path::Path> {
        self.flags
            .layer
            .value("password-file")?
            .as_str()
            .map(AsRef::as_ref)
    }

    /// Returns whether a password is given, or `--no-password`.
    pub(super) fn decides_on_password(&self, env: &crate::Env) -> bool {
        self.password.is_some()
            || self.password_file().is_some()
            || self.mode.no_password
            || !env.password.is_empty()
    }

    /// Returns Kubernetes or Docker if one of them manages this daemon and passes its settings at
    /// each start.
    pub(super) fn manager(&self) -> Option<OptionOrigin> {
        if self.mode.kubernetes {
            return Some(OptionOrigin::Kubernetes);
        }
        self.flags
            .layer
            .value("plugin-v2")
            .map(|_| OptionOrigin::DockerPlugin)
    }

    /// Returns whether a join token was given as a peer by mistake. It would then be logged and
    /// leaked in a DNS lookup.
    pub(crate) fn has_token(&self) -> bool {
        self.mode
            .peers
            .iter()
            .any(|peer| peer.contains(TOKEN_PREFIX))
    }

    /// Returns whether this process becomes the daemon instead of starting one.
    #[must_use]
    pub fn is_daemon(&self, env: &crate::Env) -> bool {
        self.foreground.unwrap_or(env.foreground)
    }
}

/// Converts arguments to the form that the parser accepts: old options with one dash get two, and
/// values after `=` lose their quotes. Arguments after `--` stay as they are.
pub fn normalised(args: &[String]) -> Vec<String> {
    let end_of_options = args
        .iter()
        .position(|arg| arg == "--")
        .unwrap_or(args.len());
    let (options, rest) = args.split_at(end_of_options);

    options
        .iter()
        .map(|arg| normalise_option(arg))
        .chain(rest.iter().cloned())
        .collect()
}

fn normalise_option(arg: &str) -> String {
    let (name, value) = arg.split_once('=').unzip();
    let name = name.unwrap_or(arg);
    let is_old = ["-password", "-port", "-iprange", "-no-detect-tls"].contains(&name);
    let dash = if is_old { "-" } else { "" };

    match value {
        Some(value) if name.starts_with('-') => format!("{dash}{name}={}", unquoted(value)),
        _ => format!("{dash}{arg}"),
    }
}

/// Removes one pair of double or single quotes from around `text`.
fn unquoted(text: &str) -> &str {
    ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
        .unwrap_or(text)
}

/// Returns a piece of the context of a clap error, or an empty string if it is missing.
fn error_context(error: &clap::Error, kind: ContextKind) -> String {
    match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    }
}

/// Converts clap's error about a flag into the message of Weave Net's daemon, with the exit status
/// of Weave Net's `weave` script.
pub fn flag_error(error: &clap::Error, command: &str) -> Failure {
    // clap shows the flag as `--port <PORT>` or `--no-discovery[=<NO_DISCOVERY>]`.
    let shown = error_context(error, ContextKind::InvalidArg);
    let flag = shown.split([' ', '[', '=']).next().unwrap_or_default();
    let value = error_context(error, ContextKind::InvalidValue);
    let source = error.source();
    let reason = source
        .map(ToString::to_string)
        .or_else(|| choices_hint(error))
        .unwrap_or_else(|| "invalid syntax".to_owned());

    // Weave Net has a special message for this flag, which scripts may expect (cli.md 6).
    if flag == "--trusted-subnets" && error.kind() == ErrorKind::ValueValidation {
        return super::options::fatal(format!(
            "Unable to parse trusted subnets: {reason}. Give {flag} as 10.0.1.0/24,10.0.2.0/24."
        ));
    }

    let text = match error.kind() {
        ErrorKind::UnknownArgument => format!("flag provided but not defined: {flag}"),
        ErrorKind::InvalidValue if value.is_empty() => format!("flag needs an argument: {flag}"),
        _ if source.is_some_and(|s| s.is::<NotBoolean>()) => {
            format!("invalid boolean value \"{value}\" for  {flag}: {reason}")
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            format!("invalid value \"{value}\" for flag {flag}: {reason}")
        }
        _ => error
            .to_string()
            .lines()
            .next()
            .unwrap_or_default()
            .to_owned(),
    };

    let hint = weave_client::suggestion(Some(error));
    let help =
        weave_client::output::wording("weave --help".to_owned(), format!("weave {command} --help"));
    failure!("{text}\n{hint}See '{help}'.")
}
