//! The commands of README.md, the tutorial and the guides, run as they are printed. [`page`]
//! describes the notation.
//!
//! Pages and scripts are read at run time, so a change to them needs no build.

mod guides;
pub(crate) mod page;
pub(crate) mod reader;
mod reverse_proxy;
pub(crate) mod scene;

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Lab, Plan, repository};
use weave_tests::process::{self, LIMIT};

use page::Page;

/// Returns the files with an extension below a directory.
fn files(directory: &Path, extension: &str) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(files(&path, extension)?);
        } else if path.extension().is_some_and(|own| own == extension) {
            found.push(path);
        }
    }
    Ok(found)
}

#[test]
#[ignore = "needs root"]
fn the_line_for_developers_launches_the_fast_path() {
    Plan::mesh(1).test("fromsource", |lab: &Lab| {
        let host = lab.host(1)?;
        let readme = fs::read_to_string(repository().join("README.md"))?;
        let mut scripts = readme
            .split("```")
            .filter_map(|block| block.strip_prefix("sh\n"));
        let script =
            scripts.find(|script| script.contains("cargo xtask build-ebpf && weave-ctl launch"));
        let script = script.context("README has no such line")?;

        let mut shell = host.command("sh")?;
        // Everything is built already, unless Cargo has to wait for another run.
        process::run(
            shell.args(["-ec", script]).current_dir(repository()),
            8 * LIMIT,
        )?
        .ok()?;

        let status = host.weave(&["status"])?.ok()?;
        ensure!(status.contains("Program: loaded"), "{status}");
        Ok(())
    });
}

mod tests {
    use super::*;

    #[test]
    fn every_console_block_is_run_by_a_test() -> Result<()> {
        let mut tests = String::new();
        for source in files(&repository().join("tests/tests"), "rs")? {
            tests += &fs::read_to_string(source)?;
        }

        for file in files(&repository().join("docs"), "md")? {
            if !fs::read_to_string(&file)?.contains("```console") {
                continue;
            }
            let path = file.strip_prefix(repository())?.to_string_lossy();
            ensure!(
                tests.contains(&format!("Page::read({path:?})")),
                "no test runs {path}: add one to tests/tests/documents/guides.rs, or use `sh` blocks"
            );
            Page::read(&path)?;
        }
        Ok(())
    }

    /// One run thus proves both.
    #[test]
    fn the_session_of_readme_begins_the_tutorial() -> Result<()> {
        let readme = Page::read("README.md")?;
        let tutorial = Page::read("docs/tutorials/getting-started.md")?;
        let mut expected = tutorial.commands();
        for command in readme.commands() {
            assert_eq!(Some(command), expected.next());
        }
        Ok(())
    }

    #[test]
    fn the_guide_shows_the_example_for_cloud_init() -> Result<()> {
        let guide = fs::read_to_string(repository().join("docs/guides/autoscaling.md"))?;
        let example = fs::read_to_string(repository().join("contrib/cloud-init/worker.yaml"))?;
        ensure!(guide.contains(&format!("```yaml\n{example}```")));
        Ok(())
    }
}
