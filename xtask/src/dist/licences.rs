//! List of the crates in a release, with their licences.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use anyhow::Result;
use serde::Deserialize;

use super::template;
use crate::shell::{cargo, stdout_of};

/// Workspaces, and the packages of each that `weave-ctl` consists of.
const PARTS: [(&str, &[&str]); 2] = [
    ("Cargo.toml", &["weave-ctl", "weave-wait", "weave-plugin"]),
    ("weave-ebpf/Cargo.toml", &["weave-ebpf"]),
];
const PLATFORM: &str = "x86_64-unknown-linux-gnu";

/// Relevant part of the output of `cargo metadata`.
#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    version: String,
    license: Option<String>,
    /// Registry; `None` for weave's own crates.
    source: Option<String>,
    manifest_path: PathBuf,
}

/// Returns the list of all crates, followed by each different licence text once.
pub fn notices() -> Result<String> {
    let mut rows = BTreeSet::new();
    let mut texts: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (manifest, programs) in PARTS {
        let mut tree = vec![
            "tree",
            "--edges=normal,no-proc-macro",
            "--prefix=none",
            "--target",
            PLATFORM,
        ];
        tree.extend(programs.iter().flat_map(|name| ["--package", name]));
        let tree = output(manifest, &tree)?;
        let metadata = output(
            manifest,
            &["metadata", "--format-version=1", "--filter-platform", PLATFORM],
        )?;
        for package in serde_json::from_str::<Metadata>(&metadata)?.packages {
            let name = format!("{} v{}", package.name, package.version);
            if package.source.is_none() || !tree.lines().any(|line| line.trim_end_matches(" (*)") == name) {
                continue;
            }
            rows.insert(format!("{name:<40} {}\n", package.license.unwrap_or_default()));
            for file in fs::read_dir(package.manifest_path.with_file_name(""))?.flatten() {
                let upper = file.file_name().to_string_lossy().to_uppercase();
                if ["LICENSE", "COPYING", "NOTICE"]
                    .iter()
                    .any(|start| upper.starts_with(start))
                    && let Ok(text) = fs::read_to_string(file.path())
                {
                    texts
                        .entry(text.trim().to_owned())
                        .or_default()
                        .insert(package.name.clone());
                }
            }
        }
    }
    let section = |(text, names): (String, BTreeSet<String>)| {
        format!("\n{:=<80}\n{}\n\n{text}\n", "", Vec::from_iter(names).join(", "))
    };
    let texts: String = texts.into_iter().map(section).collect();
    Ok(format!(
        "{}\n{}{texts}",
        template("notices.txt")?,
        String::from_iter(rows)
    ))
}

fn output(manifest: &str, args: &[&str]) -> Result<String> {
    stdout_of(cargo().args(args).args([
        "--quiet",
        "--locked",
        "--all-features",
        "--manifest-path",
        manifest,
    ]))
}
