//! Files of a release, made by `cargo xtask dist` from the program under test.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use tempfile::TempDir;

use crate::lab::{Host, target_dir};
use crate::process::{self, LIMIT};

/// Directory with the files; removed when dropped.
#[derive(Debug)]
pub struct Release(TempDir);

impl Release {
    /// Makes files of one kind. `revision` is that of a package, and also makes the program differ
    /// from others.
    ///
    /// # Errors
    /// If a .deb is wanted on another system than Debian, or `dist` fails.
    pub fn make(host: &Host, kind: &str, revision: u32) -> Result<Self> {
        Self::make_with(host, kind, revision, &[])
    }

    /// Like [`Release::make`], with further options of `dist`.
    ///
    /// # Errors
    /// As [`Release::make`].
    pub fn make_with(host: &Host, kind: &str, revision: u32, options: &[&str]) -> Result<Self> {
        if kind == "deb" && !Path::new("/var/lib/dpkg/status").exists() {
            anyhow::bail!("needs dpkg");
        }

        let release = Self(tempfile::tempdir()?);
        let program = release.0.path().join("weave-ctl");
        let mut strip = Command::new("sh");
        strip.args(["-ec", r#"strip -o "$1" "$0"; echo "$2" >> "$1""#]);
        process::run(
            strip
                .arg(host.binary())
                .arg(&program)
                .arg(revision.to_string()),
            LIMIT,
        )?
        .ok()?;

        let mut dist = Command::new(target_dir().join("debug/xtask"));
        dist.args([
            "dist",
            kind,
            "--arch",
            weave_image::HOST_ARCH,
            "--revision",
            &revision.to_string(),
        ]);
        dist.env("DEBFULLNAME", "Test")
            .env("DEBEMAIL", "test@example.org");
        dist.args(options)
            .arg("--program")
            .arg(program)
            .arg("--out")
            .arg(release.directory());
        process::run(&mut dist, 2 * LIMIT)?.ok()?;

        Ok(release)
    }

    /// Returns the directory with the files.
    #[must_use]
    pub fn directory(&self) -> PathBuf {
        self.0.path().join("dist")
    }

    /// Returns the file whose name has this ending.
    ///
    /// # Errors
    /// If there is none.
    pub fn file(&self, ending: &str) -> Result<PathBuf> {
        let mut files = fs::read_dir(self.directory())?
            .flatten()
            .map(|entry| entry.path());
        files
            .find(|path| path.to_string_lossy().ends_with(ending))
            .with_context(|| format!("the release has no *{ending}"))
    }
}
