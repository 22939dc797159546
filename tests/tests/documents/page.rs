//! Parser for the commands, files and expected output on a page of the manual.
//!
//! | in the page | meaning |
//! |---|---|
//! | `host1# COMMAND` or `laptop$ COMMAND` in a `console` block | runs on that host, and prints the lines below it |
//! | `…` in the output | any text, or on a line of its own, any lines |
//! | `WEAVE1-…` in a command | the last word that was printed with this beginning |
//! | `<!-- exit 2 -->` | the exit status of the next command, which is otherwise 0 |
//! | `<!-- eventually -->` | the next command is a query, and is repeated because the text says that its result takes time |
//! | `<!-- host1# COMMAND -->` | runs unseen: an event, such as a fault, or a further check |
//! | a block with `# NAME` in its first two lines | a file, which is saved in each host's working directory; with a `laptop`, only on the host of the previous command |
//! | likewise with `# NAME, continued` | more lines for that file |

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use weave_tests::lab::repository;

/// Placeholder for any text in a line, or for any lines.
pub(super) const ANY: &str = "…";
const FENCE: &str = "```";
/// Beginnings of the commands that may follow `<!-- eventually -->`. They change nothing.
const QUERIES: [&str; 8] = [
    "curl ",
    "docker exec ",
    "kubectl weave ping ",
    "weave dns-lookup ",
    "weave doctor",
    "weave hosts",
    "weave ping ",
    "weave status",
];
/// Start of a loop, which would give a command more than one attempt without saying so.
const LOOPS: [&str; 2] = ["until ", "while "];

/// Steps of a page, in their order.
pub(crate) struct Page {
    pub(super) steps: Vec<PageStep>,
}

pub(super) struct PageStep {
    /// Heading above the step.
    pub(super) section: String,
    pub(super) action: PageAction,
}

pub(super) enum PageAction {
    Run(PageCommand),
    Save(PageFile),
}

/// Command, with the result that the page shows.
#[derive(Debug, PartialEq)]
pub(super) struct PageCommand {
    pub(super) host: String,
    pub(super) line: String,
    pub(super) output: Vec<String>,
    pub(super) status: i32,
    /// Whether the command is repeated until it has that result.
    pub(super) is_eventual: bool,
}

pub(super) struct PageFile {
    pub(super) name: String,
    pub(super) text: String,
    pub(super) is_continued: bool,
}

impl Page {
    /// Reads a page, given by its path in the repository.
    pub(crate) fn read(path: &str) -> Result<Self> {
        let text = fs::read_to_string(repository().join(path))?;
        Self::parse(&text).with_context(|| path.to_owned())
    }

    fn parse(text: &str) -> Result<Self> {
        let mut page = Self { steps: Vec::new() };
        let mut section = "";
        let mut status = 0;
        let mut is_eventual = false;

        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let line = line.trim();
            let mut actions = Vec::new();
            if let Some(heading) = line.strip_prefix("## ") {
                section = heading;
            } else if let Some(number) = comment(line).and_then(|text| text.strip_prefix("exit ")) {
                status = number.parse()?;
            } else if comment(line) == Some("eventually") {
                is_eventual = true;
            } else if let Some(mut unseen) = comment(line).and_then(PageCommand::parse) {
                unseen.output.push(ANY.to_owned());
                actions.push(PageAction::Run(unseen));
            } else if let Some(language) = line.strip_prefix(FENCE) {
                let body: Vec<_> = lines
                    .by_ref()
                    .take_while(|line| line.trim() != FENCE)
                    .collect();
                match language {
                    "console" => actions = session(&body)?,
                    _ => actions.extend(PageFile::parse(&body).map(PageAction::Save)),
                }
            }

            for mut action in actions {
                if let PageAction::Run(command) = &mut action {
                    command.status = std::mem::take(&mut status);
                    command.is_eventual = std::mem::take(&mut is_eventual);
                    command.check_attempts()?;
                }
                let section = section.to_owned();
                page.steps.push(PageStep { section, action });
            }
        }

        ensure!(page.commands().next().is_some(), "the page has no commands");
        Ok(page)
    }

    pub(super) fn commands(&self) -> impl Iterator<Item = &PageCommand> {
        self.steps.iter().filter_map(|step| match &step.action {
            PageAction::Run(command) => Some(command),
            PageAction::Save(_) => None,
        })
    }

    /// Splits the page into its sections, each with its heading.
    pub(crate) fn into_sections(self) -> Vec<(String, Self)> {
        let mut sections = Vec::<(String, Self)>::new();
        for step in self.steps {
            match sections.last_mut() {
                Some((heading, section)) if *heading == step.section => section.steps.push(step),
                _ => sections.push((step.section.clone(), Self { steps: vec![step] })),
            }
        }
        sections
    }

    /// Removes a section from the page, and returns it.
    pub(crate) fn take(&mut self, heading: &str) -> Result<Self> {
        let steps: Vec<_> = self
            .steps
            .extract_if(.., |step| step.section == heading)
            .collect();
        ensure!(!steps.is_empty(), "no steps under {heading:?}");
        Ok(Self { steps })
    }
}

