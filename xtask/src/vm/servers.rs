//! Prepares `target/servers` for the tests on whole machines (`tests/tests/servers.rs`), which boot
//! Debian from a disk.
//!
//! | file | content |
//! |---|---|
//! | `bookworm/`, `trixie/` | what `disk.sh` leaves |
//! | `1/`, `2/` | the .deb of the working tree as it is released, in two revisions |
//! | `qemu` | a script that runs qemu, with KVM if the host has it |

use std::ffi::OsStr;
use std::fs;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::PathBuf;

use anyhow::{Result, ensure};

use super::debian::{KEYRING, mirror};
use super::guest::{cached, qemu};
use super::machine::has_kvm;
use super::{Arch, quote};
use crate::packages::{self, Program};
use crate::shell::{as_root, run, target};
use crate::{dist, setup};

/// Directory of the files, in the target directory.
pub const DIRECTORY: &str = "servers";
const INSTALL: &str = include_str!("disk.sh");
const TOOLS: [Program; 4] = [
    Program::new("mmdebstrap", "mmdebstrap"),
    Program::new("mkfs.ext4", "e2fsprogs"),
    Program::new("ssh", "openssh-client"),
    Program::new(KEYRING, "debian-archive-keyring"),
];

/// Builds the packages, and the disks that are missing.
pub fn prepare() -> Result<()> {
    ensure!(
        Arch::HOST == Arch::Amd64,
        "the tests on whole machines need an amd64 host"
    );
    packages::install(&TOOLS)?;

    let directory = target().join(DIRECTORY);
    let _missing = fs::remove_dir_all(&directory);
    for revision in [1, 2] {
        dist::package(revision, &directory.join(revision.to_string()))?;
    }

    for suite in ["bookworm", "trixie"] {
        setup::link(&disk(suite)?, &directory.join(suite))?;
    }
    Ok(fs::write(directory.join("qemu"), qemu_script()?)?)
}

fn disk(suite: &str) -> Result<PathBuf> {
    let version = BuildHasherDefault::<DefaultHasher>::new().hash_one(INSTALL) as u32;
    cached(&format!("disk-{suite}-{version:08x}"), |to| {
        fs::create_dir_all(to)?;
        let mut shell = as_root("sh")?;
        run(shell
            .args(["-c", INSTALL, "disk.sh", suite, &mirror(suite)?])
            .current_dir(to))
    })
}

fn qemu_script() -> Result<String> {
    let mut command = qemu(Arch::HOST)?;
    command.args(["-accel", if has_kvm() { "kvm" } else { "tcg" }]);

    let mut script = String::new();
    for (name, value) in command.get_envs() {
        script += &format!(
            "export {}={}\n",
            name.display(),
            quote_os(value.unwrap_or_default())
        );
    }

    let arguments: Vec<_> = command.get_args().map(quote_os).collect();
    let arguments = arguments.join(" ");
    Ok(format!(
        "{script}exec {} {arguments} \"$@\"\n",
        quote_os(command.get_program())
    ))
}

fn quote_os(text: &OsStr) -> String {
    quote(&text.to_string_lossy())
}
