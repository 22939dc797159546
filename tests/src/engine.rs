//! Docker engines on virtual hosts, one on each.
//!
//! An engine runs in its own PID, mount and UTS namespaces, and in the network namespace of a
//! virtual host. When the first process of the PID namespace is killed, the engine and all its
//! containers end. The weave daemon has to be in the same PID namespace to find the containers'
//! processes; [`Engine::launch`] starts it there.

use std::fmt::Display;
use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, TcpStream};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::certificates::Certificates;
use crate::lab::{Host, netns, target_dir};
use crate::process::{self, BackgroundProcess, LIMIT, Output, wait_for};

/// Name of Docker's bridge.
pub const BRIDGE: &str = "docker0";
/// Address of Docker's bridge.
pub const GATEWAY: &str = "172.17.0.1";
/// Names the engine that runs instead of the installed one: a Debian suite, whose engine `cargo xtask
/// test` unpacks, or the version of one that was put beside those.
const ENGINE_VARIABLE: &str = "WEAVE_LAB_DOCKER";
/// Makes engines keep their images in containerd, as new installations of Docker 29 do.
const CONTAINERD_STORE_VARIABLE: &str = "WEAVE_LAB_CONTAINERD_STORE";
/// Option of dockerd for that store, since Docker 28.
pub const CONTAINERD_STORE: &str = "--feature=containerd-snapshotter=true";
/// Script that runs runc after removing the capability CAP_SYS_RESOURCE from the container's
/// configuration. Docker gives it to privileged containers, but the lab itself may not have it.
pub(crate) const RUNTIME: &str = r#"#!/bin/sh
for arg; do
    case $last in --bundle | -b) file=$arg/config.json ;; --process | -p) file=$arg ;; esac
    last=$arg
done
[ -z "$file" ] || sed -i 's/"CAP_SYS_RESOURCE",//g; s/,"CAP_SYS_RESOURCE"//g' "$file"
exec runc "$@"
"#;

/// Script of the first process in the engine's namespaces, which also adopts orphaned processes. It
/// mounts separate directories where containerd keeps its sockets (/run/containerd), where Docker
/// searches for plugins (/run/docker/plugins), and for what managed plugins mount from the host.
const INIT: &str = r#"
mkdir -p /run/containerd /run/docker "$1/plugins" "$1/lib"
mount --make-rslave / && mount -t tmpfs tmpfs /run/containerd && mount -t tmpfs tmpfs /run/docker &&
    mkdir /run/docker/plugins && mount --bind "$1/plugins" /run/docker/plugins && mount --bind "$1/lib" /var/lib &&
    mount -t bpf bpf /sys/fs/bpf && hostname "$2" || exit 1
sleep infinity & : > "$1/ready"
while :; do wait; done
"#;

/// Script that creates the image `box`, with busybox and a few commands. `$1` is a directory for
/// temporary files.
pub(crate) const IMPORT: &str = r#"
cd "$1" && mkdir -p image/bin && cp "$(command -v busybox)" image/bin/busybox &&
for name in sh sleep ping ip true; do ln -s busybox image/bin/$name; done &&
tar -C image -cf image.tar . && docker import image.tar box"#;

/// Script that starts dockerd. Its first arguments are a directory and a control group. The options
/// only keep the engines of a machine apart: bridge, forwarding and firewall rules are Docker's
/// defaults, as on the hosts of users.
const DOCKERD: &str = r#"
directory=$1 group=$2
shift 2
# dockerd runs itself again for each container, and would spend a third of that time collecting garbage.
export GOGC=400
PATH=${ENGINE_PATH:+$ENGINE_PATH:}$PATH
exec $WRAPPER dockerd --host "unix://$directory/docker.sock" --data-root "$directory/data" --exec-root "$directory/exec" \
    --pidfile "$directory/pid" --exec-opt native.cgroupdriver=cgroupfs --cgroup-parent "/$group" \
    --add-runtime "lab-runc=$directory/runtime" --default-runtime lab-runc "$@"
