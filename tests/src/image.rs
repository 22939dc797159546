//! Contents of the container image and of Docker's managed plugin: the program, its BPF objects, and required
//! libraries. All files come from this machine; no registry is needed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

use crate::process::{self, LIMIT};

/// Path of `weave-ctl` in the image.
pub const PROGRAM: &str = "/usr/local/bin/weave-ctl";
/// Files that `cargo xtask build-ebpf` creates and the daemon needs.
const ARTIFACTS: [&str; 4] = ["weave.bpf.o", "weave-debug.bpf.o", "weave-wait", "weave-plugin"];
/// Programs with which the daemon changes the packet filter.
const TOOLS: [&str; 4] = ["nft", "xtables-nft-multi", "xtables-legacy-multi", "ipset"];
/// Folders that the daemon or Docker expects.
const FOLDERS: [&str; 10] = [
    "dev",
    "etc",
    "home/weave",
    "host",
    "proc",
    "run/docker/plugins",
    "run/weave",
    "sys",
    "tmp",
    "var/lib/weave",
];

/// Creates the root file system in `folder`, which must not exist. `artifacts` is the folder with the BPF objects. If
/// `nft` is not installed on this machine, the image lacks it, and `weave expose` does not work there.
///
/// # Errors
/// If a file is missing or cannot be written.
pub fn rootfs(folder: &Path, program: &Path, artifacts: &Path) -> Result<()> {
    for name in FOLDERS {
        fs::create_dir_all(folder.join(name))?;
    }
    copy_into(folder, program, Path::new(PROGRAM))?;
    // Debug symbols are removed to reduce the size of the image. A failure is harmless.
    let _larger = Command::new("strip")
        .arg(path_in(folder, Path::new(PROGRAM)))
        .status();
    symlink(
        "weave-ctl",
        path_in(folder, Path::new(PROGRAM)).with_file_name("weave"),
    )?;
    for name in ARTIFACTS {
        copy_into(
            folder,
            &artifacts.join(name),
            &Path::new("/usr/local/lib/weave").join(name),
        )?;
    }
    // Documentation and scripts for Weave Net's DaemonSet use this path.
    symlink(PROGRAM, folder.join("home/weave/weave"))?;
    symlink("../run", folder.join("var/run"))?;
    let mut needed = libraries(program)?;
    for tool in TOOLS {
        needed.append(&mut copy_tool(folder, tool)?);
    }
    for library in needed {
        copy_into(folder, &library, &library)?;
    }
    // iptables loads a library for each match and target that it lists.
    let multiarch = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
    for place in [&multiarch, "/usr/lib64/xtables", "/usr/lib/xtables"] {
        for entry in fs::read_dir(place).into_iter().flatten().flatten() {
            copy_into(folder, &entry.path(), &entry.path())?;
        }
    }
    Ok(())
}

/// Copies a program, if it is installed, with the links to it. Returns its libraries.
fn copy_tool(folder: &Path, name: &str) -> Result<BTreeSet<PathBuf>> {
    let places = ["/usr/sbin", "/sbin", "/usr/bin"].map(Path::new);
    let Some(place) = places.into_iter().find(|place| place.join(name).is_file()) else {
        return Ok(BTreeSet::new());
    };
    copy_into(folder, &place.join(name), &Path::new("/usr/sbin").join(name))?;
    for entry in fs::read_dir(place)?.flatten() {
        if fs::read_link(entry.path()).is_ok_and(|target| target == Path::new(name)) {
            symlink(name, folder.join("usr/sbin").join(entry.file_name()))?;
        }
    }
    libraries(&place.join(name))
}

/// Returns the libraries of a program, dynamic linker included; nothing for a static program.
fn libraries(program: &Path) -> Result<BTreeSet<PathBuf>> {
    let output = process::run(Command::new("ldd").arg(program), LIMIT)?;
    let found = output
        .stdout
        .split_whitespace()
        .filter(|word| word.starts_with('/'));
    if output.stdout.contains("not found") {
        bail!("a library is missing: {output}");
    }
    Ok(found.map(PathBuf::from).collect())
}

fn path_in(folder: &Path, path: &Path) -> PathBuf {
    folder.join(path.strip_prefix("/").unwrap_or(path))
}

