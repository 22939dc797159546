//! Container image and Docker's managed plugin: `weave-ctl`, and the programs with which it changes
//! the packet filter. No registry and no engine is needed.

#![allow(clippy::missing_errors_doc, reason = "any error just fails the task")]

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail, ensure};
use serde_json::{Value, json};

/// Path of `weave-ctl` in the image.
pub const PROGRAM: &str = "/usr/local/bin/weave-ctl";
/// Debian's name for the architecture of this machine, which images use as well.
pub const HOST_ARCH: &str = if cfg!(target_arch = "aarch64") {
    "arm64"
} else {
    "amd64"
};
/// Debian packages of `TOOLS`.
pub const PACKAGES: [&str; 3] = ["nftables", "iptables", "ipset"];
/// Programs with which the daemon changes the packet filter.
const TOOLS: [&str; 4] = ["nft", "xtables-nft-multi", "xtables-legacy-multi", "ipset"];
/// Directories that the daemon or Docker expects.
const DIRECTORIES: [&str; 10] = [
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

/// Adds `program` and the directories that it needs to the root file system in `directory`.
///
/// # Errors
/// If a file is missing or cannot be written.
pub fn add_program(directory: &Path, program: &Path) -> Result<()> {
    for name in DIRECTORIES {
        fs::create_dir_all(directory.join(name))?;
    }

    copy_into(directory, program, Path::new(PROGRAM))?;
    symlink(
        "weave-ctl",
        path_in(directory, Path::new(PROGRAM)).with_file_name("weave"),
    )?;

    // Documentation and scripts for Weave Net's DaemonSet use this path.
    symlink(PROGRAM, directory.join("home/weave/weave"))?;
    Ok(symlink("../run", directory.join("var/run"))?)
}

/// Creates a root file system for tests in `directory`, with the tools and libraries of this
/// machine.
///
/// # Errors
/// If a file is missing or cannot be written.
pub fn rootfs(directory: &Path, program: &Path) -> Result<()> {
    add_program(directory, program)?;

    // Debug symbols are removed to reduce the size of the image. A failure is harmless.
    let _larger = Command::new("strip")
        .arg(path_in(directory, Path::new(PROGRAM)))
        .status();

    let mut needed = libraries(program)?;
    for tool in TOOLS {
        needed.append(&mut copy_tool(directory, tool)?);
    }
    for library in needed {
        copy_into(directory, &library, &library)?;
    }

    // iptables loads a library for each match and target that it lists.
    let multiarch = format!("/usr/lib/{}-linux-gnu/xtables", std::env::consts::ARCH);
    for place in [&multiarch, "/usr/lib64/xtables", "/usr/lib/xtables"] {
        for entry in fs::read_dir(place).into_iter().flatten().flatten() {
            copy_into(directory, &entry.path(), &entry.path())?;
        }
    }

    Ok(())
}

/// Copies a program, if it is installed, with the links to it. Returns its libraries.
fn copy_tool(directory: &Path, name: &str) -> Result<BTreeSet<PathBuf>> {
    let places = ["/usr/sbin", "/sbin", "/usr/bin"].map(Path::new);
    let Some(place) = places.into_iter().find(|place| place.join(name).is_file()) else {
        return Ok(BTreeSet::new());
    };

    copy_into(
        directory,
        &place.join(name),
        &Path::new("/usr/sbin").join(name),
    )?;
    for entry in fs::read_dir(place)?.flatten() {
        if fs::read_link(entry.path()).is_ok_and(|target| target == Path::new(name)) {
            symlink(name, directory.join("usr/sbin").join(entry.file_name()))?;
        }
    }

    libraries(&place.join(name))
}

/// Returns the libraries of a program, dynamic linker included; nothing for a static program.
fn libraries(program: &Path) -> Result<BTreeSet<PathBuf>> {
    let output = String::from_utf8(Command::new("ldd").arg(program).output()?.stdout)?;
    if output.contains("not found") {
        bail!("a library of {} is missing: {output}", program.display());
    }

    Ok(output
        .split_whitespace()
        .filter(|word| word.starts_with('/'))
        .map(PathBuf::from)
        .collect())
}

fn path_in(directory: &Path, path: &Path) -> PathBuf {
    directory.join(path.strip_prefix("/").unwrap_or(path))
}

fn copy_into(directory: &Path, from: &Path, to: &Path) -> Result<()> {
    let to = path_in(directory, to);
    fs::create_dir_all(to.parent().unwrap_or(directory))?;
    fs::copy(from, &to)
        .with_context(|| format!("cannot copy {} to {}", from.display(), to.display()))?;
    Ok(())
}

/// Returns the command and the environment of weave's image, as `config` of the OCI image
/// specification.
#[must_use]
pub fn weave_container() -> Value {
    json!({
        "Entrypoint": [PROGRAM],
        "Cmd": ["launch"],
        "Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "WEAVE_FOREGROUND=1"],
        "StopSignal": "SIGTERM",
    })
}

/// Writes a root file system as an archive in the OCI image layout. The archive also has the
/// `manifest.json` that `docker load` needs before Docker 25. `container` is a value like that of
/// [`weave_container`].
///
/// # Errors
/// If a program is missing or fails.
pub fn archive(rootfs: &Path, tag: &str, arch: &str, container: &Value, to: &Path) -> Result<()> {
    let layout = to.with_extension("layout");
    fs::create_dir_all(layout.join("blobs/sha256"))?;
    let new = layout.join("new");

    tar(rootfs, &["."], &new)?;
    let layer = store_blob(&layout, &new, "layer.v1.tar")?;

    let config = json!({
        "architecture": arch,
        "os": "linux",
        "created": "1970-01-01T00:00:00Z",
        "config": container,
        "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
    });
    fs::write(&new, config.to_string())?;
    let config = store_blob(&layout, &new, "config.v1+json")?;

    let kind = "application/vnd.oci.image.manifest.v1+json";
    fs::write(
        &new,
        json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]})
            .to_string(),
    )?;
    let mut manifest = store_blob(&layout, &new, "manifest.v1+json")?;
    let name = if tag.contains('/') {
        tag.to_owned()
    } else {
        format!("docker.io/library/{tag}")
    };
    manifest["annotations"] =
        json!({"io.containerd.image.name": name, "org.opencontainers.image.ref.name": name});

    let files = [
        ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
        (
            "index.json",
            json!({"schemaVersion": 2, "manifests": [manifest]}),
        ),
        (
            "manifest.json",
            json!([{"Config": blob_path(&config), "RepoTags": [tag], "Layers": [blob_path(&layer)]}]),
        ),
    ];
    for (name, content) in &files {
        fs::write(layout.join(name), content.to_string())?;
    }

    tar(
        &layout,
        &[&files.map(|(name, _)| name)[..], &["blobs"]].concat(),
        to,
    )?;

    Ok(fs::remove_dir_all(layout)?)
}

