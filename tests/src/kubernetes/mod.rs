//! A real Kubernetes cluster on the hosts of a lab. Each host is a node with its own containerd,
//! kubelet and kube-proxy. The control plane runs in the network of the first host, but outside its
//! node.
//!
//! All processes belong to the hosts' network namespaces or descend from such a process, so they
//! end with the lab.

mod files;
mod pod;

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
pub use files::{BOX, IMAGE, contrib, programs};
pub use pod::{PORT, Pod, PodReply, network_policy, pod_spec, request_tcp, request_udp};
use serde_json::{Value, json};

use crate::lab::{Host, Lab, netns};
use crate::process::{self, wait_for};

/// Time limit for each step. Kubernetes repeats failed steps with growing delays.
pub const TIMEOUT: Duration = Duration::from_secs(300);
/// Address of the nodes' router, from which clients outside the cluster connect: see
/// [`Lab::underlay`].
pub const OUTSIDE: &str = "172.30.0.254";
/// Kind of the object that limits what weave may change in nodes.
const ADMISSION_POLICY: &str = "ValidatingAdmissionPolicy";
/// Shell function that runs a program in the background and restarts it, like a service manager.
const SUPERVISOR_FUNCTION: &str =
    "keep() { while :; do \"$@\" >>\"$1.log\" 2>&1 || :; sleep 1; done & }\n";

/// Way in which kube-proxy implements Services.
#[derive(Clone, Copy, Debug)]
pub enum ProxyMode {
    Iptables,
    Ipvs,
}

impl ProxyMode {
    /// Returns the value of kube-proxy's option `--proxy-mode`.
    fn name(self) -> &'static str {
        match self {
            Self::Iptables => "iptables",
            Self::Ipvs => "ipvs",
        }
    }
}

/// Handle of the cluster on a lab. All its state is in files.
pub struct Cluster<'a> {
    lab: &'a Lab,
    /// Directory with credentials, images, and the data and logs of the control plane.
    directory: PathBuf,
}

impl<'a> Cluster<'a> {
    /// Starts a cluster without a pod network, from the programs in the directory `programs`. Waits
    /// for all nodes.
    ///
    /// # Errors
    /// If a program is missing, or the cluster does not start.
    pub fn start(lab: &'a Lab, programs: &Path) -> Result<Self> {
        Self::start_with(lab, programs, ProxyMode::Iptables)
    }

    /// As [`Cluster::start`], with kube-proxy in this mode.
    ///
    /// # Errors
    /// As [`Cluster::start`].
    pub fn start_with(lab: &'a Lab, programs: &Path, mode: ProxyMode) -> Result<Self> {
        let (cluster, first) = (Self::from_lab(lab)?, lab.host(1)?);
        files::write(lab, &cluster.directory, programs)?;
        fs::write(cluster.directory.join("proxy-mode"), mode.name())?;

        netns::ip(&[
            "-n",
            &lab.underlay(),
            "address",
            "add",
            &format!("{OUTSIDE}/24"),
            "dev",
            "s0",
        ])?;
        first.open_port("tcp", 6443)?;
        for host in lab.hosts() {
            host.open_port("tcp", 10250)?;
            host.exec(&["ip", "route", "add", "default", "via", OUTSIDE])?
                .ok()?;
            // The kubelet would wait for the metadata service of a cloud.
            host.exec(&["ip", "route", "add", "unreachable", "169.254.0.0/16"])?
                .ok()?;
        }

        cluster.spawn(first, &cluster.directory, include_str!("control-plane.sh"))?;
        files::images(first, &cluster.directory)?;
        lab.hosts().iter().try_for_each(|host| cluster.boot(host))?;

        let names: Vec<String> = lab
            .hosts()
            .iter()
            .map(|host| format!("node/{}", host.name()))
            .collect();
        let all = format!("get serviceaccount/default {}", names.join(" "));
        eventually("all nodes", || cluster.kubectl(&all)).with_context(|| cluster.diagnose())?;
        Ok(cluster)
    }

    /// Returns the handle of a cluster that was started earlier.
    ///
    /// # Errors
    /// If the lab has no hosts.
    pub fn from_lab(lab: &'a Lab) -> Result<Self> {
        let directory = lab.host(1)?.run_dir().with_file_name("cluster");
        Ok(Self { lab, directory })
    }

