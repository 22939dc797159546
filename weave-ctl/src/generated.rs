//! Files generated from the command line's definition: shell completion and manual pages.

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::CommandFactory as _;

use super::{Command, Outcome, out, query};

/// Names of the command.
const NAMES: [&str; 2] = ["weave", "weave-ctl"];

/// Print the completion script for a shell
#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  source <(weave completion bash)\n  \
    weave completion zsh > /usr/local/share/zsh/site-functions/_weave\n  \
    weave completion fish > ~/.config/fish/completions/weave.fish")]
pub(crate) struct CompletionArgs {
    /// Name of the shell
    shell: Shell,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// Write the manual pages to a directory
#[derive(Debug, clap::Args)]
#[command(
    hide = true,
    after_help = "Example:\n  weave man /usr/local/share/man/man1"
)]
pub(crate) struct ManArgs {
    /// Existing directory for the manual pages
    directory: PathBuf,
}

pub(super) fn completion(args: &CompletionArgs) -> Outcome {
    out(&script(args.shell));
    Ok(())
}

fn script(shell: Shell) -> String {
    let generator = match shell {
        Shell::Bash => clap_complete::Shell::Bash,
        Shell::Zsh => clap_complete::Shell::Zsh,
        Shell::Fish => clap_complete::Shell::Fish,
    };
    let [short, long] = NAMES;

    match shell {
        // One completion function serves both command names. zsh reads the names from the first
        // line.
        Shell::Zsh => generate(generator, short).replacen(
            "#compdef weave",
            &format!("#compdef {short} {long}"),
            1,
        ),
        Shell::Bash => NAMES.map(|name| generate(generator, name)).concat(),
        // clap's generator for fish omits the values of positional arguments, so add the status
        // pages by hand.
        Shell::Fish => {
            let pages = query::status_pages().collect::<Vec<_>>().join(" ");
            let scripts = NAMES.map(|name| {
                let on = format!("__fish_{}_using_subcommand status", name.replace('-', "_"));
                generate(generator, name)
                    + &format!("complete -c {name} -n \"{on}\" -f -a \"{pages}\"\n")
            });

            scripts.concat()
        }
    }
}

/// Returns clap's completion script for the command with this name.
fn generate(generator: clap_complete::Shell, name: &str) -> String {
    let mut text = Vec::new();
    clap_complete::generate(generator, &mut complete(), name, &mut text);

    String::from_utf8_lossy(&text).into_owned()
}

/// Returns the definition of the command line with the names of the status pages added. Only
/// completion needs the names, because the daemon validates them itself.
fn complete() -> clap::Command {
    let pages = clap::builder::PossibleValuesParser::new(query::status_pages());
    Command::command().mut_subcommand("status", |status| {
        status.mut_arg("page", |page| page.value_parser(pages))
    })
}

pub(super) fn man(args: &ManArgs) -> Outcome {
    let written = clap_mangen::generate_to(Command::command(), &args.directory);
    written
        .and_then(|()| examples(&args.directory))
        .map_err(|error| {
            let directory = args.directory.display();
            failure!("cannot write manual pages to {directory}: {error}")
        })
}

/// Adds the examples to a manual page under a heading of their own, which the generator does not
/// support.
fn examples(directory: &Path) -> io::Result<()> {
    let command = Command::command();

    for command in command.get_subcommands().filter(|c| !c.is_hide_set()) {
        let page = directory.join(format!("weave-{}.1", command.get_name()));
        let text = fs::read_to_string(&page)?;

        let mut text = text.replacen(".SH EXTRA\n", ".SH NOTES\n", 1);
        for title in ["Examples:\n", "Example:\n"] {
            text = text.replacen(&format!("\n{title}"), "\n.SH EXAMPLES\n.nf\n", 1);
        }

        fs::write(
            &page,
            text.replacen(".SH NOTES\n.SH EXAMPLES", ".SH EXAMPLES", 1),
        )?;
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn completion_has_every_command() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = script(shell);
            for command in Command::command().get_subcommands() {
                let shown = script.contains(command.get_name());
                assert!(
                    shown || command.is_hide_set(),
                    "{shell:?}: {}",
                    command.get_name()
                );
            }

            assert!(script.contains("weave-ctl"), "{shell:?}");
            assert!(
                query::status_pages().all(|page| script.contains(page)),
                "{shell:?}"
            );
        }

        assert!(script(Shell::Zsh).starts_with("#compdef weave weave-ctl\n"));
    }

    #[test]
    fn every_command_has_a_manual_page() {
        let directory = tempfile::tempdir().unwrap();
        let args = ManArgs {
            directory: directory.path().to_owned(),
        };
        man(&args).unwrap();

        let read = |name: &str| fs::read_to_string(directory.path().join(name)).unwrap();
        assert!(read("weave.1").contains("weave\\-status(1)"));
        for command in Command::command()
            .get_subcommands()
            .filter(|c| !c.is_hide_set())
        {
            let page = read(&format!("weave-{}.1", command.get_name()));
            assert!(
                page.contains("\n.SH EXAMPLES\n.nf\n  "),
                "{}",
                command.get_name()
            );
        }

        let nowhere = ManArgs {
            directory: directory.path().join("none"),
        };
        assert_eq!(man(&nowhere).unwrap_err().code, 1);
    }
}