fn copy_into(folder: &Path, from: &Path, to: &Path) -> Result<()> {
    let to = path_in(folder, to);
    fs::create_dir_all(to.parent().unwrap_or(folder))?;
    fs::copy(from, &to).with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Writes the root file system as an image for `docker load`. `work` is a folder for temporary files.
///
/// # Errors
/// If a program is missing or fails.
pub fn archive(rootfs: &Path, work: &Path, tag: &str, to: &Path) -> Result<()> {
    let container = json!({
        "Entrypoint": [PROGRAM],
        "Cmd": ["launch"],
        "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "WEAVE_FOREGROUND=1"],
        "StopSignal": "SIGTERM",
    });
    archive_with(rootfs, work, tag, &container, to)
}

/// Writes any image like [`archive`]. `container`: command and environment, as `config` of the OCI image specification.
pub(crate) fn archive_with(
    rootfs: &Path,
    work: &Path,
    tag: &str,
    container: &Value,
    to: &Path,
) -> Result<()> {
    fs::create_dir_all(work)?;
    let layer = work.join("layer.tar");
    // With these options, the same files always result in the same image.
    let reproducible = [
        "--sort=name",
        "--mtime=@0",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
    ];
    let mut tar = Command::new("tar");
    tar.args(reproducible)
        .arg("-C")
        .arg(rootfs)
        .arg("-cf")
        .arg(&layer)
        .arg(".");
    process::run(&mut tar, LIMIT)?.ok()?;
    let sum = process::run(Command::new("sha256sum").arg(&layer), LIMIT)?.ok()?;
    let sum = sum
        .split_whitespace()
        .next()
        .context("sha256sum printed nothing")?;
    let architecture = match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    };
    let config = json!({
        "architecture": architecture,
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": container,
        "rootfs": {"type": "layers", "diff_ids": [format!("sha256:{sum}")]},
    });
    let manifest = json!([{"Config": "config.json", "RepoTags": [tag], "Layers": ["layer.tar"]}]);
    fs::write(work.join("config.json"), config.to_string())?;
    fs::write(work.join("manifest.json"), manifest.to_string())?;
    let mut tar = Command::new("tar");
    tar.args(reproducible).arg("-C").arg(work).arg("-cf").arg(to);
    process::run(tar.args(["manifest.json", "config.json", "layer.tar"]), LIMIT)?.ok()?;
    Ok(())
}

/// Returns `config.json` of the managed plugin (control.md 4.10). The plugin loads no kernel modules, so it does not
/// request the capability for that.
#[must_use]
pub(crate) fn plugin_config() -> Value {
    let mount = |name: &str, source: &str, destination: &str| {
        json!({"name": name, "description": format!("the host's {source}"), "source": source,
               "destination": destination, "type": "bind", "options": ["rbind", "rw"], "settable": ["source"]})
    };
    let variable = |(name, description): &(&str, &str)| json!({"name": name, "description": description, "settable": ["value"], "value": ""});
    let variables = [
        ("LOG_LEVEL", "debug, info, warning or error"),
        ("EXTRA_ARGS", "more options for weave launch"),
        ("WEAVE_PASSWORD", "password that encrypts traffic between hosts"),
        (
            "WEAVE_MTU",
            "MTU of containers, in bytes; chosen automatically if empty",
        ),
        ("WEAVE_MULTICAST", "1: adds a multicast route in all networks"),
        ("IPALLOC_RANGE", "address range that weave allocates from"),
        ("WEAVE_HTTP_ADDR", "listen address of the HTTP API"),
        (
            "WEAVE_STATUS_ADDR",
            "listen address of the read-only status pages",
        ),
        ("WEAVE_NO_FASTDP", "1: disables the fast path"),
    ];
    json!({
        "description": "Weave networks for Docker in swarm mode",
        "documentation": "docs/docker.md",
        "interface": {"socket": "weave.sock", "types": ["docker.networkdriver/1.0"]},
        "entrypoint": [PROGRAM, "plugin-v2-launch"],
        "workdir": "/",
        "network": {"type": "host"},
        "linux": {"capabilities": ["CAP_SYS_ADMIN", "CAP_NET_ADMIN"]},
        "mounts": [
            mount("proc", "/proc", "/host/proc"),
            mount("docker", "/var/run/docker.sock", "/var/run/docker.sock"),
            mount("lib", "/var/lib", "/host/var/lib"),
            mount("etc", "/etc", "/host/etc"),
            mount("bpf", "/sys/fs/bpf", "/sys/fs/bpf"),
        ],
        "env": variables.iter().map(variable).collect::<Vec<_>>(),
    })
}

/// Creates the files for `docker plugin create` in `folder`.
///
/// # Errors
/// As [`rootfs`].
pub fn plugin(folder: &Path, program: &Path, artifacts: &Path) -> Result<()> {
    rootfs(&folder.join("rootfs"), program, artifacts)?;
    fs::write(
        folder.join("config.json"),
        serde_json::to_string_pretty(&plugin_config())?,
    )?;
    Ok(())
}
