//! `cargo xtask image` and `cargo xtask plugin`: build the container image and the Docker plugin from a release build
//! and libraries of this machine, without a registry.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result};
use weave_tests::image;

use crate::ebpf;
use crate::shell::{cargo, heading, run as run_command, target};

/// Name of the image.
const TAG: &str = "weave:latest";

/// Builds the release. Returns the path of the program and the directory with its accompanying files.
fn build() -> Result<(PathBuf, PathBuf)> {
    crate::setup::need(&[("iptables", "iptables"), ("ipset", "ipset")])?;
    heading("Build");
    let artifacts = ebpf::build()?;
    run_command(cargo().args(["build", "--release", "--package", "weave-ctl"]))?;
    Ok((target().join("release/weave-ctl"), artifacts))
}

/// Creates an empty directory.
fn create_empty_folder(name: &str) -> Result<PathBuf> {
    let folder = target().join(name);
    match fs::remove_dir_all(&folder) {
        Err(e) if e.kind() != std::io::ErrorKind::NotFound => {
            return Err(e).context(folder.display().to_string());
        }
        _ => {}
    }
    fs::create_dir_all(&folder)?;
    Ok(folder)
}

/// Builds the container image into target/weave-image.tar.
pub fn image() -> Result<()> {
    let (program, artifacts) = build()?;
    heading("Image");
    let folder = create_empty_folder("image")?;
    let (rootfs, to) = (folder.join("rootfs"), target().join("weave-image.tar"));
    image::rootfs(&rootfs, &program, &artifacts)?;
    if !rootfs.join("usr/sbin/nft").exists() {
        println!("  nft is not installed, so the image lacks it and `weave expose` will not work");
    }
    image::archive(&rootfs, &folder.join("work"), TAG, &to)?;
    println!("  {}: {} bytes", to.display(), fs::metadata(&to)?.len());
    println!(
        "  next: docker load -i {}   then as in docs/docker.md or docs/kubernetes.md",
        to.display()
    );
    Ok(())
}

/// Builds the managed plugin into target/plugin.
pub fn plugin() -> Result<()> {
    let (program, artifacts) = build()?;
    heading("Plugin");
    let folder = create_empty_folder("plugin")?;
    image::plugin(&folder, &program, &artifacts)?;
    println!("  {}", folder.display());
    println!(
        "  next: docker plugin create weave {0}   and   docker plugin enable weave",
        folder.display()
    );
    Ok(())
}