fn comment(line: &str) -> Option<&str> {
    line.strip_prefix("<!-- ")?.strip_suffix(" -->")
}

fn session(lines: &[&str]) -> Result<Vec<PageAction>> {
    let mut actions = Vec::new();
    for line in lines {
        match (PageCommand::parse(line), actions.last_mut()) {
            (Some(command), _) => actions.push(PageAction::Run(command)),
            (None, Some(PageAction::Run(command))) => command.output.push(single_spaces(line)),
            (None, _) => bail!("a console block begins without a prompt: {line}"),
        }
    }
    Ok(actions)
}

impl PageCommand {
    fn parse(line: &str) -> Option<Self> {
        let (prompt, command) = line.trim_start().split_once(' ')?;
        let host = prompt
            .strip_suffix(['#', '$'])
            .filter(|host| !host.is_empty())?;
        Some(Self {
            host: host.to_owned(),
            line: command.replace("amd64", weave_image::HOST_ARCH),
            output: Vec::new(),
            status: 0,
            is_eventual: false,
        })
    }

    /// Fails if the command would get more attempts than a reader gives it.
    fn check_attempts(&self) -> Result<()> {
        let line = self.line.replace("weave-ctl ", "weave ");

        let is_query = QUERIES.iter().any(|start| line.starts_with(start));
        ensure!(
            is_query || !self.is_eventual,
            "only a query can be repeated: {line}"
        );

        let has_loop = LOOPS.iter().any(|word| line.contains(word));
        ensure!(!has_loop, "a loop hides a failed attempt: {line}");
        Ok(())
    }

    /// Returns whether a text is what the page shows.
    pub(super) fn shows(&self, printed: &str) -> bool {
        let lines: Vec<_> = printed
            .lines()
            .filter(|line| !is_progress(line))
            .map(single_spaces)
            .collect();
        lines_match(&self.output, &lines)
    }
}

impl PageFile {
    fn parse(lines: &[&str]) -> Option<Self> {
        let title = lines
            .iter()
            .take(2)
            .find_map(|line| line.strip_prefix("# "))?;
        let name = title.trim_end_matches(", continued");
        (!name.contains(' ')).then(|| Self {
            name: name.to_owned(),
            text: lines.join("\n") + "\n",
            is_continued: name != title,
        })
    }
}

/// Returns whether a line is one of those that a command prints only if it takes more than a
/// second.
fn is_progress(line: &str) -> bool {
    line.starts_with("Waiting for ") || line.ends_with(" ...")
}

/// Removes differences in the width of columns.
fn single_spaces(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn line_matches(pattern: &str, line: &str) -> bool {
    let Some((start, rest)) = pattern.split_once(ANY) else {
        return pattern == line;
    };

    line.strip_prefix(start).is_some_and(|tail| {
        (0..=tail.len())
            .filter_map(|at| tail.get(at..))
            .any(|end| line_matches(rest, end))
    })
}

fn lines_match(patterns: &[String], lines: &[String]) -> bool {
    match (patterns, lines) {
        ([any, rest @ ..], _) if any == ANY => {
            (0..=lines.len()).any(|at| lines_match(rest, &lines[at..]))
        }
        ([pattern, patterns @ ..], [line, lines @ ..]) => {
            line_matches(pattern, line) && lines_match(patterns, lines)
        }
        _ => patterns.is_empty() && lines.is_empty(),
    }
}

mod tests {
    use super::*;

    #[test]
    fn a_page_says_what_each_command_prints() -> Result<()> {
        let page = Page::parse("<!-- exit 2 -->\n```console\na# one\nx … z\n…\nb$ two\n```\n")?;
        let [first, second] = page.commands().collect::<Vec<_>>()[..] else {
            bail!("not two commands");
        };
        ensure!(first.status == 2 && second.status == 0);
        ensure!(first.shows("x  y z\nmore\n") && !first.shows("x y\nz\n"));
        ensure!(second.shows("") && !second.shows("WARNING\n"));
        ensure!(Page::parse("```console\na# one\n```\n```console\n$ two\n```\n").is_err());
        Ok(())
    }

    #[test]
    fn only_a_marked_query_is_repeated() -> Result<()> {
        let page =
            Page::parse("<!-- eventually -->\n```console\na# weave hosts\na# weave hosts\n```\n")?;
        ensure!(
            page.commands()
                .map(|command| command.is_eventual)
                .eq([true, false])
        );

        ensure!(Page::parse("<!-- eventually -->\n<!-- a# weave init -->\n").is_err());
        ensure!(Page::parse("<!-- a# until weave init; do :; done -->\n").is_err());
        Ok(())
    }
}
