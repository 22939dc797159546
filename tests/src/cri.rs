//! containerd on a virtual host, driven through the Container Runtime Interface (CRI) as a kubelet
//! does it.
//!
//! The gRPC client is curl. Field numbers are those of `runtime.v1` in `k8s.io/cri-api`, file
//! api.proto.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::engine::{self, Engine, need};
use crate::lab::Host;
use crate::process::{self, BackgroundProcess, LIMIT, wait_for};

/// Script that hides the machine's /run, and creates the root directory `$1/image` with busybox.
const PREPARE: &str = r#"
mount -t tmpfs tmpfs /run && mount -t tmpfs tmpfs /dev/shm && mkdir /run/lock
# podman cleans up in a process without these variables.
ln -s "$WEAVE_RUN_DIR" /run/weave && ln -s "$WEAVE_DATA_DIR" /var/lib/weave
mkdir -p "$1/image/bin" && cp "$(command -v busybox)" "$1/image/bin"
"#;

/// Script that imports `$1/image` as the image of sandboxes.
const IMPORT: &str = r#"
cd "$1" && tar -C image -cf layer.tar .
printf '{"architecture": "%s", "os": "linux", "config": {"Entrypoint": ["/bin/busybox", "sleep", "100000"]},
    "rootfs": {"type": "layers", "diff_ids": ["sha256:%s"]}}' \
    "$(uname -m)" "$(sha256sum layer.tar | cut -c -64)" >config.json
echo '[{"Config": "config.json", "RepoTags": ["localhost/pause:1"], "Layers": ["layer.tar"]}]' >manifest.json
tar -cf - manifest.json config.json layer.tar | ctr --address "$1/cri.sock" --namespace k8s.io images import -
"#;

/// Creates mount and PID namespaces for a container runtime, with their own /run and /var/lib. The
/// directory `image` in [`engine::directory`] is a root directory with `/bin/busybox`.
///
/// # Errors
/// As [`Engine::prepare`].
pub fn namespaces(host: &Host) -> Result<Engine<'_>> {
    let engine = Engine::prepare(host)?;
    run_script(&engine, PREPARE)?;
    Ok(engine)
}

fn run_script(engine: &Engine<'_>, script: &str) -> Result<String> {
    let directory = engine::directory(engine.host())?;
    process::run(
        engine
            .command("sh")?
            .args(["-ec", script, "sh"])
            .arg(directory),
        LIMIT,
    )?
    .ok()
}

/// Running containerd. It ends with all its pods when this value is dropped.
pub struct Containerd<'a> {
    engine: Engine<'a>,
    process: BackgroundProcess,
    socket: PathBuf,
}

impl<'a> Containerd<'a> {
    /// Starts containerd with the CNI plugins in `bin` and the network configuration in `conf`.
    ///
    /// # Errors
    /// If a program is missing, or containerd does not start.
    pub fn start(host: &'a Host, bin: &Path, conf: &Path) -> Result<Self> {
        need("curl")?;
        let (engine, directory) = (namespaces(host)?, engine::directory(host)?);
        let (socket, file) = (
            directory.join("cri.sock"),
            directory.join("containerd.toml"),
        );

        let config = format!(
            r#"version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            grpc = {{ address = {socket:?} }}
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "localhost/pause:1"
            restrict_oom_score_adj = true
            disable_apparmor = true
            cni = {{ bin_dir = {bin:?}, conf_dir = {conf:?} }}"#
        );
        fs::write(&file, config)?;

        let process =
            BackgroundProcess::start(engine.command("containerd")?.arg("--config").arg(file))?;
        let containerd = Self {
            engine,
            process,
            socket,
        };

        containerd
            .import()
            .with_context(|| containerd.process.printed().unwrap_or_default())?;
        Ok(containerd)
    }

    fn import(&self) -> Result<()> {
        let images = || self.call("ImageService/ListImages", &[]);
        wait_for("containerd", LIMIT, || images().map(Some))?;
        run_script(&self.engine, IMPORT)?;
        wait_for("the image", LIMIT, || {
            Ok(String::from_utf8_lossy(&images()?)
                .contains("pause:1")
                .then_some(()))
        })
    }

