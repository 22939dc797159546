//! docs/guides/kubernetes.md, which leaves weave installed.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::Result;
use tempfile::TempDir;
use weave_tests::kubernetes::{Cluster, contrib, programs};

use crate::documents::page::Page;
use crate::documents::reader::{Machines, follow};

/// Administrator's workstation. It shares this machine's files, so the guide may write only below `~`.
struct Laptop<'a> {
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

pub(super) fn install_weave(cluster: &Cluster) -> Result<()> {
    let home = tempfile::tempdir()?;
    fs::copy(cluster.manifest()?, home.path().join("weave-kubernetes.yaml"))?;
    fs::copy(
        contrib("reader.yaml"),
        home.path().join("weave-kubernetes-reader.yaml"),
    )?;
    symlink(cluster.lab().host(1)?.binary(), home.path().join("weave-ctl"))?;
    follow(
        &Laptop { cluster, home },
        &Page::read("docs/guides/kubernetes.md")?,
    )?;
    cluster.wait_network()
}
