//! Files of a cluster: programs, credentials and images.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::json;

use crate::engine::{RUNTIME, need};
use crate::lab::{Host, Lab};
use weave_image::{self as image, HOST_ARCH};

/// Image that the manifest and the chart in `contrib` name.
pub const IMAGE: &str = concat!("localhost/weave:", env!("CARGO_PKG_VERSION"));
/// Image with busybox, whose containers sleep unless they have a command.
pub const BOX: &str = "docker.io/library/busybox:1.29";
/// Image that the end-to-end tests of Kubernetes 1.20 run.
const AGNHOST: &str = "k8s.gcr.io/e2e-test-images/agnhost:2.21";

/// Returns the directory with the programs that `cargo xtask setup --kubernetes` has selected.
///
/// # Errors
/// If there is none.
pub fn programs() -> Result<PathBuf> {
    let link = crate::lab::target_dir().join("kubernetes");
    link.canonicalize()
        .map_err(|_| anyhow::anyhow!("needs Kubernetes: cargo xtask setup --kubernetes"))
}

/// Returns the path of a file in `contrib/kubernetes`.
pub fn contrib(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .with_file_name("contrib/kubernetes")
        .join(name)
}

/// Creates the cluster's directory with everything but the images.
pub(super) fn write(lab: &Lab, directory: &Path, programs: &Path) -> Result<()> {
    for program in [
        "containerd",
        "runc",
        "busybox",
        "conntrack",
        "ipset",
        "/usr/lib/cni/portmap",
    ] {
        need(program)?;
    }

    fs::create_dir(directory)?;
    symlink(programs, directory.join("bin"))?;
    fs::write(directory.join("runtime"), RUNTIME)?;
    fs::set_permissions(directory.join("runtime"), fs::Permissions::from_mode(0o755))?;

    let server = format!("https://{}:6443", lab.host(1)?.ipv4()?);
    let nodes = lab.hosts().iter().map(|host| {
        (
            host.name(),
            format!("system:node:{}", host.name()),
            "system:nodes",
        )
    });
    let admin = ("admin".to_owned(), "admin".to_owned(), "system:masters");

    let mut tokens = String::new();
    // The token of a user is simply its name, which is safe because only root can enter the lab's
    // network.
    for (name, user, group) in nodes.chain([admin]) {
        tokens += &format!("{name},{user},{user},{group}\n");
        let cluster =
            json!({"server": server, "certificate-authority": directory.join("pki/apiserver.crt")});
        let config = json!({
            "apiVersion": "v1", "kind": "Config", "current-context": "lab",
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": name}}],
            "clusters": [{"name": "lab", "cluster": cluster}],
            "users": [{"name": name, "user": {"token": name}}],
        });
        fs::write(directory.join(format!("{name}.conf")), config.to_string())?;
    }

    Ok(fs::write(directory.join("tokens.csv"), tokens)?)
}

/// Writes the images that each node imports.
pub(super) fn images(host: &Host, directory: &Path) -> Result<()> {
    let [weave, busybox] = ["weave", "busybox"].map(|name| directory.join("images").join(name));
    image::rootfs(&weave, host.binary())?;
    image::archive(
        &weave,
        IMAGE,
        HOST_ARCH,
        &image::weave_container(),
        &directory.join("weave.tar"),
    )?;

    let script = r#"mkdir -p "$1/bin" "$1/tmp" && cp "$(command -v busybox)" "$1/bin" &&
        chroot "$1" /bin/busybox --install -s /bin"#;
    host.exec(&["sh", "-c", script, "sh", &busybox.display().to_string()])?
        .ok()?;
    let sleep =
        json!({"Env": ["PATH=/bin"], "Cmd": ["sleep", "2147483647"], "StopSignal": "SIGKILL"});
    image::archive(
        &busybox,
        BOX,
        HOST_ARCH,
        &sleep,
        &directory.join("busybox.tar"),
    )?;

    let agnhost = directory.join("bin/agnhost");
    if agnhost.exists() {
        fs::copy(agnhost, busybox.join("agnhost"))?;
        let pause = json!({"Env": ["PATH=/bin"], "Entrypoint": ["/agnhost"], "Cmd": ["pause"]});
        image::archive(
            &busybox,
            AGNHOST,
            HOST_ARCH,
            &pause,
            &directory.join("agnhost.tar"),
        )?;
    }

    Ok(fs::remove_dir_all(directory.join("images"))?)
}
