//! Virtual host of a lab.
//!
//! A `Host` runs commands in its own network namespace and directories. Tests use it to launch the
//! daemon, to attach containers, and to wait for connections.

use std::fmt::Write as _;
use std::fs;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use weave_api_types::Report;
use weave_membership::roster::Credentials;

use super::{Container, Options, Underlay, firewalld, host_firewall, netns, sweep, underlay};
use crate::endpoints::Endpoint;
use crate::load::{self, CONTROL};
use crate::process::{self, BackgroundProcess, LIMIT, Output};

/// Virtual host: a network namespace with its own directories for runtime files, data and BPF pins.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Host {
    number: u8,
    netns: String,
    state: PathBuf,
    pins: PathBuf,
    binary: PathBuf,
    segments: Vec<u8>,
    #[serde(default)]
    options: Options,
    #[serde(default)]
    underlay: Underlay,
    /// Key and roster with which [`Host::launch`] starts the host if it has none.
    credentials: Option<Credentials>,
    /// Peer that [`Host::launch`] names besides those of the test.
    peer: Option<IpAddr>,
}

impl Host {
    pub(super) fn create(
        prefix: &str,
        number: u8,
        binary: &Path,
        options: Options,
    ) -> Result<Self> {
        let netns = format!("{prefix}h{number}");
        let state = sweep::state_root().join(&netns);
        let pins = Path::new(sweep::BPF_ROOT).join(&netns);

        netns::create(&netns)?;
        for directory in ["run", "data", "docker/plugins"] {
            fs::create_dir_all(state.join(directory))?;
        }

        Ok(Self {
            number,
            netns,
            state,
            pins,
            binary: binary.to_owned(),
            segments: Vec::new(),
            options,
            underlay: Underlay::default(),
            credentials: None,
            peer: None,
        })
    }

    pub(super) fn set_credentials(&mut self, credentials: Credentials) {
        self.credentials = Some(credentials);
    }

    /// Adds a peer to each later launch.
    pub(super) fn set_peer(&mut self, address: IpAddr) {
        self.peer = Some(address);
    }

    /// Sets the kind of addresses for segments that are connected later.
    pub(super) fn set_underlay(&mut self, underlay: Underlay) {
        self.underlay = underlay;
    }

    /// Connects the host to a segment of the underlay by a veth pair: `ethK` on the host, `pN-S` on
    /// the segment's bridge.
    pub(super) fn connect_to_segment(
        &mut self,
        underlay: &str,
        segment: u8,
        mtu: u32,
    ) -> Result<()> {
        let device = format!("eth{}", self.segments.len());
        self.segments.push(segment);

        let port = format!("p{}-{segment}", self.number);
        let (bridge, mtu) = (format!("s{segment}"), mtu.to_string());
        let here = self.netns.as_str();
        #[rustfmt::skip]
        netns::ip(&["-n", underlay, "link", "add", &port, "mtu", &mtu, "type", "veth",
                    "peer", "name", &device, "mtu", &mtu, "netns", here])?;
        netns::ip(&[
            "-n", underlay, "link", "set", &port, "master", &bridge, "up",
        ])?;

        for address in self.underlay.addresses(segment, self.number) {
            let cidr = underlay::to_cidr(address);
            // `nodad` skips duplicate address detection, so that an IPv6 address can be used at
            // once.
            netns::ip(&["-n", here, "address", "add", &cidr, "dev", &device, "nodad"])?;
        }
        netns::ip(&["-n", here, "link", "set", &device, "up"])?;
        Ok(())
    }

    /// Returns the name of the host: `h1`, `h2`, …
    pub fn name(&self) -> String {
        format!("h{}", self.number)
    }

    /// Returns the peer name for [`Host::launch`]. The hosts have the same machine ID, so their
    /// default peer names would be the same.
    pub fn peer_name(&self) -> String {
        format!("7a:00:00:00:00:{:02x}", self.number)
    }

    /// Name of the network namespace.
    pub fn netns(&self) -> &str {
        &self.netns
    }

