//! Debian's Ansible, cloud-init and SSH server, as an archive that the lab's hosts unpack for themselves.
//!
//! They are never installed on this machine: cloud-init would reconfigure it at its next boot, and sshd would open a port.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::{run, target};
use crate::vm::{Arch, Archive, host_release};

/// Path of the archive in the target directory.
pub(crate) const ARCHIVE: &str = "tools/provisioning.tar";
const PACKAGES: [&str; 4] = ["ansible-core", "cloud-init", "openssh-server", "python3-apt"];
/// What would start by itself, and large parts that no test needs.
const EXCLUDED: [&str; 6] = [
    "lib/systemd",
    "lib/udev",
    "ansible_test",
    "share/doc",
    "share/ieee-data",
    "share/locale",
];

/// Makes the archive, if it is missing.
pub(crate) fn download() -> Result<()> {
    let file = target().join(ARCHIVE);
    if file.exists() {
        return Ok(());
    }
    let release = host_release().context("Ansible and cloud-init are tested only on Debian")?;
    println!("  downloading {} for the lab's hosts, once", PACKAGES.join(", "));
    let partial = file.with_extension("partial");
    if partial.exists() {
        fs::remove_dir_all(&partial)?;
    }
    let archive = Archive::open(&partial, Arch::HOST, &[&release, &format!("{release}-security")])?;
    archive.download_with_dependencies(&PACKAGES, true)?;
    archive.unpack(&partial, &EXCLUDED)?;
    run(Command::new("tar")
        .args(["-cf", "usr.tar", "usr"])
        .current_dir(&partial))?;
    fs::rename(partial.join("usr.tar"), file)?;
    Ok(fs::remove_dir_all(partial)?)
}