    /// Returns the lab, whose hosts have the names of the nodes.
    pub fn lab(&self) -> &'a Lab {
        self.lab
    }

    /// Returns the administrator's kubeconfig, which works in the network namespaces of the hosts.
    pub fn kubeconfig(&self) -> PathBuf {
        self.directory.join("admin.conf")
    }

    /// Returns a command for a client of the cluster, such as `kubectl` or `helm`.
    ///
    /// # Errors
    /// If the lab is gone.
    pub fn client(&self, program: &str) -> Result<Command> {
        let mut command = self.command(self.lab.host(1)?, program)?;
        command.env("KUBECONFIG", self.kubeconfig());
        Ok(command)
    }

    /// Returns a command with an empty environment: the variables of the lab would mislead the CNI
    /// plugin.
    fn command(&self, host: &Host, program: &str) -> Result<Command> {
        let mut command = Command::new(program);
        let path = format!(
            "{}/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            self.directory.display()
        );
        command
            .env_clear()
            .env("PATH", path)
            .env("HOME", &self.directory);
        netns::enter(&mut command, host.netns())?;
        Ok(command)
    }

    /// Starts a script in a directory. The script outlives this process.
    fn spawn(&self, host: &Host, directory: &Path, script: &str) -> Result<()> {
        fs::create_dir_all(directory)?;
        let log = File::create(directory.join("script.log"))?;

        let mut command = self.command(host, "sh")?;
        command
            .args(["-ec", &[SUPERVISOR_FUNCTION, script].concat()])
            .current_dir(directory)
            .process_group(0);
        command.env("CLUSTER", &self.directory).envs([
            ("NAME", host.name()),
            ("ADDRESS", host.ipv4()?.to_string()),
            ("GROUP", host.netns().to_owned()),
            ("SANDBOX", BOX.to_owned()),
            (
                "INIT",
                [SUPERVISOR_FUNCTION, include_str!("node.sh")].concat(),
            ),
        ]);

        let mut child = command
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        std::thread::spawn(move || child.wait());
        Ok(())
    }

    /// Starts the node on a host, with the disk of its last run.
    ///
    /// # Errors
    /// If the script cannot be started.
    pub fn boot(&self, host: &Host) -> Result<()> {
        self.spawn(host, &disk(host), include_str!("boot.sh"))
    }

    /// Ends a node like a power failure: only its disk remains. All interfaces of the host except
    /// `lo` and `eth0` are deleted.
    ///
    /// # Errors
    /// If the node does not run.
    pub fn power_off(&self, host: &Host) -> Result<()> {
        let pid = init_pid(host)?;
        process::signal(pid, libc::SIGKILL);

        eventually("the end of the node and its pods", || {
            let status = fs::read_to_string(format!("/proc/{pid}/status"));
            ensure!(
                status.ok().is_none_or(|status| status.contains("zombie")),
                "it runs"
            );

            for line in host.exec(&["ip", "-brief", "link"])?.ok()?.lines() {
                let name = line.split([' ', '@']).next().unwrap_or_default();
                if !["lo", "eth0"].contains(&name) {
                    host.exec(&["ip", "link", "delete", name])?.ok()?;
                }
            }
            Ok(())
        })
    }

    /// Copies etcd's data.
    ///
    /// # Errors
    /// If etcd does not run, or the copy fails.
    pub fn back_up_etcd(&self) -> Result<()> {
        let first = self.lab.host(1)?;
        let [data, backup] =
            ["etcd", "etcd-backup"].map(|name| self.directory.join(name).display().to_string());

        signal_program(first, "etcd", libc::SIGSTOP)?;
        first.exec(&["cp", "--archive", &data, &backup])?.ok()?;
        signal_program(first, "etcd", libc::SIGCONT)
    }

    /// Restarts etcd on the copy from [`Cluster::back_up_etcd`], and the API server with it.
    ///
    /// # Errors
    /// If they do not run, or there is no copy.
    pub fn restore_etcd(&self) -> Result<()> {
        let first = self.lab.host(1)?;
        let [data, backup, lost] =
            ["etcd", "etcd-backup", "etcd-lost"].map(|name| self.directory.join(name));

        signal_program(first, "etcd", libc::SIGSTOP)?;
        fs::rename(&data, lost)?;
        fs::rename(backup, data)?;
        signal_program(first, "kube-apiserver", libc::SIGKILL)?;
        signal_program(first, "etcd", libc::SIGKILL)
    }

    /// Runs `kubectl` with arguments that are separated by spaces, and returns its output.
    ///
    /// # Errors
    /// If it fails.
    pub fn kubectl(&self, line: &str) -> Result<String> {
        process::run(
            self.client("kubectl")?.args(line.split_whitespace()),
            TIMEOUT,
        )?
        .ok()
    }

    /// Returns the output of `kubectl get SELECTION` as JSON.
    ///
    /// # Errors
    /// If there is no such object.
    pub fn get(&self, selection: &str) -> Result<Value> {
        Ok(self
            .kubectl(&format!("get --output=json {selection}"))?
            .parse()?)
    }

    /// Creates or changes objects.
    ///
    /// # Errors
    /// If the API server refuses one.
    pub fn apply(&self, objects: &[Value]) -> Result<()> {
        self.send("apply", objects)
    }

    /// Creates objects without the annotation by which `kubectl apply` would later remove their
    /// fields.
    ///
    /// # Errors
    /// If the API server refuses one.
    pub fn create(&self, objects: &[Value]) -> Result<()> {
        self.send("create", objects)
    }

    /// Runs `kubectl VERB -f` with a file of these objects.
    fn send(&self, verb: &str, objects: &[Value]) -> Result<()> {
        let file = tempfile::NamedTempFile::new_in(&self.directory)?;
        fs::write(
            &file,
            json!({"apiVersion": "v1", "kind": "List", "items": objects}).to_string(),
        )?;
        process::run(
            self.client("kubectl")?.args([verb, "-f"]).arg(file.path()),
            TIMEOUT,
        )?
        .ok()
        .map(drop)
    }

    /// Runs `kubectl apply -f FILE`.
    ///
    /// # Errors
    /// If the API server refuses an object.
    pub fn apply_file(&self, file: &Path) -> Result<()> {
        process::run(
            self.client("kubectl")?.args(["apply", "-f"]).arg(file),
            TIMEOUT,
        )?
        .ok()
        .map(drop)
    }

    /// Returns whether the cluster has admission policies, which came with Kubernetes 1.30.
    ///
    /// # Errors
    /// If the API server does not answer.
    pub fn has_admission_policies(&self) -> Result<bool> {
        let kinds = self.kubectl("get --raw=/apis/admissionregistration.k8s.io/v1")?;
        Ok(kinds.contains(ADMISSION_POLICY))
    }

    /// Returns the path of a manifest with which the nodes use the fast path: if the kernel lacks ESP,
    /// it turns encryption off.
    ///
    /// # Errors
    /// As [`Cluster::default_manifest`].
    pub fn manifest(&self) -> Result<PathBuf> {
        const VARIABLES: &str = "          env:\n";

        let file = self.default_manifest()?;
        if !self.lab.host(1)?.has_esp()? {
            let in_clear =
                format!("{VARIABLES}            - {{name: WEAVE_ENCRYPT, value: '0'}}\n");
            fs::write(
                &file,
                fs::read_to_string(&file)?.replacen(VARIABLES, &in_clear, 1),
            )?;
        }
        Ok(file)
    }

    /// Returns the path of weave's manifest, without the kinds that this version of Kubernetes lacks.
    ///
    /// # Errors
    /// If the API server doesn't answer, or the file cannot be copied.
    pub fn default_manifest(&self) -> Result<PathBuf> {
        let has_policies = self.has_admission_policies()?;
        let text = fs::read_to_string(contrib("weave.yaml"))?;
        let known: Vec<_> = text
            .split("---\n")
            .filter(|object| has_policies || !object.contains(ADMISSION_POLICY))
            .collect();

        let file = self.directory.join("weave.yaml");
        fs::write(&file, known.join("---\n"))?;
        Ok(file)
    }

    /// Applies weave's manifest and waits for the network.
    ///
    /// # Errors
    /// As [`Cluster::wait_network`].
    pub fn install_weave(&self) -> Result<()> {
        self.apply_file(&self.manifest()?)?;
        self.wait_network()
    }

    /// Waits until the DaemonSet is up to date, and all nodes are ready and connected to each other
    /// by the fast path, if the kernel can encrypt it where that is needed.
    ///
    /// # Errors
    /// After [`TIMEOUT`].
    pub fn wait_network(&self) -> Result<()> {
        self.kubectl("--namespace=kube-system rollout status daemonset/weave-net")?;
        for condition in ["Ready", "NetworkUnavailable=False"] {
            self.kubectl(&format!(
                "wait nodes --all --timeout=1h --for=condition={condition}"
            ))?;
        }

        let hosts = self.lab.hosts();
        for host in hosts {
            host.wait_connections(hosts.len() - 1, "established")?;

            let router = host.report()?.router;
            if !router.encryption || !router.trusted_subnets.is_empty() || host.has_esp()? {
                host.wait_connections(hosts.len() - 1, " fastdp ")?;
            }
        }
        Ok(())
    }

    /// Returns the state of the cluster and the ends of its logs, for the output of a failed test.
    pub fn diagnose(&self) -> String {
        let script = "kubectl get nodes,pods,services --all-namespaces --output=wide --request-timeout=20s
            kubectl get events --all-namespaces --field-selector=type=Warning --request-timeout=20s | grep -v DNS | tail -n 20
            for directory; do
                tail -n 5 \"$directory\"/*.log
                tail -v -n 30 \"$directory\"/disk/var/log/pods/*weave-net*/weave/*.log
            done 2>/dev/null | cut -c -300";

        let output = self.client("sh").and_then(|mut command| {
            command.args(["-c", script, "sh"]).arg(&self.directory);
            process::run(command.args(self.lab.hosts().iter().map(disk)), TIMEOUT)
        });
        output.map_or_else(
            |error| format!("{error:#}"),
            |output| output.stdout + &output.stderr,
        )
    }
}

