//! The guides for Kubernetes, as an administrator follows them.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context as _, Result};
use tempfile::TempDir;
use weave_tests::kubernetes::{Cluster, TIMEOUT, contrib, programs};
use weave_tests::process;

use crate::documents::page::Page;
use crate::documents::reader::{Machines, follow};

/// Administrator's workstation. It shares this machine's files, so the guide may write only below
/// `~`.
pub(super) struct Laptop<'a> {
    cluster: &'a Cluster<'a>,
    home: TempDir,
}

impl Machines for Laptop<'_> {
    fn names(&self) -> Vec<&str> {
        vec!["laptop"]
    }

    fn command(&self, _name: &str, program: &str) -> Result<Command> {
        let home = self.home.path();
        let path = format!(
            "{}/.local/bin:{}:/usr/bin:/bin",
            home.display(),
            programs()?.display()
        );
        let mut command = self.cluster.client(program)?;
        command.env("HOME", home).env("PATH", path);
        Ok(command)
    }
}

impl<'a> Laptop<'a> {
    /// Creates a workstation with the files of a release.
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Result<Self> {
        let home = tempfile::tempdir()?;
        fs::copy(
            cluster.manifest()?,
            home.path().join("weave-kubernetes.yaml"),
        )?;
        fs::copy(
            contrib("reader.yaml"),
            home.path().join("weave-kubernetes-reader.yaml"),
        )?;
        symlink(
            cluster.lab().host(1)?.binary(),
            home.path().join("weave-ctl"),
        )?;

        Ok(Self { cluster, home })
    }

    /// Follows those sections of the migration guide whose headings begin with these texts.
    pub(super) fn follow_migration_guide(&self, beginnings: &[&str]) -> Result<()> {
        self.follow_sections(
            Page::read("docs/guides/migrating-kubernetes.md")?,
            beginnings,
        )
    }

    /// Like [`Self::follow_migration_guide`], for the guide to upgrades.
    pub(super) fn follow_upgrade_guide(&self, beginnings: &[&str]) -> Result<()> {
        self.follow_sections(
            Page::read("docs/guides/upgrading-kubernetes.md")?,
            beginnings,
        )
    }

    fn follow_sections(&self, page: Page, beginnings: &[&str]) -> Result<()> {
        let sections = page.into_sections();
        for beginning in beginnings {
            let found = sections
                .iter()
                .find(|(heading, _)| heading.starts_with(beginning));
            let (_, section) =
                found.with_context(|| format!("the guide has no section {beginning}"))?;
            follow(self, section)?;
        }

        Ok(())
    }

    /// Runs a script in the home directory, and returns its output.
    pub(super) fn sh(&self, script: &str) -> Result<String> {
        let mut shell = self.command("laptop", "sh")?;
        shell.current_dir(&self.home).args(["-ec", script]);

        process::run(&mut shell, TIMEOUT)?.ok()
    }
}

/// Follows the guide that installs weave on a new cluster.
pub(super) fn install_weave(cluster: &Cluster) -> Result<()> {
    follow(
        &Laptop::new(cluster)?,
        &Page::read("docs/guides/kubernetes.md")?,
    )?;
    cluster.wait_network()
}