"#;

/// Docker engine on a virtual host.
#[derive(Debug)]
pub struct Engine<'a> {
    host: &'a Host,
    /// First process of the engine's PID namespace. Its end removes all namespaces of the engine.
    init: BackgroundProcess,
    dockerd: Option<BackgroundProcess>,
    /// Environment variables that tell weave how to connect to Docker. Empty if Docker uses its
    /// default socket.
    docker_env: Vec<(&'static str, String)>,
}

impl<'a> Engine<'a> {
    /// Starts an engine with Docker's default bridge, [`BRIDGE`], at the address [`GATEWAY`], and
    /// imports the image `box`.
    ///
    /// # Errors
    /// If a program is not installed, or the engine does not start.
    pub fn start(host: &'a Host) -> Result<Self> {
        Self::start_with_args(host, &[])
    }

    /// Creates Docker's bridge, as an earlier run of dockerd leaves it. dockerd itself would choose
    /// another subnet on a machine whose name servers are in this one.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn make_bridge(host: &Host) -> Result<()> {
        for command_line in [
            // Docker assigns a fixed MAC address, too. Without one, the bridge's MAC address
            // changes with its ports, and containers lose packets until they have learnt the new
            // address.
            &format!("link add {BRIDGE} address 02:42:ac:11:00:01 type bridge"),
            &format!("address add {GATEWAY}/16 dev {BRIDGE}"),
            &format!("link set {BRIDGE} up"),
        ] {
            let all: Vec<&str> = ["-n", host.netns()]
                .into_iter()
                .chain(command_line.split(' '))
                .collect();
            netns::ip(&all)?;
        }

