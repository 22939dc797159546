//! The usage text that `weave help` prints (cli.md 1.3).
//!
//! It lists the commands on one screen. The main ones are grouped under headings, with the
//! descriptions from their clap definitions, and the rest are only named.

use clap::CommandFactory as _;

use crate::{Command, Failure};

/// Headings, and the commands that get a line below each. All other commands are only named.
const GROUPS: [(&str, &[&str]); 4] = [
    (
        "This host",
        &[
            "init", "join", "launch", "restart", "options", "backup", "stop", "reset",
        ],
    ),
    ("The cluster", &["hosts", "invite", "revoke"]),
    (
        "Containers",
        &["ls", "compose", "network", "attach", "service", "policy"],
    ),
    (
        "Troubleshooting",
        &["doctor", "ping", "flows", "map", "status"],
    ),
];
/// Commands of Weave Net that overlap with those above, or that only its scripts need.
const WEAVE_NET: [&str; 12] = [
    "ps",
    "report",
    "run",
    "env",
    "config",
    "dns-args",
    "prime",
    "setup",
    "attach-bridge",
    "bridge-ip",
    "bridge-type",
    "docker-bridge-ip",
];
/// Commands that Weave Net doesn't have.
pub const OWN: &[&str] = &[
    "backup",
    "bugreport",
    "compose",
    "doctor",
    "flows",
    "grant",
    "hosts",
    "init",
    "invite",
    "join",
    "lock",
    "logs",
    "ls",
    "map",
    "migrate",
    "network",
    "options",
    "password",
    "ping",
    "policy",
    "recover",
    "restart",
    "restore",
    "revoke",
    "scope",
    "service",
    "top",
];
/// Maximum length of a line, in characters.
const WIDTH: usize = 80;

/// Returns the text that `weave help` prints.
pub fn text() -> String {
    let all = Command::command();
    let mut text = format!(
        "{}\n\nUsage: weave COMMAND [ARGUMENTS]      'weave COMMAND --help' explains one\n",
        about(&all)
    );

    for (heading, names) in GROUPS {
        text += &format!("\n{heading}:\n");
        for command in names.iter().filter_map(|name| all.find_subcommand(name)) {
            text += &format!("  {:<11} {}\n", command.get_name(), about(command));
        }
    }

    let others = all
        .get_subcommands()
        .filter(|command| !command.is_hide_set())
        .map(clap::Command::get_name)
        .filter(|name| {
            !GROUPS.iter().any(|(_, names)| names.contains(name)) && !WEAVE_NET.contains(name)
        });

    text + &names_after("More:", others)
        + "\n"
        + &names_after("Weave Net compatibility:", WEAVE_NET)
        + "\n"
}

fn about(command: &clap::Command) -> String {
    command
        .get_about()
        .map(ToString::to_string)
        .unwrap_or_default()
}

/// Returns a heading on a new line, followed by names that wrap at [`WIDTH`].
fn names_after<'a>(heading: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let mut text = format!("\n{heading}");
    let mut length = heading.len();

    for name in names {
        if length + 1 + name.len() > WIDTH {
            text += "\n ";
            length = 1;
        }
        text += &format!(" {name}");
        length += 1 + name.len();
    }

    text
}

/// Last line of an error about wrong arguments. It replaces the full usage text, which would scroll
/// the reason out of sight.
pub(crate) const HINT: &str =
    "'weave help' lists the commands, 'weave <command> --help' explains one.";

/// Returns an error about wrong arguments.
pub(crate) fn error(reason: &str) -> Failure {
    failure!("{}\n\n{HINT}", reason.trim_end())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn the_usage_text_fits_one_screen_and_names_every_command() {
        let text = text();
        assert!(text.lines().count() <= 40, "{text}");
        assert!(text.lines().all(|line| line.len() <= WIDTH), "{text}");

        for command in Command::command()
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            assert!(
                text.split_whitespace()
                    .any(|word| word == command.get_name()),
                "{}",
                command.get_name()
            );
        }
    }

    /// Appends the help of a command and of its subcommands.
    fn describe(command: &mut clap::Command, page: &mut String) {
        let help = command.render_help().to_string();
        let help: Vec<&str> = help.lines().map(str::trim_end).collect();
        *page += &format!(
            "\n## {}\n\n```text\n{}\n```\n",
            command.get_bin_name().unwrap(),
            help.join("\n")
        );

        command
            .get_subcommands_mut()
            .filter(|command| command.get_name() != "help")
            .for_each(|command| describe(command, page));
    }

    #[test]
    fn the_command_reference_is_current() {
        let update = "UPDATE_DOCS=1 cargo xtask test the_command_reference_is_current";
        let mut page = format!(
            "<!-- Written by: {update} -->\n# Command reference\n\n`weave` and `weave-ctl` are the same program.\n\n```text\n{}```\n",
            text()
        );

        let mut all = Command::command().term_width(100);
        all.build();
        for command in all
            .get_subcommands_mut()
            .filter(|command| !command.is_hide_set())
        {
            describe(command, &mut page);
        }

        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../docs/reference/command-line.md"
        );
        if std::env::var_os("UPDATE_DOCS").is_some() {
            std::fs::write(path, &page).unwrap();
        }

        assert!(
            std::fs::read_to_string(path).unwrap() == page,
            "docs/reference/command-line.md is out of date: {update}"
        );
    }
}