/// Returns the directory with all files of a node.
pub fn disk(host: &Host) -> PathBuf {
    host.run_dir().with_file_name("node")
}

/// Runs a command of weave as root on a node, which has the daemon's socket in its own `/run`.
///
/// # Errors
/// If the node has not started.
pub fn weave_on(host: &Host, args: &[&str]) -> Result<process::Output> {
    let socket = format!(
        "WEAVE_HTTP_ADDR=/proc/{}/root/run/weave/control.sock",
        init_pid(host)?
    );
    host.exec(&[&["env", &socket, "weave-ctl"], args].concat())
}

/// Gives weave's image on a node a further name.
///
/// # Errors
/// If the node has not imported the image.
pub fn tag_image(host: &Host, name: &str) -> Result<()> {
    let socket = format!(
        "/proc/{}/root/run/containerd/containerd.sock",
        init_pid(host)?
    );

    host.sh(&format!(
        "ctr --address {socket} --namespace k8s.io images tag {IMAGE} {name}"
    ))
    .map(drop)
}

/// Sends a signal to one of Kubernetes' programs on a host. A program that ends is started again.
///
/// # Errors
/// If the program does not run.
pub fn signal_program(host: &Host, program: &str, signal: i32) -> Result<()> {
    // The kernel keeps only the first 15 bytes of a name.
    let wanted = format!("{program:.15}\n");
    let pid = netns::pids(host.netns()).into_iter().find(|pid| {
        fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == wanted)
    });

    process::signal(pid.with_context(|| format!("no {program}"))?, signal);
    Ok(())
}

/// Returns the ID of a node's first process.
fn init_pid(host: &Host) -> Result<i32> {
    Ok(fs::read_to_string(disk(host).join("pid"))?.trim().parse()?)
}

/// Repeats `attempt` until it succeeds, with pauses that leave the processors to the cluster.
///
/// # Errors
/// With the last error, after [`TIMEOUT`].
pub fn eventually<T>(what: &str, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for(what, TIMEOUT, || {
        attempt()
            .inspect_err(|_| std::thread::sleep(Duration::from_millis(500)))
            .map(Some)
    })
}
