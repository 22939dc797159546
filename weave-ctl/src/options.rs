//! `weave options` (cli.md 4.15): shows, checks and changes this host's configuration.

use std::path::PathBuf;

use serde_json::json;
use weave_config::{Layer, OptionOrigin, file};
use weave_launcher::launch::Flags;
use weave_launcher::options;
use weave_types::table;

use crate::terminal::{Format, Terminal};
use crate::{Env, Failure, Outcome, out};

/// Show, check and change the configuration of this host
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Without a command, prints each value and where it comes from. 'set' and 'unset' restart the daemon. \
    If it does not start, or loses other hosts, the previous options are restored.\n\n\
    Examples:\n  weave options\n  weave options check new.toml\n  weave options set --log-level=debug --ipv6\n  weave options unset log-level"
)]
pub(crate) struct OptionsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Validate a configuration file
    Check {
        /// File to check [default: /etc/weave/config.toml, or WEAVE_CONFIG]
        file: Option<PathBuf>,
        #[command(flatten)]
        format: Format,
    },
    /// Print a configuration file that describes every option
    Template,
    /// Override options of the file, with the flags of 'weave launch'
    #[command(mut_args = |arg| arg.hide(true), arg_required_else_help = true, override_usage = "weave options set [--]NAME[=VALUE]...")]
    Set(Flags),
    /// Remove overrides, so that the file or the default applies
    Unset {
        /// Names of options
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        names: Vec<String>,
    },
}

impl OptionsArgs {
    /// Returns whether the command needs no daemon.
    pub(super) fn is_about_a_file(&self) -> bool {
        matches!(self.action, Some(Action::Check { .. } | Action::Template))
    }
}

/// Turns each `NAME[=VALUE]` among the arguments of `options set` into a flag.
pub(super) fn with_dashes(words: &[String]) -> Vec<String> {
    let command = <Flags as clap::Args>::augment_args(clap::Command::new("set"));

    let mut flags: Vec<String> = Vec::new();
    for word in words {
        let is_name = word.starts_with(char::is_alphabetic)
            && !flags
                .last()
                .is_some_and(|flag| takes_next_word(&command, flag));
        let dashes = if is_name { "--" } else { "" };
        flags.push(format!("{dashes}{word}"));
    }

    flags
}

/// Returns whether `word` is a flag of the command whose value may be the next word.
fn takes_next_word(command: &clap::Command, word: &str) -> bool {
    command.get_arguments().any(|arg| {
        let is_long = arg
            .get_long()
            .is_some_and(|long| word == format!("--{long}"));
        let is_short = arg
            .get_short()
            .is_some_and(|short| word == format!("-{short}"));

        (is_long || is_short) && !arg.is_require_equals_set()
    })
}

pub(super) fn options(args: OptionsArgs, env: &Env) -> Outcome {
    match args.action {
        None => show(&args, env)?,
        Some(Action::Check { file, format }) => {
            let path = file
                .as_ref()
                .unwrap_or(&env.config_file)
                .display()
                .to_string();

            if let Err(failure) = options::check(file.as_deref(), env) {
                format.print(
                    &json!({"file": path, "valid": false, "error": failure.text}),
                    "",
                );
                return Err(failure);
            }

            format.print(
                &json!({"file": path, "valid": true}),
                &format!("{path} is valid.\n"),
            );
        }
        Some(Action::Template) => out(&file::template()),
        Some(Action::Set(flags)) => print_changes(&options::set(flags, env)?),
        Some(Action::Unset { names }) => print_changes(&options::unset(&names, env)?),
    }

    Ok(())
}

/// Prints the configuration of the daemon's last start, or the one that it would use if it has
/// never started. Options with non-default values come first.
fn show(args: &OptionsArgs, env: &Env) -> Outcome {
    let effective = options::effective(env)?;

    if args.json {
        out(&(serde_json::to_string_pretty(&effective).map_err(Failure::error)? + "\n"));
    } else {
        let mut entries: Vec<_> = effective.entries.into_iter().collect();
        entries.sort_by_key(|(_, entry)| entry.origin == OptionOrigin::Default);

        let rows = entries.into_iter().map(|(key, entry)| {
            let value = entry.text();
            [
                key,
                if value.is_empty() {
                    "-".to_owned()
                } else {
                    value
                },
                entry.origin.to_string(),
            ]
        });

        out(&table::layout(
            Terminal::from_process().table_width(),
            ["OPTION", "VALUE", "SOURCE"],
            rows,
        )
        .concat());
    }

    options::report_unapplied(env)
}

fn print_changes(changes: &Layer) {
    if !Terminal::from_process().is_terminal {
        return;
    }

    if changes.entries.is_empty() {
        out("weave has restarted with the same values\n");
    } else {
        out(&format!(
            "weave has restarted with {}\n",
            changes.describe()
        ));
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn set_takes_names_without_dashes() {
        for (given, expected) in [
            ("conn-limit=60", "--conn-limit=60"),
            ("ipv6 log-level debug", "--ipv6 --log-level debug"),
            ("--nickname port=1 -H fd://a", "--nickname port=1 -H fd://a"),
        ] {
            let words: Vec<String> = given.split(' ').map(str::to_owned).collect();
            assert_eq!(super::with_dashes(&words).join(" "), expected);
        }
    }
}
