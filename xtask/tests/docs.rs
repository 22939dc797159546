//! Checks that all sections, files and headings named in the documentation exist.
//!
//! A section is named as `wire.md 8.9`, several as `control.md 1.6, 1.7 and 4.2 to 4.8`, a part of
//! one as `control.md 4.3, "create"`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result, ensure};

/// Documents in `docs/spec` with numbered sections.
const SPECIFICATION: [&str; 3] = ["wire.md", "control.md", "cli.md"];
/// Extensions of the files that are checked.
const EXTENSIONS: [&str; 9] = [
    "md", "rs", "toml", "go", "py", "txt", "yml", "service", "socket",
];
/// Other words for sections, which the checks would not recognise.
const OTHER_FORMS: [&str; 5] = ["section", "sections", "Section", "Appendix", "chapter"];

/// Returns the root directory of the repository.
fn root() -> PathBuf {
    // Read at run time, so that the same binary can check another copy.
    let package = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or(env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    package.join("..")
}

/// Returns the text of all checked files by their path from the root.
fn files() -> Result<BTreeMap<PathBuf, String>> {
    let (root, mut found) = (root(), BTreeMap::new());
    let mut directories = vec![PathBuf::new()];

    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(root.join(&directory))? {
            let entry = entry?;
            let (name, path) = (entry.file_name(), directory.join(entry.file_name()));
            if entry.file_type()?.is_dir() {
                if name != "target" && !name.to_string_lossy().starts_with('.') {
                    directories.push(path);
                }
            } else if path
                .extension()
                .is_some_and(|kind| EXTENSIONS.iter().any(|k| kind == *k))
                && let Ok(text) = fs::read_to_string(root.join(&path))
            {
                found.insert(path, text);
            }
        }
    }

    Ok(found)
}

/// Removes code blocks, in which `#` does not start a heading.
fn prose(text: &str) -> String {
    let mut code = false;
    let mut kept = String::new();

    for line in text.lines() {
        let fence = line.trim_start().starts_with("```");
        code ^= fence;
        kept += if code || fence { "" } else { line };
        kept.push('\n');
    }

    kept
}

/// Returns the sections by number, each with its text and that of its subsections.
fn sections(text: &str) -> Result<BTreeMap<String, String>> {
    let mut sections: BTreeMap<String, String> = BTreeMap::new();
    let mut current = String::new();

    for line in prose(text).lines() {
        let heading = line
            .strip_prefix("##")
            .map(|rest| rest.trim_start_matches('#'));
        let first = heading.and_then(|heading| heading.split_whitespace().next());
        if let Some(number) = first.and_then(|word| number(word.trim_end_matches('.'))) {
            let before = sections.insert(number.to_owned(), String::new());
            ensure!(before.is_none(), "two sections have the number {number}");
            number.clone_into(&mut current);
        }

        for (number, text) in &mut sections {
            let rest = current.strip_prefix(number.as_str());
            if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.')) {
                *text += line;
                text.push(' ');
            }
        }
    }

    Ok(sections)
}

/// Returns the word if it is a section number: `8.9`, `A` or `B.2`.
fn number(word: &str) -> Option<&str> {
    let (first, rest) = word
        .split_once('.')
        .map_or((word, None), |(first, rest)| (first, Some(rest)));
    let is_letter = first.len() == 1 && first.bytes().all(|b| b.is_ascii_uppercase());
    let good =
        (is_digits(first) || is_letter) && rest.is_none_or(|rest| rest.split('.').all(is_digits));
    good.then_some(word)
}

fn is_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// Joins the lines and removes comment markers, as references may be wrapped anywhere.
fn join_lines(text: &str) -> String {
    text.lines()
        .map(strip_comment_marker)
        .collect::<Vec<_>>()
        .join(" ")
}

fn strip_comment_marker(line: &str) -> &str {
    let line = line.trim();
    let marks = ["//!", "///", "//", "#"];
    let rest = marks.iter().find_map(|mark| line.strip_prefix(mark));
    rest.unwrap_or(line).trim_start()
}