    /// Starts the sandbox of a pod and returns its ID.
    ///
    /// # Errors
    /// With containerd's message.
    pub fn run_pod(&self, name: &str, annotations: &[(&str, &str)]) -> Result<String> {
        let metadata = [field(1, name), field(2, name), field(3, "default")].concat();
        let cgroup_parent = field(1, format!("/{}", self.engine.host().netns()));
        let mut config = [field(1, metadata), field(8, cgroup_parent)].concat();
        for (key, value) in annotations {
            config.extend(field(7, [field(1, key), field(2, value)].concat()));
        }

        let response = self.call("RuntimeService/RunPodSandbox", &field(1, config))?;
        text_at(&response, &[1])
    }

    /// Returns the two addresses that containerd reports for a pod.
    ///
    /// # Errors
    /// If it reports fewer.
    pub fn addresses(&self, id: &str) -> Result<[IpAddr; 2]> {
        let response = self.call("RuntimeService/PodSandboxStatus", &field(1, id))?;
        // status.network.ip and status.network.additional_ips.ip
        Ok([
            text_at(&response, &[1, 5, 1])?.parse()?,
            text_at(&response, &[1, 5, 2, 1])?.parse()?,
        ])
    }

    /// Stops and removes a pod.
    ///
    /// # Errors
    /// With containerd's message.
    pub fn remove_pod(&self, id: &str) -> Result<()> {
        self.call("RuntimeService/StopPodSandbox", &field(1, id))?;
        self.call("RuntimeService/RemovePodSandbox", &field(1, id))
            .map(drop)
    }

    fn call(&self, method: &str, message: &[u8]) -> Result<Vec<u8>> {
        // A gRPC frame starts with a flag for compression and the length.
        let head = [&[0][..], &u32::try_from(message.len())?.to_be_bytes()].concat();
        let (request, response) = (
            tempfile::NamedTempFile::new()?,
            tempfile::NamedTempFile::new()?,
        );
        fs::write(&request, [&head, message].concat())?;

        let mut curl = Command::new("curl");
        curl.args([
            "-sS",
            "--http2-prior-knowledge",
            "--noproxy",
            "*",
            "--dump-header",
            "-",
        ])
        .args(["-H", "content-type: application/grpc", "-H", "te: trailers"])
        .args(["--data-binary", &format!("@{}", request.path().display())])
        .arg("--unix-socket")
        .arg(&self.socket)
        .arg("--output")
        .arg(response.path())
        .arg(format!("http://localhost/runtime.v1.{method}"));
        let output = process::run(&mut curl, LIMIT)?;

        // A failed call has no message.
        let frame = fs::read(&response)?;
        ensure!(frame.len() >= head.len(), "{output}");
        Ok(frame[head.len()..].to_vec())
    }
}

/// Encodes a protobuf field that contains a text or a message. `number` must be below 16.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let (mut bytes, mut length) = (vec![number << 3 | 2], content.as_ref().len());
    while length >= 0x80 {
        bytes.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&bytes, &[length as u8][..], content.as_ref()].concat()
}

/// Returns the text in nested protobuf messages at a path of field numbers.
fn text_at(message: &[u8], path: &[u64]) -> Result<String> {
    let found = path
        .iter()
        .try_fold(message, |message, number| find(message, *number));
    Ok(String::from_utf8(
        found
            .with_context(|| format!("the response has no field {path:?}"))?
            .to_vec(),
    )?)
}

/// Returns the first field with this number. The messages of CRI contain only varints and fields
/// with a length.
fn find(mut message: &[u8], number: u64) -> Option<&[u8]> {
    loop {
        let (key, value) = (varint(&mut message)?, varint(&mut message)?);
        if key & 7 == 2 {
            let content = message.split_off(..usize::try_from(value).ok()?)?;
            if key >> 3 == number {
                return Some(content);
            }
        }
    }
}

fn varint(bytes: &mut &[u8]) -> Option<u64> {
    let last = bytes.iter().position(|byte| byte & 0x80 == 0)?;
    let digits = bytes.split_off(..=last)?.iter().rev();
    Some(digits.fold(0, |value, byte| value << 7 | u64::from(byte & 0x7f)))
}
