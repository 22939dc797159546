//! Checks that code and documents use the field's usual terms (docs/reference/glossary.md).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

/// Words to avoid, each with its replacement. Words that also have a legitimate meaning are not listed.
const RETIRED: &[(&str, &str)] = &[
    ("direct way", "stack bypass"),
    ("distant peer", "indirect peer"),
    ("esp in udp", "NAT-T"),
    ("expel", "evict"),
    ("expelled", "evicted"),
    ("folder", "directory"),
    ("founded", "created"),
    ("founder", "creator"),
    ("insist", "retry"),
    ("joiner", "reassembler"),
    ("locator", "candidate gatherer"),
    ("mailbox", "unicast channel"),
    ("mend", "fix"),
    ("narrow path", "MTU-limited path"),
    ("patience", "timeout"),
    ("sighting", "reflexive address"),
    ("stamp", "version, or mark"),
    ("trouble", "problem"),
    ("wish", "request"),
];
/// Extensions of the files that are checked.
const EXTENSIONS: [&str; 7] = ["js", "md", "rs", "sh", "toml", "yaml", "yml"];

/// Splits text and identifiers into lower-case words, each between single spaces.
fn words(text: &str) -> String {
    let mut words = String::from(" ");
    let mut previous = ' ';
    for character in text.chars().chain([' ']) {
        let is_letter = character.is_ascii_alphabetic();
        let starts_word = character.is_ascii_uppercase() && previous.is_ascii_lowercase();
        if starts_word || (!is_letter && previous.is_ascii_alphabetic()) {
            words.push(' ');
        }
        if is_letter {
            words.push(character.to_ascii_lowercase());
        }
        previous = character;
    }
    words
}

/// Returns the entries of [`RETIRED`] that occur in a text, in the singular or the plural.
fn retired_in(text: &str) -> Vec<(&'static str, &'static str)> {
    let words = words(text).replace("s ", " ");
    let mut found = RETIRED.to_vec();
    found.retain(|(word, _)| words.contains(&format!(" {word} ")));
    found
}

/// Returns the checked files below a directory.
fn files(directory: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        let path = entry.path();
        if name == "target" || name.to_string_lossy().starts_with('.') || path.ends_with(file!()) {
            continue;
        }
        let extension = path.extension().unwrap_or_default();
        if entry.file_type()?.is_dir() {
            found.extend(files(&path)?);
        } else if EXTENSIONS.iter().any(|checked| extension == *checked) {
            found.push(path);
        }
    }
    Ok(found)
}

#[test]
fn retired_words_do_not_come_back() -> Result<()> {
    let package =
        std::env::var_os("CARGO_MANIFEST_DIR").map_or(env!("CARGO_MANIFEST_DIR").into(), PathBuf::from);
    let paths = files(&package.join(".."))?;
    ensure!(paths.len() > 500, "only {} files were found", paths.len());
    let mut wrong = Vec::new();
    for path in paths {
        for (word, replacement) in retired_in(&fs::read_to_string(&path)?) {
            wrong.push(format!(
                "{}: replace {word:?} with {replacement:?}",
                path.display()
            ));
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    Ok(())
}

/// A filter that ignores its element hides a condition from the reader.
#[test]
fn conditions_are_not_written_as_filters() -> Result<()> {
    for path in files(&xtask::shell::root().join("weave-ctl"))? {
        let text = fs::read_to_string(&path)?;
        ensure!(
            !text.contains(".filter(|_|"),
            "{}: replace .filter(|_| …) with `if`",
            path.display()
        );
    }
    Ok(())
}

#[test]
fn retired_words_are_found_in_identifiers_and_across_lines() {
    for text in ["DistantPeers", "ESP_PATIENCE", "the direct\n/// way"] {
        assert_eq!(retired_in(text).len(), 1, "{text}");
    }
    assert!(retired_in("Troubleshooting recommends a timestamp").is_empty());
}
