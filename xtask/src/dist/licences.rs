//! List of the crates in a release, with their licences.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use anyhow::Result;

use super::crates::Crate;
use super::template;

/// Returns the list of all crates, followed by each different licence text once.
pub fn notices<'a>(crates: impl Iterator<Item = &'a Crate>) -> Result<String> {
    let mut rows = BTreeSet::new();
    let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();

    for package in crates {
        let name = format!("{} v{}", package.name, package.version);
        rows.insert(format!(
            "{name:<40} {}\n",
            package.license.as_deref().unwrap_or_default()
        ));

        for file in fs::read_dir(package.manifest_path.with_file_name(""))?.flatten() {
            let upper = file.file_name().to_string_lossy().to_uppercase();
            let is_licence = ["LICENSE", "COPYING", "NOTICE"]
                .iter()
                .any(|start| upper.starts_with(start));
            if is_licence && let Ok(text) = fs::read_to_string(file.path()) {
                texts
                    .entry(text.trim().to_owned())
                    .or_default()
                    .insert(package.name.clone());
            }
        }
    }

    let rows: String = rows.into_iter().collect();
    let texts: String = texts
        .into_iter()
        .map(|(text, names)| section(&text, names))
        .collect();
    Ok(format!("{}\n{rows}{texts}", template("notices.txt")?))
}

/// Formats a licence text below the names of the crates that have it.
fn section(text: &str, names: BTreeSet<String>) -> String {
    let names: Vec<_> = names.into_iter().collect();
    format!("\n{:=<80}\n{}\n\n{text}\n", "", names.join(", "))
}