        Ok(())
    }

    /// Starts an engine that accepts only TLS connections to the TCP address `address`, with
    /// certificates of `tls`.
    ///
    /// # Errors
    /// As [`Engine::start`].
    pub fn start_with_tls(host: &'a Host, address: &str, tls: &Certificates) -> Result<Self> {
        let options = tls.server_options();
        let mut extra_args = vec!["--tlsverify"];
        extra_args.extend(options.iter().map(String::as_str));
        let mut engine = Self::start_with_tcp_args(host, address, &extra_args)?;

        engine.docker_env.extend([
            ("DOCKER_TLS_VERIFY", "1".to_owned()),
            (
                "DOCKER_CERT_PATH",
                tls.client_directory().display().to_string(),
            ),
        ]);

        Ok(engine)
    }

    /// Starts an engine that accepts unencrypted connections to the TCP address `address`.
    ///
    /// # Errors
    /// As [`Engine::start`].
    pub fn start_with_tcp(host: &'a Host, address: &str) -> Result<Self> {
        // Without this option, Docker 20.10 delays its start as a warning.
        Self::start_with_tcp_args(host, address, &["--tls=false"])
    }

    fn start_with_tcp_args(host: &'a Host, address: &str, extra_args: &[&str]) -> Result<Self> {
        let tcp = format!("tcp://{address}");
        let mut engine = Self::start_with_args(host, &[&["--host", &tcp], extra_args].concat())?;
        engine.docker_env = vec![("DOCKER_HOST", tcp)];
        Ok(engine)
    }

    /// As [`Engine::start`], with further options of `dockerd`.
    ///
    /// # Errors
    /// As [`Engine::start`].
    pub fn start_with_args(host: &'a Host, extra_args: &[&str]) -> Result<Self> {
        let mut engine = Self::prepare(host)?;
        Self::make_bridge(host)?;
        engine.start_dockerd_with(extra_args)?;
        engine.import()?;
        Ok(engine)
    }

    /// Creates the namespaces of an engine, but does not start `dockerd`.
    ///
    /// # Errors
    /// As [`Engine::start`].
    pub fn prepare(host: &'a Host) -> Result<Self> {
        for program in ["dockerd", "containerd", "runc", "docker", "busybox"] {
            need(program)?;
        }

        let directory = directory(host)?;
        let runtime = directory.join("runtime");
        fs::write(&runtime, RUNTIME)?;
        fs::set_permissions(&runtime, fs::Permissions::from_mode(0o755))?;

        let text = directory.display().to_string();
        #[rustfmt::skip]
        let init = host.spawn(&["unshare", "--mount", "--propagation=slave", "--pid", "--uts", "--fork", "--kill-child", "--mount-proc",
                                "sh", "-c", INIT, "sh", &text, &host.name()])?;
        let ready = wait_for("the namespaces of the engine", LIMIT, || {
            Ok(directory.join("ready").exists().then_some(()))
        });
        ready.with_context(|| init.printed().unwrap_or_default())?;

        Ok(Self {
            host,
            init,
            dockerd: None,
            docker_env: Vec::new(),
        })
    }

    /// Starts `dockerd` and waits until it responds.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_dockerd(&mut self) -> Result<()> {
        self.start_dockerd_with(&[])
    }

    /// As [`Engine::start_dockerd`], with further options.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_dockerd_with(&mut self, extra_args: &[&str]) -> Result<()> {
        self.start_dockerd_through("", extra_args)
    }

    /// As [`Engine::start_dockerd_with`], as the argument of another command.
    ///
    /// # Errors
    /// If it does not start.
    pub fn start_dockerd_through(&mut self, wrapper: &str, extra_args: &[&str]) -> Result<()> {
        let directory = directory(self.host)?.display().to_string();
        let mut command = self.command("sh")?;
        command.env("WRAPPER", wrapper);
        command.args(["-c", DOCKERD, "sh", &directory, self.host.netns()]);
        command.args(selected_store()).args(extra_args);
        if let Some(programs) = selected_programs()? {
            command.env("ENGINE_PATH", programs);
        }

        let dockerd = BackgroundProcess::start(&mut command)?;
        let up = wait_for("the Docker engine", LIMIT, || {
            // The client takes much more processor time than this check.
            UnixStream::connect(format!("{directory}/docker.sock"))?;
            self.docker(&["version"])?.ok().map(Some)
        });
        up.with_context(|| dockerd.printed().unwrap_or_default())?;

        self.dockerd = Some(dockerd);
        Ok(())
    }

    /// Ends `dockerd` and its containers with SIGTERM, like `systemctl stop docker`.
    ///
    /// # Errors
    /// If it does not end.
    pub fn stop_dockerd(&mut self) -> Result<()> {
        let dockerd = self.dockerd.take().context("dockerd does not run")?;
        let pid = fs::read_to_string(directory(self.host)?.join("pid"))?;
        process::run(self.command("kill")?.args(["-TERM", pid.trim()]), LIMIT)?.ok()?;
        dockerd.finish(LIMIT).map(drop)
    }

    /// Returns the log of `dockerd`.
    ///
    /// # Errors
    /// If it does not run.
    pub fn log(&self) -> Result<String> {
        self.dockerd
            .as_ref()
            .context("dockerd does not run")?
            .printed()
    }

    /// Returns a command that will run in the mount and PID namespaces of the engine.
    ///
    /// # Errors
    /// If the engine has ended.
    pub fn command(&self, program: &str) -> Result<Command> {
        let pid = self.init.pid();
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"))?;
        let init = children.trim();
        ensure!(
            !init.is_empty(),
            "the engine has ended: {}",
            self.init.printed()?
        );

        let mut command = self.host.command("nsenter")?;
        command.args(["--target", init, "--mount", "--uts", "--pid", "--", program]);
        Ok(command)
    }

    /// Launches the weave daemon like [`Host::launch`], but in the engine's namespaces, where it
    /// finds the containers' processes and Docker's plugin directory.
    ///
    /// # Errors
    /// As [`Host::launch`].
    pub fn launch(&self, args: &[&str]) -> Result<()> {
        self.host.launch_with(self.weave_command()?, args)
    }

    fn weave_command(&self) -> Result<Command> {
        let mut command = self.command(&self.host.binary().display().to_string())?;
        command.envs(self.docker_env.iter().map(|(name, value)| (name, value)));
        Ok(command)
    }

    /// Returns the host on which the engine runs.
    pub fn host(&self) -> &'a Host {
        self.host
    }

    /// Makes `docker compose` work on the engine's host. The test must declare that it needs
    /// `Compose 2`.
    ///
    /// # Errors
    /// If Compose 2 is missing.
    pub fn install_compose(&self) -> Result<()> {
        self.link_compose(&compose_program()?)
    }

    /// Replaces the host's Compose by version 2.26 or 5.
    ///
    /// # Errors
    /// If the link cannot be made.
    pub fn install_other_compose(&self, version: &str) -> Result<()> {
        self.link_compose(&target_dir().join(format!("tools/compose-{version}/bin/docker-compose")))
    }

    fn link_compose(&self, program: &Path) -> Result<()> {
        let plugins = directory(self.host)?.join("client/cli-plugins");
        fs::create_dir_all(&plugins)?;

        let link = plugins.join("docker-compose");
        weave_os::file::remove(&link)?;
        Ok(symlink(program, link)?)
    }

    fn import(&self) -> Result<()> {
        let directory = directory(self.host)?.display().to_string();
        self.host
            .exec(&["sh", "-c", IMPORT, "sh", &directory])?
            .ok()
            .map(drop)
    }

    /// Runs `docker ARGS…`.
    ///
    /// # Errors
    /// As [`Host::exec`].
    pub fn docker(&self, args: &[&str]) -> Result<Output> {
        let mut all = vec!["docker"];
        all.extend(args);
        self.host.exec(&all)
    }

    /// Runs `docker run --detach --network NETWORK --name NAME` with the image `box`, and returns
    /// the container's full ID.
    ///
    /// # Errors
    /// If the container does not start.
    pub fn run(&self, name: &str, network: &str) -> Result<String> {
        self.run_with("box", &["--network", network, "--name", name])
    }

    /// Returns the engine's major version, such as 28.
    ///
    /// # Errors
    /// If the engine does not answer.
    pub fn major_version(&self) -> Result<u32> {
        let arguments = ["version", "--format", "{{.Server.Version}}"];
        let version = self.docker(&arguments)?.ok()?;

        let (major, _) = version.split_once('.').context("no version number")?;
        Ok(major.parse()?)
    }

    /// Runs `docker run --detach OPTIONS… IMAGE`, and returns the container's full ID.
    ///
    /// # Errors
    /// If the container does not start.
    pub fn run_with(&self, image: &str, options: &[&str]) -> Result<String> {
        let mut args = vec!["run", "--detach"];
        args.extend(options);
        args.extend([image, "sleep", "100000"]);
        let id = self.docker(&args)?.ok()?;
        Ok(id.trim().to_owned())
    }

    /// Waits until `target`, an address or a name, answers a ping from a container.
    ///
    /// # Errors
    /// If there is no response within the time limit.
    pub fn wait_ping(&self, container: &str, target: impl Display) -> Result<()> {
        let target = target.to_string();
        let ping = ["exec", container, "ping", "-c", "1", "-W", "1", &target];
        wait_for(&format!("{container} to reach {target}"), LIMIT, || {
            self.docker(&ping)?.ok().map(Some)
        })
        .map(drop)
    }

    /// Runs `weave-ctl ARGS…` in the engine's namespaces.
    ///
    /// # Errors
    /// As [`Host::exec`].
    pub fn weave(&self, args: &[&str]) -> Result<Output> {
        process::run(self.weave_command()?.args(args), LIMIT)
    }

    /// Runs a shell script in the engine's namespaces, and returns its standard output.
    ///
    /// # Errors
    /// If a command of the script fails.
    pub fn sh(&self, script: &str) -> Result<String> {
        process::run(self.command("sh")?.args(["-ec", script]), LIMIT)?.ok()
    }

    /// Returns the file of a container's network namespace, for [`netns::inside`].
    ///
    /// # Errors
    /// If the container does not exist.
    pub fn netns_of(&self, container: &str) -> Result<String> {
        let pid = self
            .docker(&["inspect", "--format={{.State.Pid}}", container])?
            .ok()?;
        Ok(self.netns_of_process(pid.trim()))
    }

    /// Returns the file of the network namespace of a process, by its ID in the engine's PID
    /// namespace.
    pub fn netns_of_process(&self, pid: impl Display) -> String {
        format!("/proc/{}/root/proc/{pid}/ns/net", self.init.pid())
    }

    /// Attaches a container and returns its address.
    ///
    /// # Errors
    /// If the command fails.
    pub fn attach(&self, name: &str) -> Result<Ipv4Addr> {
        let printed = self.weave(&["attach", name])?.ok()?;
        printed
            .trim()
            .parse()
            .with_context(|| format!("attach printed {printed:?}"))
    }

    /// Returns all allocated addresses with their owners, as JSON from the daemon.
    ///
    /// # Errors
    /// If the daemon does not respond.
    pub fn owned(&self) -> Result<String> {
        owned(self.host)
    }
}