/// Moves `file` into the blobs of an image layout, and returns its descriptor.
fn store_blob(layout: &Path, file: &Path, kind: &str) -> Result<Value> {
    let (sum, size) = (sha256(file)?, fs::metadata(file)?.len());
    fs::rename(file, layout.join("blobs/sha256").join(&sum))?;

    Ok(json!({
        "mediaType": format!("application/vnd.oci.image.{kind}"),
        "digest": format!("sha256:{sum}"),
        "size": size,
    }))
}

/// Returns the path within the image layout of the blob with this descriptor.
fn blob_path(descriptor: &Value) -> Option<String> {
    let digest = descriptor["digest"].as_str()?;
    Some(format!("blobs/{}", digest.replace(':', "/")))
}

/// Writes members of a directory as an archive, which is compressed if its name ends with `gz`. The
/// same files always result in the same archive.
///
/// # Errors
/// If `tar` fails.
pub fn tar(directory: &Path, members: &[&str], to: &Path) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args([
        "--sort=name",
        "--mtime=@946684800",
        "--owner=0",
        "--group=0",
        "--numeric-owner",
        "--auto-compress",
    ]);
    let status = tar
        .arg("-C")
        .arg(directory)
        .arg("-cf")
        .arg(to)
        .args(members)
        .status()?;

    ensure!(status.success(), "tar cannot write {}", to.display());
    Ok(())
}

