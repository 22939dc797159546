//! Builds the programs of the workspace.
//!
//! Cargo derives the features of all libraries from the selected packages, and compiles them again for each other
//! selection. All development builds therefore select the whole workspace: demo, lab and tests share one build.

use std::path::PathBuf;

use anyhow::Result;

use crate::ebpf;
use crate::shell::{cargo, compile, target};

/// Builds all programs that run on the virtual hosts of a lab, with the development profile.
pub fn programs() -> Result<()> {
    ebpf::build()?;
    compile(cargo().args(["build", "--workspace", "--bins", "--locked"]))
}

/// Builds one program with the development profile, and returns its path.
pub fn program(name: &str) -> Result<PathBuf> {
    compile(cargo().args(["build", "--workspace", "--bin", name, "--locked"]))?;
    Ok(target().join("debug").join(name))
}
