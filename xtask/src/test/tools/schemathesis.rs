//! Installs schemathesis, which tests the HTTP API against its description. Debian has no package
//! for it.

use std::process::Command;

use anyhow::Result;

use crate::shell::{run, target};

const PACKAGE: &str = "schemathesis==4.32.5";

/// Creates the virtual environment target/tools/schemathesis, if it is missing.
pub(crate) fn install() -> Result<()> {
    let directory = target().join("tools/schemathesis");
    if directory.join("bin/schemathesis").exists() {
        return Ok(());
    }

    println!("  installing {PACKAGE} from PyPI");
    run(Command::new("python3").args(["-m", "venv"]).arg(&directory))?;
    run(Command::new(directory.join("bin/pip")).args(["install", "--quiet", PACKAGE]))
}