/// Returns the directory with `dockerd` if the environment selects another engine than the
/// installed one.
pub(crate) fn selected_programs() -> Result<Option<PathBuf>> {
    let Ok(suite) = std::env::var(ENGINE_VARIABLE) else {
        return Ok(None);
    };
    let programs = target_dir().join(format!("tools/docker.io-{suite}/usr/sbin"));
    ensure!(programs.exists(), "needs Docker {suite}: cargo xtask test");
    Ok(Some(programs))
}

/// Returns the option of `dockerd` for the image store that the environment selects.
pub(crate) fn selected_store() -> Option<&'static str> {
    std::env::var_os(CONTAINERD_STORE_VARIABLE).map(|_| CONTAINERD_STORE)
}

/// Returns the client from the package of the selected engine, or the installed client if that
/// package has none.
///
/// # Errors
/// If `cargo xtask test` has not unpacked the engine.
pub fn matching_client() -> Result<PathBuf> {
    let packaged = selected_programs()?.map(|programs| programs.join("../bin/docker"));
    let packaged = packaged.filter(|client| client.exists());
    Ok(packaged.unwrap_or_else(|| PathBuf::from("docker")))
}

/// Returns the path of Compose 2.
///
/// # Errors
/// If `cargo xtask test` has not provided it.
pub fn compose_program() -> Result<PathBuf> {
    let program = target_dir().join("tools/docker-compose");
    ensure!(program.exists(), "needs Compose 2: cargo xtask test");
    Ok(program)
}