/// Returns the SHA-256 of a file, in hexadecimal.
///
/// # Errors
/// If the file cannot be read.
pub fn sha256(file: &Path) -> Result<String> {
    let output = String::from_utf8(Command::new("sha256sum").arg(file).output()?.stdout)?;
    let sum = output.split_whitespace().next().map(str::to_owned);
    sum.with_context(|| format!("cannot read {}", file.display()))
}

/// Returns `config.json` of the managed plugin (control.md 4.10). The plugin loads no kernel
/// modules, so it does not request the capability for that.
#[must_use]
fn plugin_config() -> Value {
    let variables = [
        ("LOG_LEVEL", "debug, info, warning or error"),
        ("EXTRA_ARGS", "more options for weave launch"),
        (
            "WEAVE_PASSWORD",
            "password that encrypts traffic between hosts",
        ),
        (
            "WEAVE_MTU",
            "MTU of containers, in bytes; chosen automatically if empty",
        ),
        (
            "WEAVE_MULTICAST",
            "1: adds a multicast route in all networks",
        ),
        ("IPALLOC_RANGE", "address range that weave allocates from"),
        ("WEAVE_HTTP_ADDR", "listen address of the HTTP API"),
        (
            "WEAVE_STATUS_ADDR",
            "listen address of the read-only status pages",
        ),
        ("WEAVE_NO_FASTDP", "1: disables the fast path"),
    ];

    // Not recursive, because the mounts below /run would keep other containers' namespaces alive.
    let mut run = plugin_mount("run", "/run", "/host/run");
    run["options"] = json!(["bind", "rw"]);

    json!({
        "description": "Weave networks for Docker in swarm mode",
        "documentation": "docs/reference/docker.md",
        "interface": {"socket": "weave.sock", "types": ["docker.networkdriver/1.0"]},
        "entrypoint": [PROGRAM, "plugin-v2-launch"],
        "workdir": "/",
        "network": {"type": "host"},
        "linux": {"capabilities": ["CAP_SYS_ADMIN", "CAP_NET_ADMIN"]},
        "mounts": [
            plugin_mount("proc", "/proc", "/host/proc"),
            plugin_mount("docker", "/var/run/docker.sock", "/var/run/docker.sock"),
            plugin_mount("lib", "/var/lib", "/host/var/lib"),
            plugin_mount("etc", "/etc", "/host/etc"),
            plugin_mount("bpf", "/sys/fs/bpf", "/sys/fs/bpf"),
            run,
        ],
        "env": variables.iter().map(plugin_variable).collect::<Vec<_>>(),
    })
}

fn plugin_mount(name: &str, source: &str, destination: &str) -> Value {
    json!({
        "name": name,
        "description": format!("the host's {source}"),
        "source": source,
        "destination": destination,
        "type": "bind",
        "options": ["rbind", "rw"],
        "settable": ["source"],
    })
}

fn plugin_variable((name, description): &(&str, &str)) -> Value {
    json!({"name": name, "description": description, "settable": ["value"], "value": ""})
}

/// Makes a directory that contains a `rootfs` ready for `docker plugin create`.
///
/// # Errors
/// If the directory cannot be written.
pub fn add_plugin_config(directory: &Path) -> Result<()> {
    fs::write(
        directory.join("config.json"),
        serde_json::to_string_pretty(&plugin_config())?,
    )?;
    Ok(())
}