/// Parses the section numbers that follow the name of a document, and a quoted part of the last
/// one.
fn parse_references(text: &str) -> (Vec<&str>, Option<&str>) {
    let (mut numbers, mut rest) = (Vec::new(), text);

    loop {
        let separators: &[&str] = if numbers.is_empty() {
            &[" "]
        } else {
            &[", and ", ", ", " and ", " to "]
        };
        let Some(after) = separators.iter().find_map(|joint| rest.strip_prefix(joint)) else {
            break;
        };

        let end = after.find(|c: char| !c.is_ascii_alphanumeric() && c != '.');
        let word = after
            .get(..end.unwrap_or(after.len()))
            .unwrap_or_default()
            .trim_end_matches('.');
        let behind = after.get(word.len()..).unwrap_or_default();

        // "A peer" does not refer to Appendix A.
        let is_word = word.starts_with(char::is_alphabetic) && behind.starts_with(' ');
        if is_word {
            break;
        }
        let Some(number) = number(word) else {
            break;
        };

        numbers.push(number);
        rest = behind;
    }

    if numbers.is_empty() {
        return (numbers, None);
    }

    let quoted = rest.strip_prefix(',').unwrap_or(rest).strip_prefix(" \"");
    let part = quoted.and_then(|text| text.split('"').next());
    (numbers, part)
}

#[test]
fn sections_that_are_named_exist() -> Result<()> {
    let files = files()?;
    let (mut wrong, mut right) = (Vec::new(), 0);

    for name in SPECIFICATION {
        let text = files
            .get(&Path::new("docs/spec").join(name))
            .with_context(|| format!("no {name}"))?;
        let sections = sections(text)?;
        for (path, text) in &files {
            let text = join_lines(text);
            for (at, _) in text.match_indices(name) {
                let (before, rest) = (text.split_at(at).0, text.split_at(at + name.len()).1);
                if before.ends_with(|c: char| c.is_alphanumeric() || c == '-') {
                    continue;
                }

                let mut complain =
                    |what: String| wrong.push(format!("{}: {name} {what}", path.display()));
                let next = rest
                    .trim_start_matches(['`', ' '])
                    .split(' ')
                    .next()
                    .unwrap_or_default();
                if OTHER_FORMS.contains(&next) {
                    complain(format!("{next} …: write `{name} 1.2`"));
                }

                let (numbers, part) = parse_references(rest);
                for number in &numbers {
                    if sections.contains_key(*number) {
                        right += 1;
                    } else {
                        complain(format!("{number} does not exist"))
                    }
                }

                let inside = numbers.last().and_then(|number| sections.get(*number));
                if let Some((part, inside)) = part.zip(inside)
                    && !inside.to_lowercase().contains(&part.to_lowercase())
                {
                    complain(format!("{} says nothing of \"{part}\"", numbers.join(", ")));
                }
            }
        }
    }

    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    ensure!(
        right > 300,
        "only {right} sections are named: is this test blind?"
    );
    Ok(())
}

/// Returns GitHub's anchor for a heading.
fn anchor(heading: &str) -> String {
    heading
        .trim()
        .to_lowercase()
        .chars()
        .filter(|c| c.is_alphanumeric() || " -_".contains(*c))
        .map(|c| if c == ' ' { '-' } else { c })
        .collect()
}

/// Returns the anchors of all headings on a page.
fn anchors(text: &str) -> BTreeSet<String> {
    let text = prose(text);
    let headings = text.lines().filter_map(|line| line.strip_prefix('#'));
    headings
        .map(|heading| anchor(heading.trim_start_matches('#')))
        .collect()
}

/// Returns the targets of the links and images on a page.
fn links(text: &str) -> Vec<String> {
    let text = prose(text);
    let behind = text.split("](").skip(1);
    behind
        .filter_map(|rest| Some(rest.split_once(')')?.0.to_owned()))
        .collect()
}

/// Resolves a link on a page in `directory`.
fn target(directory: &Path, link: &str) -> PathBuf {
    let mut target = PathBuf::new();
    for part in directory.join(link).components() {
        match part {
            Component::ParentDir => drop(target.pop()),
            part => target.push(part),
        }
    }
    target
}