/// Returns the program of buildx, which comes with [`compose_program`].
#[must_use]
pub fn buildx_program() -> PathBuf {
    target_dir().join("tools/docker-buildx")
}

/// Returns all allocated addresses of a host with their owners, as JSON from the daemon.
pub(crate) fn owned(host: &Host) -> Result<String> {
    netns::inside(host.netns(), || {
        let mut stream = TcpStream::connect("127.0.0.1:6784")?;
        stream.write_all(b"GET /ip HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;

        let (head, body) = answer
            .split_once("\r\n\r\n")
            .context("the response has no header")?;
        ensure!(head.contains(" 200 "), "{answer}");
        Ok(body.to_owned())
    })
}

/// Checks that a program is installed.
///
/// # Errors
/// If it is not.
pub fn need(program: &str) -> Result<()> {
    let found = process::run(
        Command::new("sh").args(["-c", &format!("command -v {program}")]),
        LIMIT,
    )?;
    if found.success() {
        Ok(())
    } else {
        anyhow::bail!("needs {program}")
    }
}

/// Returns the directory for the files of the host's engine.
///
/// # Errors
/// If the directory does not exist.
pub fn directory(host: &Host) -> Result<PathBuf> {
    let directory = host.run_dir().with_file_name("docker");
    ensure!(directory.is_dir(), "the lab has no directory for Docker");
    Ok(directory)
}
