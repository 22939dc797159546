//! Debian's packages as archives that the lab's hosts unpack for themselves.
//!
//! They are never installed on this machine: cloud-init would reconfigure it at its next boot, and
//! the servers would open ports.

use std::fs;
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::{run, target};
use crate::vm::{Arch, DebianArchive, host_release};

/// Packages that make one archive, together with those of their dependencies that this machine
/// lacks.
pub(crate) struct PackageBundle {
    /// Path of the archive in the target directory.
    pub path: &'static str,
    packages: &'static [&'static str],
}

/// What the Compose guides need on their hosts. Pebble stands in for Let's Encrypt.
pub(crate) const SERVERS: PackageBundle = PackageBundle {
    path: "tools/servers.tar",
    packages: &[
        "dbus",
        "openssh-server",
        "openssl",
        "pebble",
        "postgresql",
        "systemd-resolved",
    ],
};

pub(crate) const PROVISIONING: PackageBundle = PackageBundle {
    path: "tools/provisioning.tar",
    packages: &["ansible-core", "cloud-init", "python3-apt"],
};

/// What would start by itself, and large parts that no test needs.
const EXCLUDED: [&str; 10] = [
    "lib/systemd/system",
    "lib/systemd/system-generators",
    "lib/udev",
    "ansible_test",
    "bitcode",
    "libLLVM*",
    "libz3*",
    "share/doc",
    "share/ieee-data",
    "share/locale",
];

impl PackageBundle {
    /// Makes the archive, if it is missing.
    pub(crate) fn download(&self) -> Result<()> {
        let file = target().join(self.path);
        if file.exists() {
            return Ok(());
        }

        let names = self.packages.join(", ");
        let release =
            host_release().with_context(|| format!("the tests with {names} run only on Debian"))?;
        println!("  downloading {names} for the lab's hosts, once");

        let partial = file.with_extension("partial");
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }

        let archive = DebianArchive::open(
            &partial,
            Arch::HOST,
            &[&release, &format!("{release}-security")],
        )?;
        archive.download_with_dependencies(self.packages, true)?;
        archive.unpack(&partial, &EXCLUDED)?;

        run(Command::new("tar")
            .args(["-cf", "usr.tar", "usr"])
            .current_dir(&partial))?;
        fs::rename(partial.join("usr.tar"), file)?;

        Ok(fs::remove_dir_all(partial)?)
    }
}