#[test]
fn links_lead_somewhere() -> Result<()> {
    let files = files()?;
    let (mut wrong, mut right) = (Vec::new(), 0);

    for (page, text) in files
        .iter()
        .filter(|(path, _)| path.extension().is_some_and(|kind| kind == "md"))
    {
        for link in links(text).iter().filter(|link| !link.contains(':')) {
            let (file, part) = link
                .split_once('#')
                .map_or((link.as_str(), None), |(f, p)| (f, Some(p)));
            let target = match file {
                "" => page.clone(),
                file => target(page.parent().unwrap_or(Path::new("")), file),
            };

            let has_anchor = part.is_none_or(|part| {
                files
                    .get(&target)
                    .is_some_and(|text| anchors(text).contains(part))
            });
            if root().join(&target).exists() && has_anchor {
                right += 1;
            } else {
                wrong.push(format!("{}: {link}", page.display()))
            }
        }
    }

    ensure!(
        wrong.is_empty(),
        "links that lead nowhere:\n{}",
        wrong.join("\n")
    );
    ensure!(right > 40, "only {right} links found: is this test blind?");
    Ok(())
}

/// Returns the first faulty line of each table that Markdown would show as text, or with missing
/// cells.
fn broken_tables(text: &str) -> Vec<String> {
    let text = prose(text);
    let lines: Vec<_> = text.lines().map(str::trim).collect();
    let mut broken = Vec::new();

    for block in lines.split(|line| line.is_empty()) {
        let Some(start) = block.iter().position(|line| line.starts_with('|')) else {
            continue;
        };
        let fault = match &block[start..] {
            rows @ [header, rule, ..] if is_rule(rule) => rows
                .iter()
                .find(|row| count_bars(row) != count_bars(header)),
            rows => rows.first(),
        };
        broken.extend(fault.map(ToString::to_string));
    }

    broken
}

/// Counts the bars that separate cells. A bar does so even in code, unless it is escaped.
fn count_bars(row: &str) -> usize {
    row.replace("\\|", "").matches('|').count()
}

/// Returns whether a row is the line between a table's header and its body.
fn is_rule(row: &str) -> bool {
    row.contains('-') && row.chars().all(|c| "|-: ".contains(c))
}

#[test]
fn tables_are_well_formed() -> Result<()> {
    for faulty in [
        "| a | b |---|---|\n| 1 | 2 |",
        "| a |\n|---|\n| `1|2` |",
        "| a |\n|---|\nText",
    ] {
        ensure!(broken_tables(faulty).len() == 1, "{faulty}");
    }

    let mut wrong = Vec::new();
    for (path, text) in files()? {
        if path.extension().is_some_and(|kind| kind == "md") {
            wrong.extend(
                broken_tables(&text)
                    .iter()
                    .map(|line| format!("{}: {line}", path.display())),
            );
        }
    }

    ensure!(wrong.is_empty(), "broken tables:\n{}", wrong.join("\n"));
    Ok(())
}

/// Returns whether a file belongs to the user's manual, which leaves out the pages for developers.
fn is_in_manual(path: &Path) -> bool {
    let for_developers = ["docs/architecture.md", "docs/development.md", "docs/spec"];

    path.starts_with("docs")
        && path.extension().is_some_and(|kind| kind == "md")
        && !for_developers.iter().any(|page| path.starts_with(page))
}

/// mdBook silently leaves out a page that its table of contents lacks.
#[test]
fn each_page_is_in_the_table_of_contents() -> Result<()> {
    let files = files()?;
    let summary = Path::new("docs/SUMMARY.md");
    let mut listed = BTreeSet::from([summary.to_owned()]);
    for link in links(files.get(summary).context("no docs/SUMMARY.md")?) {
        listed.insert(target(Path::new("docs"), &link));
    }

    let pages = files.keys().filter(|path| is_in_manual(path));
    let missing: Vec<_> = pages.filter(|page| !listed.contains(*page)).collect();
    ensure!(missing.is_empty(), "add to docs/SUMMARY.md: {missing:?}");
    Ok(())
}

/// Returns the paths from the root of the repository that a page names in backquotes.
fn paths<'a>(text: &'a str, directories: &BTreeSet<String>) -> Vec<&'a str> {
    text.lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .filter(|quoted| is_path(quoted, directories))
        .collect()
}

/// Returns whether a text is a literal path that begins with one of these directories.
fn is_path(text: &str, directories: &BTreeSet<String>) -> bool {
    let first = text.split_once('/').map(|(first, _)| first);
    first.is_some_and(|first| directories.contains(first)) && !text.contains([' ', '*', '{', '…'])
}

