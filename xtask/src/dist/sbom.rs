//! Software bill of materials of `weave-ctl`, in the JSON format of `CycloneDX` 1.5.
//!
//! It has neither a date nor a serial number, so that a release can be reproduced.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use weave_image::sha256;

use super::VERSION;
use super::crates::Crate;
use crate::shell::output_of;
use crate::vm::Arch;

/// Returns the document for one program.
pub fn document(program: &Path, arch: Arch, crates: &BTreeSet<Crate>) -> Result<String> {
    let mut components = vec![standard_library()?, c_library(arch)?];
    for package in crates {
        let licence = package
            .license
            .as_ref()
            .with_context(|| format!("{} names no licence", package.name))?;
        // Old crates separate alternatives with a slash, which SPDX does not allow.
        let licence = licence
            .split('/')
            .map(str::trim)
            .collect::<Vec<_>>()
            .join(" OR ");
        components.push(library("cargo", &package.name, &package.version, &licence));
    }

    let references: Vec<_> = components
        .iter()
        .map(|component| &component["bom-ref"])
        .collect();
    let document = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {
            "type": "application",
            "bom-ref": "weave-ctl",
            "name": "weave-ctl",
            "version": VERSION,
            "licenses": [{"expression": env!("CARGO_PKG_LICENSE")}],
            "hashes": [{"alg": "SHA-256", "content": sha256(program)?}],
        }},
        "components": components,
        "dependencies": [{"ref": "weave-ctl", "dependsOn": references}],
    });

    Ok(format!("{document:#}\n"))
}

fn library(ecosystem: &str, name: &str, version: &str, licence: &str) -> Value {
    let url = format!("pkg:{ecosystem}/{name}@{}", version.replace('+', "%2B"));
    json!({
        "type": "library",
        "bom-ref": url,
        "purl": url,
        "name": name,
        "version": version,
        "licenses": [{"expression": licence}],
    })
}

fn standard_library() -> Result<Value> {
    let version = version_from("rustc", "--version").context("rustc prints no version")?;
    Ok(library(
        "generic",
        "rust-std",
        &version,
        "MIT OR Apache-2.0",
    ))
}

/// The version of glibc's package is preferred, because it also tells which security fixes are
/// included.
fn c_library(arch: Arch) -> Result<Value> {
    let is_native = arch == Arch::HOST;
    let package = if is_native {
        format!("libc6-dev:{arch}")
    } else {
        format!("libc6-dev-{arch}-cross")
    };

    let packaged = output_of(
        "dpkg-query",
        &["--show", "--showformat=${Version}", &package],
    );
    let version = match packaged {
        None if is_native => version_from("getconf", "GNU_LIBC_VERSION"),
        version => version,
    };
    let version =
        version.with_context(|| format!("the version of glibc is unknown: install {package}"))?;

    Ok(library("generic", "glibc", &version, "LGPL-2.1-or-later"))
}

/// Runs a command that prints a name and a version, and returns the version.
fn version_from(program: &str, argument: &str) -> Option<String> {
    output_of(program, &[argument])?
        .split(' ')
        .nth(1)
        .map(str::to_owned)
}