    /// Returns the host's address on the first segment it is connected to: IPv4 if it has both.
    pub fn address(&self) -> IpAddr {
        let addresses = self.addresses(self.segments.first().copied().unwrap_or(0));
        addresses
            .first()
            .copied()
            .unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED))
    }

    /// Returns the host's IPv4 address on the first segment it is connected to.
    ///
    /// # Errors
    /// If it has only IPv6.
    pub fn ipv4(&self) -> Result<Ipv4Addr> {
        match self.address() {
            IpAddr::V4(ip) => Ok(ip),
            IpAddr::V6(_) => bail!("{} has no IPv4", self.name()),
        }
    }

    /// Returns the host's IPv6 address on the first segment it is connected to.
    ///
    /// # Errors
    /// If it has only IPv4.
    pub fn ipv6(&self) -> Result<IpAddr> {
        let addresses = self.addresses(self.segments.first().copied().unwrap_or(0));
        let ipv6 = addresses.into_iter().find(IpAddr::is_ipv6);
        ipv6.with_context(|| format!("{} has no IPv6", self.name()))
    }

    /// Returns the host's IPv4 and IPv6 address on the first segment it is connected to.
    ///
    /// # Errors
    /// If it has only one of them.
    pub fn both_families(&self) -> Result<[IpAddr; 2]> {
        Ok([self.ipv4()?.into(), self.ipv6()?])
    }

    /// Makes the host a router for IPv4 and IPv6.
    ///
    /// # Errors
    /// If `sysctl` fails.
    pub fn enable_forwarding(&self) -> Result<()> {
        let sysctl = [
            "sysctl",
            "-qw",
            "net.ipv4.ip_forward=1",
            "net.ipv6.conf.all.forwarding=1",
        ];
        self.exec(&sysctl)?.ok().map(drop)
    }

    pub(super) fn number(&self) -> u8 {
        self.number
    }

    pub(super) fn addresses(&self, segment: u8) -> Vec<IpAddr> {
        self.underlay.addresses(segment, self.number)
    }

    /// Returns the host's address on a segment that `other` is also connected to: IPv4 if both have
    /// it.
    ///
    /// # Errors
    /// If there is no such segment, or one host has only IPv4 and the other only IPv6.
    pub fn address_towards(&self, other: &Self) -> Result<IpAddr> {
        let first = self.pairs_with(other).into_iter().next();
        first
            .map(|(own, _)| own)
            .with_context(|| format!("{} cannot reach {}", other.name(), self.name()))
    }

    /// Returns the pairs of addresses by which two hosts reach each other: that of this host and
    /// that of the other.
    pub(super) fn pairs_with(&self, other: &Self) -> Vec<(IpAddr, IpAddr)> {
        let shared = self
            .segments
            .iter()
            .find(|segment| other.segments.contains(segment));
        let (ours, theirs) = shared
            .map(|segment| (self.addresses(*segment), other.addresses(*segment)))
            .unwrap_or_default();

        ours.into_iter()
            .filter_map(|own| {
                let same_family = theirs
                    .iter()
                    .find(|address| address.is_ipv4() == own.is_ipv4())?;
                Some((own, *same_family))
            })
            .collect()
    }

    /// Returns the host's underlay interfaces: `eth0`, `eth1`, …
    pub(crate) fn devices(&self) -> impl Iterator<Item = String> {
        (0..self.segments.len()).map(|index| format!("eth{index}"))
    }

    /// Returns the host's ports on the underlay's bridges.
    pub(crate) fn ports(&self) -> impl Iterator<Item = String> {
        self.segments
            .iter()
            .map(|segment| format!("p{}-{segment}", self.number))
    }

    /// `WEAVE_RUN_DIR` of this host.
    pub fn run_dir(&self) -> PathBuf {
        self.state.join("run")
    }

    /// `WEAVE_CONFIG` of this host. The file exists only if a test writes it.
    pub fn config_file(&self) -> PathBuf {
        self.state.join("config.toml")
    }

    /// `WEAVE_DATA_DIR` of this host.
    pub fn data_dir(&self) -> PathBuf {
        self.state.join("data")
    }

    /// `WEAVE_BPF_DIR` of this host.
    pub fn bpf_dir(&self) -> &Path {
        &self.pins
    }

    /// Returns the path of the host's `weave-ctl`.
    pub fn binary(&self) -> &Path {
        &self.binary
    }

    /// Opens a TCP or UDP port in the host's firewall.
    ///
    /// # Errors
    /// If iptables refuses.
    pub fn open_port(&self, protocol: &str, port: u16) -> Result<()> {
        host_firewall::open(&self.netns, protocol, port)
    }

    /// Returns a command that will run on the host, with `weave-ctl` in its PATH, and with the
    /// host's directories in its environment.
    ///
    /// # Errors
    /// If the network namespace does not exist.
    pub fn command(&self, program: &str) -> Result<Command> {
        let mut command = Command::new(self.resolve(program));
        for (name, _) in std::env::vars_os() {
            if name.to_string_lossy().starts_with("WEAVE_") {
                command.env_remove(name);
            }
        }

        let mut path = self
            .binary
            .parent()
            .unwrap_or(Path::new("/"))
            .as_os_str()
            .to_owned();
        path.push(":/usr/sbin:/sbin:");
        path.push(std::env::var_os("PATH").unwrap_or_default());

        command
            .env("PATH", path)
            .env("WEAVE_RUN_DIR", self.run_dir())
            .env("WEAVE_DATA_DIR", self.data_dir())
            .env("WEAVE_BPF_DIR", &self.pins)
            .env("WEAVE_CONFIG", self.config_file())
            .env("WEAVE_PLUGIN_DIR", self.state.join("docker/plugins"))
            // The host must not use the firewalld of this machine.
            .env(
                "DBUS_SYSTEM_BUS_ADDRESS",
                format!("unix:path={}", firewalld::bus(self).display()),
            )
            // The host must not use the Docker of this machine.
            .env(
                "DOCKER_HOST",
                format!("unix://{}", self.state.join("docker/docker.sock").display()),
            );

        let docker_config = self.state.join("docker/client");
        if docker_config.exists() {
            command.env("DOCKER_CONFIG", docker_config);
        }

        netns::enter(&mut command, &self.netns)?;
        Ok(command)
    }

    fn resolve(&self, program: &str) -> PathBuf {
        // `Command` searches the PATH of this process, not the PATH set for the new process.
        if program == "weave-ctl" || program == "weave" {
            self.binary.clone()
        } else {
            program.into()
        }
    }

    /// Runs a program on the host and waits until it ends.
    ///
    /// # Errors
    /// If the program cannot be started or exceeds its time limit. A non-zero exit status is not an
    /// error.
    pub fn exec(&self, args: &[&str]) -> Result<Output> {
        let (program, args) = args.split_first().context("no command given")?;
        process::run(self.command(program)?.args(args), LIMIT)
    }

    /// Runs a shell script on the host, and returns its standard output.
    ///
    /// # Errors
    /// If a command of the script fails.
    pub fn sh(&self, script: &str) -> Result<String> {
        self.exec(&["sh", "-ec", script])?.ok()
    }

    /// Runs a shell command on the host at a terminal, see [`process::run_at_terminal`].
    ///
    /// # Errors
    /// As [`Host::exec`].
    pub fn at_terminal(&self, line: &str) -> Result<Output> {
        process::run_at_terminal(self.command("script")?, line)
    }

    /// Starts a program on the host in the background.
    ///
    /// # Errors
    /// If the program cannot be started.
    pub fn spawn(&self, args: &[&str]) -> Result<BackgroundProcess> {
        let (program, args) = args.split_first().context("no command given")?;
        BackgroundProcess::start(self.command(program)?.args(args))
    }

    /// Runs `weave-ctl ARGS…` on the host.
    ///
    /// # Errors
    /// As [`Host::exec`].
    pub fn weave(&self, args: &[&str]) -> Result<Output> {
        let mut all = vec!["weave-ctl"];
        all.extend(args);
        self.exec(&all)
    }

    /// Returns the daemon's report, from `weave-ctl report`.
    ///
    /// # Errors
    /// If the command fails, or its output cannot be parsed.
    pub fn report(&self) -> Result<Report> {
        Ok(serde_json::from_str(&self.weave(&["report"])?.ok()?)?)
    }

    /// Returns the process ID of the daemon that answers commands.
    ///
    /// # Errors
    /// If no daemon answers.
    pub fn reported_pid(&self) -> Result<u32> {
        Ok(self
            .report()?
            .process
            .context("no process in the report")?
            .pid)
    }

    /// Returns the peer name that the daemon uses, which may differ from [`Host::peer_name`].
    ///
    /// # Errors
    /// If the daemon does not respond.
    pub fn reported_name(&self) -> Result<String> {
        let name = self.weave(&["report", "-f", "{{.Router.Name}}"])?.ok()?;
        Ok(name.trim().to_owned())
    }

    /// Returns a page of the daemon's HTTP API.
    ///
    /// # Errors
    /// As [`load::get`].
    pub fn page(&self, path: &str) -> Result<String> {
        let address: std::net::SocketAddr = CONTROL.parse()?;
        netns::inside(self.netns(), || load::get(address, path, LIMIT))
    }

    /// Returns the address of the daemon's Unix socket, which takes changes.
    ///
    /// # Errors
    /// If its path is too long.
    pub fn control_socket(&self) -> Result<socket2::SockAddr> {
        Ok(socket2::SockAddr::unix(
            self.run_dir().join("control.sock"),
        )?)
    }

    /// Runs `weave-ctl launch` with the host's key, peer name, nickname, [`Options`], and `args`.
    /// The daemon is not restarted after it is killed, unless `args` contains `--no-restart=false`.
    ///
    /// # Errors
    /// If the command fails.
    pub fn launch(&self, args: &[&str]) -> Result<()> {
        self.launch_with(self.command("weave-ctl")?, args)
    }

    /// Does what `weave kube` does besides the launch: sets the kernel up for kube-proxy, and gives
    /// the bridge an address.
    ///
    /// # Errors
    /// If the kernel has no br_netfilter, or the daemon refuses.
    pub fn prepare_node(&self) -> Result<()> {
        self.weave(&["expose"])?.ok()?;
        let settings = "net.ipv4.ip_forward=1 net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1 \
                        net.netfilter.nf_conntrack_tcp_be_liberal=1";
        self.sh(&format!("sysctl -qw {settings}")).map(drop)
    }

    /// Runs `weave-ctl launch` like [`Host::launch`], but in a mount namespace in which `file`
    /// replaces `/etc/hosts`.
    ///
    /// # Errors
    /// If the command fails.
    pub fn launch_with_hosts_file(&self, file: &Path, args: &[&str]) -> Result<()> {
        let script = r#"mount --bind "$0" /etc/hosts && exec weave-ctl "$@""#;
        let mut unshare = self.command("unshare")?;
        unshare.args(["--mount", "sh", "-c", script]).arg(file);
        self.launch_with(unshare, args)
    }

    /// Gives the host its key, unless it has one. A test that runs `weave-ctl launch` itself needs
    /// this first.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub fn install_key(&self) -> Result<()> {
        let key_file = self.data_dir().join("weave-credentials.json");
        if let Some(credentials) = &self.credentials
            && !key_file.exists()
        {
            fs::create_dir_all(self.data_dir())?;
            weave_os::file::replace_private(&key_file, &serde_json::to_vec(credentials)?)?;
        }
        Ok(())
    }

    /// Runs `weave-ctl launch` like [`Host::launch`], but through `command`.
    pub(crate) fn launch_with(&self, mut command: Command, args: &[&str]) -> Result<()> {
        self.install_key()?;

        let (peer, nick) = (self.peer_name(), self.name());
        command.args([
            "launch",
            "--no-restart",
            "--name",
            &peer,
            "--nickname",
            &nick,
        ]);
        self.options.apply(&mut command);
        command.args(args);
        if !args.contains(&"--resume") {
            command.args(self.peer.map(|peer| peer.to_string()));
        }

        process::run(&mut command, LIMIT)?.ok().map(drop)
    }

    /// Returns the line of `status connections` about another host, with single spaces between its
    /// columns; `None` if there is no such line.
    ///
    /// # Errors
    /// If the daemon does not respond.
    pub fn connection_to(&self, other: &Self) -> Result<Option<String>> {
        let page = self.weave(&["status", "connections"])?.ok()?;
        let nick = format!("({})", other.name());
        let line = page.lines().find(|line| line.contains(&nick));
        Ok(line.map(normalize_spaces))
    }

    /// Waits until the line of `status connections` about another host contains all `parts`, and
    /// returns this line.
    ///
    /// # Errors
    /// If this does not happen within the time limit.
    pub fn wait_connection_to(&self, other: &Self, parts: &[&str]) -> Result<String> {
        let what = format!(
            "{parts:?} in the connection from {} to {}",
            self.name(),
            other.name()
        );
        process::wait_for(&what, LIMIT, || {
            let line = self
                .connection_to(other)?
                .with_context(|| format!("no connection to {}", other.name()))?;
            ensure!(parts.iter().all(|part| line.contains(part)), "{line}");
            Ok(Some(line))
        })
    }

    /// Sets the short ID with which the host will be launched for the first time.
    ///
    /// # Errors
    /// If the data file cannot be written.
    pub fn preset_short_id(&self, id: u16) -> Result<()> {
        let store = weave_store::Store::open(self.data_dir().join(weave_store::FILE_NAME))?;
        let identity = serde_json::json!({"name": self.peer_name(), "short_id": id});
        store.save_updates(&[("identity".to_owned(), Some(identity))].into());
        Ok(())
    }

    /// Returns whether the VXLAN device divides GSO packets into segments, as it does towards a low
    /// short ID.
    ///
    /// # Errors
    /// If the device does not exist.
    pub fn refuses_gso(&self) -> Result<bool> {
        let device = self.sh(&format!(
            "ip -d link show vxlan-{}",
            super::firewall::VXLAN_PORT
        ))?;
        Ok(device.contains("gso_max_segs 1 "))
    }

    /// Returns whether the kernel has ESP with AES-GCM.
    ///
    /// # Errors
    /// If no shell can be run.
    pub fn has_esp(&self) -> Result<bool> {
        let (id, key) = (
            "src 192.0.2.1 dst 192.0.2.2 proto esp spi 256",
            "k".repeat(36),
        );
        let probe = format!(
            "ip xfrm state add {id} aead 'rfc4106(gcm(aes))' {key} 128 && ip xfrm state delete {id}"
        );
        Ok(self.exec(&["sh", "-c", &probe])?.success())
    }

    /// Waits until `target` answers a ping of a user without privileges.
    ///
    /// # Errors
    /// If it does not answer within a minute.
    pub fn ping_as_nobody(&self, target: Ipv4Addr) -> Result<()> {
        let allow = "echo 0 65534 > /proc/sys/net/ipv4/ping_group_range";
        let ping = format!("{allow}; setpriv --reuid 65534 ping -n -c 1 -w 60 {target}");
        self.exec(&["sh", "-c", &ping])?.ok().map(drop)
    }

    /// Returns the daemon's log.
    pub fn log(&self) -> String {
        let logs = self.log_files().into_iter();
        logs.map(|path| fs::read_to_string(path).unwrap_or_default())
            .collect()
    }

    fn log_files(&self) -> Vec<PathBuf> {
        let directories = [self.run_dir(), self.data_dir()];
        let entries = directories
            .iter()
            .flat_map(|directory| fs::read_dir(directory).into_iter().flatten().flatten());
        entries
            .map(|entry| entry.path())
            .filter(|path| path.extension().is_some_and(|ext| ext == "log"))
            .collect()
    }

    /// Returns the process IDs of the `weave-ctl` daemon, and of `weave-ctl` commands that are
    /// running.
    pub fn daemon_pids(&self) -> Vec<i32> {
        netns::pids(&self.netns)
            .into_iter()
            .filter(|pid| is_weave_ctl(*pid))
            .collect()
    }

    /// Kills the daemon with SIGKILL and waits until it has ended.
    ///
    /// # Errors
    /// If no daemon runs, or it does not end.
    pub fn kill_daemon(&self) -> Result<()> {
        let pids = self.daemon_pids();
        ensure!(!pids.is_empty(), "no daemon runs on {}", self.name());
        pids.iter()
            .for_each(|pid| process::signal(*pid, libc::SIGKILL));
        process::wait_for("the killed daemon to end", Duration::from_secs(20), || {
            Ok(self.daemon_pids().is_empty().then_some(()))
        })
    }

    /// Creates a container on the host: a network namespace without processes.
    ///
    /// # Errors
    /// If the name is in use.
    pub fn container(&self, name: &str) -> Result<Container> {
        let container = self.container_named(name);
        netns::create(container.netns())?;
        Ok(container)
    }

    /// Returns a container that already exists.
    pub fn container_named(&self, name: &str) -> Container {
        Container::new(format!("{}-{name}", self.netns))
    }

    /// Runs `weave-ctl attach ADDRESSES… netns:CONTAINER` and returns the addresses it prints.
    ///
    /// # Errors
    /// If the command fails or prints anything else.
    pub fn attach(&self, container: &Container, addresses: &[&str]) -> Result<Vec<Ipv4Addr>> {
        let id = container.id();
        let mut args = vec!["attach"];
        args.extend(addresses);
        args.push(&id);
        parse_addresses(&self.weave(&args)?.ok()?)
    }

    /// Runs `weave-ctl detach ADDRESSES… netns:CONTAINER` and returns the addresses it prints.
    ///
    /// # Errors
    /// If the command fails or prints anything else.
    pub fn detach(&self, container: &Container, addresses: &[&str]) -> Result<Vec<Ipv4Addr>> {
        let id = container.id();
        let mut args = vec!["detach"];
        args.extend(addresses);
        args.push(&id);
        parse_addresses(&self.weave(&args)?.ok()?)
    }

    /// Creates a container and attaches it with an address from the default subnet.
    ///
    /// # Errors
    /// If the container cannot be created or attached.
    pub fn attached(&self, name: &str) -> Result<(Container, Ipv4Addr)> {
        let container = self.container(name)?;
        let addresses = self.attach(&container, &[])?;
        ensure!(addresses.len() == 1, "attach printed {addresses:?}");

        let address = addresses
            .first()
            .copied()
            .context("attach printed no address")?;
        Ok((container, address))
    }

    /// Returns the result of [`Self::attached`] as an [`Endpoint`].
    ///
    /// # Errors
    /// If the container cannot be created or attached.
    pub fn endpoint(&self, name: &str) -> Result<Endpoint> {
        self.attached(name).map(Endpoint::from)
    }

    /// Waits until `status connections` shows exactly `count` connections whose line contains
    /// `state`, for example `established fastdp`.
    ///
    /// # Errors
    /// If this does not happen within a minute.
    pub fn wait_connections(&self, count: usize, state: &str) -> Result<()> {
        let what = format!("{count} connections {state} on {}", self.name());
        process::wait_for(&what, Duration::from_secs(60), || {
            let page = self.weave(&["status", "connections"])?.ok()?;
            let found = page
                .lines()
                .filter(|line| normalize_spaces(line).contains(state))
                .count();
            ensure!(found == count, "{}", page.trim_end());
            Ok(Some(()))
        })
    }

    /// Returns the daemon's status and the end of its log, for the output of a failed test.
    pub(super) fn diagnose(&self) -> String {
        let mut text = format!("---- {} ----\n", self.name());
        for args in [
            ["status", "connections"],
            ["status", "paths"],
            ["status", "peers"],
            ["status", "ipam"],
        ] {
            let _infallible = match self.weave(&args) {
                Ok(output) => writeln!(text, "{output}"),
                Err(error) => writeln!(text, "{error:#}"),
            };
        }

        for path in self.log_files() {
            let log = fs::read_to_string(&path).unwrap_or_default();
            let lines: Vec<&str> = log.lines().collect();
            let tail = lines
                .get(lines.len().saturating_sub(30)..)
                .unwrap_or_default();
            let _infallible = writeln!(text, "{}:\n{}", path.display(), tail.join("\n"));
        }

        text
    }
}

fn is_weave_ctl(pid: i32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/comm")).is_ok_and(|name| name == "weave-ctl\n")
}

/// Returns a line with single spaces between its words.
fn normalize_spaces(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn parse_addresses(line: &str) -> Result<Vec<Ipv4Addr>> {
    line.split_whitespace()
        .map(|word| {
            word.parse()
                .with_context(|| format!("not a list of addresses: {line:?}"))
        })
        .collect()
}