#[test]
fn files_that_are_named_exist() -> Result<()> {
    let mut directories = BTreeSet::new();
    for entry in fs::read_dir(root())? {
        let entry = entry?;
        if entry.file_type()?.is_dir() && entry.file_name() != "target" {
            directories.insert(entry.file_name().to_string_lossy().into_owned());
        }
    }

    let (mut wrong, mut right) = (Vec::new(), 0);
    for (page, text) in files()? {
        if page.extension().is_some_and(|kind| kind == "md") {
            for path in paths(&text, &directories) {
                if root().join(path).exists() {
                    right += 1;
                } else {
                    wrong.push(format!("{}: {path}", page.display()))
                }
            }
        }
    }

    ensure!(
        wrong.is_empty(),
        "files that do not exist:\n{}",
        wrong.join("\n")
    );
    ensure!(
        right > 30,
        "only {right} files are named: is this test blind?"
    );
    Ok(())
}

/// Cargo does not look for files in these directories, so the tests in a forgotten one would never
/// run.
#[test]
fn each_file_of_tests_is_part_of_its_program() -> Result<()> {
    let files = files()?;
    for directory in ["tests/tests", "tests/sim/tests", "tests/units/tests"].map(Path::new) {
        let sources = files.keys().filter(|path| {
            path.starts_with(directory) && path.extension().is_some_and(|kind| kind == "rs")
        });
        for path in sources.filter(|path| **path != directory.join("main.rs")) {
            let mut module = path.with_extension("");
            if module.ends_with("mod") {
                module.pop();
            }
            let declaration = format!("mod {};", module.file_name().unwrap_or_default().display());
            module.pop();

            let parents = [
                module.join("main.rs"),
                module.join("mod.rs"),
                module.with_extension("rs"),
            ];
            let mut lines = parents
                .iter()
                .filter_map(|parent| files.get(parent))
                .flat_map(|source| source.lines());
            let is_declared =
                lines.any(|line| line.ends_with(&declaration) && !line.contains("//"));

            ensure!(
                is_declared,
                "{} is never compiled: add `{declaration}` to its parent module",
                path.display()
            );
        }
    }
    Ok(())
}

#[test]
fn the_checks_see_what_they_are_for() -> Result<()> {
    let text = "# T\n## 1. One\ntext\n```\n## 9. no heading\n```\n### 1.2 Two\nmore\n## B. End\n### B.1 V\n";
    let found = sections(text)?;
    ensure!(found.keys().eq(["1", "1.2", "B", "B.1"]), "{found:?}");
    ensure!(
        found["1"].contains("more") && !found["1.2"].contains("text"),
        "{found:?}"
    );
    ensure!(sections("## 1. One\n## 1. Two\n").is_err());

    for (text, numbers, part) in [
        (" 8.9).", vec!["8.9"], None),
        (
            " 2.6, 3.5.2 and 7.4 to 7.6.",
            vec!["2.6", "3.5.2", "7.4", "7.6"],
            None,
        ),
        (" 4.5, and 8.5: 650, 690)", vec!["4.5", "8.5"], None),
        (" 4.3, step 7)", vec!["4.3"], None),
        (" 4.3, \"create\", steps 3", vec!["4.3"], Some("create")),
        (" 1.11 \"Quorum\").", vec!["1.11"], Some("Quorum")),
        (" B.2: key", vec!["B.2"], None),
        (" A: beta", vec!["A"], None),
        (" A peer", vec![], None),
        (" tells", vec![], None),
        (") 7", vec![], None),
    ] {
        ensure!(
            parse_references(text) == (numbers, part),
            "{text}: {:?}",
            parse_references(text)
        );
    }

    ensure!(join_lines("/// see wire.md\n    /// 4.2 now") == "see wire.md 4.2 now");
    ensure!(anchor(" 12. Differences from Weave Net 2.8") == "12-differences-from-weave-net-28");
    ensure!(links("[a](b.md#c) `x` [d](e)\n```\n[no](f)\n```\n") == ["b.md#c", "e"]);
    let directories = BTreeSet::from(["a".to_owned()]);
    ensure!(paths("`a/b.rs` a/c `a/*` `d/e` and `a/f/`", &directories) == ["a/b.rs", "a/f/"]);
    ensure!(target(Path::new("docs/spec"), "../x.md") == Path::new("docs/x.md"));
    Ok(())
}
