//! Lab: virtual hosts made from network namespaces. Bridges in another namespace connect them (the
//! underlay).
//!
//! ```text
//!   h1 ──veth── bridge ──veth── h2      one segment: each host reaches all others
//!   h1 ──── s1 ──── h2 ──── s2 ──── h3  a line: hosts reach only their neighbours
//! ```
//!
//! [`Lab::site`] puts hosts behind a router, with NAT, a VPN, two uplinks or an MTU-limited path.
//! [`Lab::internet`] puts them behind NAT routers of different kinds.
//!
//! # Isolation
//!
//! **The lab** creates a network namespace for each host, connected by a veth pair to a bridge in
//! another namespace. Each host has its own directories for `WEAVE_RUN_DIR`, `WEAVE_DATA_DIR` and
//! `WEAVE_BPF_DIR`. All names contain the ID of the process that created them, so that labs can run
//! side by side and the remains of a killed test are found and removed. `Lab::site` puts hosts
//! behind a router, with any combination of NAT, a TUN or TAP link, a bridge over the card, two
//! uplinks and an MTU-limited path, and changes these while daemons run (`tests/src/lab/site.rs`).

mod cable;
mod container;
pub mod firewall;
pub mod firewalld;
mod host;
pub mod host_firewall;
mod internet;
mod keys;
pub mod netns;
mod options;
mod site;
mod sweep;
mod throttle;
mod underlay;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
pub use container::Container;
pub use firewall::Block;
pub use host::Host;
pub use internet::{HostPlacement, Internet};
pub use options::Options;
use serde::{Deserialize, Serialize};
pub use site::{MtuLimit, Nat, Site, SiteLink, Wiring};
pub use throttle::Throttle;
pub use underlay::Underlay;

/// Subnets of all addresses that hosts have between them.
pub const UNDERLAY_SUBNETS: &str = "172.30.0.0/16,2001:db8::/32,fe80::/10";
/// Option that `init` sets and its tokens carry. It leaves addresses for named networks.
const DEFAULT_SUBNET_OF_INIT: &str = "--ipalloc-default-subnet=10.32.0.0/13";

/// Configuration of a lab. By default its hosts run weave as `init` and `join` set it up: the first
/// is the admin, the others are members, traffic is encrypted, and containers have only IPv4.
#[derive(Debug, Clone)]
pub struct Plan {
    hosts: u8,
    line: bool,
    mtu: u32,
    binary: Option<PathBuf>,
    has_firewall: bool,
    has_keys: bool,
    is_trusted: bool,
    /// Number of the host that is the admin.
    admin: u8,
    /// Whether the admin is the last host, and is launched with the lab.
    has_running_admin: bool,
    is_dual_stack: bool,
    default_options: Options,
    options_by_host: Vec<(u8, Options)>,
    underlay: Underlay,
    other_underlays: Vec<(u8, Underlay)>,
}

impl Plan {
    /// Returns a configuration with `hosts` hosts on one segment, with addresses from 172.30.0.1
    /// on.
    pub fn mesh(hosts: u8) -> Self {
        Self {
            hosts,
            line: false,
            mtu: 1500,
            binary: None,
            has_firewall: true,
            has_keys: true,
            is_trusted: false,
            admin: 1,
            has_running_admin: false,
            is_dual_stack: false,
            default_options: Options::new(),
            options_by_host: Vec::new(),
            underlay: Underlay::from_env(),
            other_underlays: Vec::new(),
        }
    }

    /// Returns a configuration like [`Plan::mesh`] whose `members` first hosts are members. One
    /// more host is their admin. It is running already, and is their peer at each launch. The
    /// cluster has room for named networks, as after `init`.
    pub fn members(members: u8) -> Self {
        Self {
            admin: members + 1,
            has_running_admin: true,
            ..Self::mesh(members + 1)
        }
    }

    /// Returns a configuration with `hosts` hosts in a line. Hosts k and k+1 share the segment
    /// 172.30.k-1.0/24. Each host can reach only its neighbours.
    pub fn line(hosts: u8) -> Self {
        Self {
            line: true,
            ..Self::mesh(hosts)
        }
    }

    /// Makes another host than the first the admin. `number` is counted from 1.
    pub fn admin(self, number: u8) -> Self {
        Self {
            admin: number,
            ..self
        }
    }

    /// Sets the MTU of the underlay, in bytes (default 1500).
    pub fn mtu(self, mtu: u32) -> Self {
        Self { mtu, ..self }
    }

    /// Sets the launch options of all hosts.
    pub fn options(self, options: Options) -> Self {
        Self {
            default_options: options,
            ..self
        }
    }

    /// Sets the launch options of one host, which replace those of [`Plan::options`]. `number` is
    /// counted from 1.
    pub fn host_options(mut self, number: u8, options: Options) -> Self {
        self.options_by_host.push((number, options));
        self
    }

    /// Sets the kind of addresses that the hosts have between them.
    pub fn underlay(self, underlay: Underlay) -> Self {
        Self { underlay, ..self }
    }

    /// Sets another kind of addresses for one host, counted from 1.
    pub fn host_underlay(mut self, number: u8, underlay: Underlay) -> Self {
        self.other_underlays.push((number, underlay));
        self
    }

    /// Leaves the hosts without a firewall. By default they have the rules in [`host_firewall`].
    pub fn without_firewall(self) -> Self {
        Self {
            has_firewall: false,
            ..self
        }
    }

    /// Launches with `--trusted-subnets` for the whole underlay. Tests of the fast path need this,
    /// because encrypted traffic takes it only on kernels with ESP.
    pub fn trusted(self) -> Self {
        Self {
            is_trusted: true,
            ..self
        }
    }

    /// Launches without host keys, as Weave Net does: with a password if one is given, otherwise as
    /// an open cluster. This is only for tests of passwords, open clusters, Weave Net and
    /// Kubernetes nodes.
    pub fn without_keys(self) -> Self {
        Self {
            has_keys: false,
            ..self
        }
    }

    /// Launches with `--ipv6`, so that containers have addresses of both families.
    pub fn dual_stack(self) -> Self {
        Self {
            is_dual_stack: true,
            ..self
        }
    }

    /// Uses a `weave-ctl` other than the one in the directory of this program.
    pub fn binary(self, path: impl Into<PathBuf>) -> Self {
        Self {
            binary: Some(path.into()),
            ..self
        }
    }

    /// Creates the lab. It is removed when the returned value is dropped.
    ///
    /// # Errors
    /// If this process does not run as root, or the lab cannot be created.
    pub fn build(self, name: &str) -> Result<Lab> {
        // Labs are removed by prefix, and a prefix ends with `-`. Without this replacement,
        // removing the lab `a` would also remove the lab `a-b`.
        let name = name.replace('-', "_");
        let prefix = format!("{}{name}-", sweep::process_prefix(std::process::id()));
        Lab::build(self, prefix, false)
    }

    /// Creates a lab that remains after this process ends, until [`Lab::remove`].
    ///
    /// # Errors
    /// As [`Plan::build`].
    pub fn build_kept(self) -> Result<Lab> {
        let prefix = format!("wlk{}-", std::process::id());
        Lab::build(self, prefix, true)
    }
}

/// Virtual hosts, and the underlay that connects them.
#[derive(Debug, Serialize, Deserialize)]
pub struct Lab {
    prefix: String,
    keep: bool,
    hosts: Vec<Host>,
    /// Number of the host that is the admin, if the hosts have keys.
    admin: u8,
}

impl Lab {
    fn build(plan: Plan, prefix: String, keep: bool) -> Result<Self> {
        need_root()?;
        need_bpf_fs()?;

        sweep::remove_orphaned_labs();
        sweep::install_signal_handlers();
        let binary = plan.binary.clone().map_or_else(default_binary, Ok)?;

        // If a later step fails, dropping this value removes what has been created.
        let mut lab = Self {
            prefix,
            keep: false,
            hosts: Vec::new(),
            admin: plan.admin,
        };

        let underlay = lab.underlay();
        netns::create(&underlay)?;
        let segments = if plan.line {
            plan.hosts.saturating_sub(1)
        } else {
            1
        };
        for segment in 0..segments {
            let bridge = format!("s{segment}");
            netns::ip(&["-n", &underlay, "link", "add", &bridge, "type", "bridge"])?;
            netns::ip(&[
                "-n",
                &underlay,
                "link",
                "set",
                &bridge,
                "mtu",
                &plan.mtu.to_string(),
                "up",
            ])?;
        }

        for number in 1..=plan.hosts {
            let own = plan
                .options_by_host
                .iter()
                .rfind(|(host, _)| *host == number);
            let mut options = own
                .map_or(&plan.default_options, |(_, options)| options)
                .clone();
            if plan.is_dual_stack {
                options = options.arg("--ipv6");
            }
            if plan.has_running_admin {
                options = options.arg(DEFAULT_SUBNET_OF_INIT);
            }
            if plan.is_trusted {
                options = options.trusted_subnets(UNDERLAY_SUBNETS);
            }

            let mut host = Host::create(&lab.prefix, number, &binary, options)?;
            let other = plan
                .other_underlays
                .iter()
                .rfind(|(host, _)| *host == number);
            host.set_underlay(other.map_or(plan.underlay, |(_, underlay)| *underlay));

            let attached = if plan.line {
                (number.saturating_sub(2)..number.min(segments)).collect()
            } else {
                vec![0]
            };
            for segment in attached {
                host.connect_to_segment(&underlay, segment, plan.mtu)?;
            }

            if plan.has_firewall {
                host_firewall::set_up(host.netns())?;
            }
            lab.hosts.push(host);
        }

        if plan.has_keys {
            keys::issue(&mut lab.hosts, lab.admin)?;
        }

        if plan.has_running_admin
            && let Some((admin, members)) = lab.hosts.split_last_mut()
        {
            admin.launch(&[])?;
            for member in members {
                member.set_peer(admin.address());
            }
        }

        lab.keep = keep;
        Ok(lab)
    }

    /// Returns the name of the network namespace that contains the underlay's bridges. The port of
    /// host N on segment S is `pN-S`.
    pub fn underlay(&self) -> String {
        format!("{}net", self.prefix)
    }

    /// Returns all hosts in the order of their numbers.
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the host with this number, counted from 1.
    ///
    /// # Errors
    /// If the lab has fewer hosts.
    pub fn host(&self, number: usize) -> Result<&Host> {
        let index = number.checked_sub(1).context("hosts are counted from 1")?;
        self.hosts
            .get(index)
            .with_context(|| format!("the lab has no host {number}"))
    }

    /// Returns the admin of a lab with host keys.
    ///
    /// # Errors
    /// If the lab has no host.
    pub fn admin(&self) -> Result<&Host> {
        self.host(self.admin.into())
    }

    /// Returns the host with this name (`h1`, `h2`, …).
    ///
    /// # Errors
    /// If there is no such host.
    pub fn host_named(&self, name: &str) -> Result<&Host> {
        let found = self.hosts.iter().find(|host| host.name() == name);
        found.with_context(|| format!("the lab has no host {name}; it has {}", self.names()))
    }

    fn names(&self) -> String {
        self.hosts
            .iter()
            .map(Host::name)
            .collect::<Vec<_>>()
            .join(", ")
    }

    /// Launches the daemon on every host. Each host gets the address of the previous host as its
    /// peer.
    ///
    /// Unless `args` contains `--ipalloc-init`, a majority of all hosts must vote on the first
    /// division of the address range. The number of hosts is passed explicitly, because each daemon
    /// knows at most one peer when it starts.
    ///
    /// # Errors
    /// If a daemon does not start.
    pub fn launch_all(&self, args: &[&str]) -> Result<()> {
        let majority = format!("--ipalloc-init=consensus={}", self.hosts.len());
        let mut common = args.to_vec();
        if !args.iter().any(|arg| arg.starts_with("--ipalloc-init")) {
            common.push(&majority);
        }

        let mut previous: Option<&Host> = None;
        for host in &self.hosts {
            let mut args = common.clone();
            let peer = previous
                .map(|p| p.address_towards(host))
                .transpose()?
                .map(|a| a.to_string());
            args.extend(peer.as_deref());
            host.launch(&args)?;
            previous = Some(host);
        }
        Ok(())
    }

    /// Lets a host use the addresses of a prefix. The admin has to be running.
    ///
    /// # Errors
    /// If the admin does not learn of the host within the time limit, or refuses.
    pub fn grant(&self, host: &Host, prefix: &str) -> Result<()> {
        let admin = self.admin()?;
        crate::process::wait_for("the host in the roster", crate::process::LIMIT, || {
            let hosts = admin
                .report()?
                .cluster
                .context("the admin has no key")?
                .hosts;
            Ok(hosts
                .iter()
                .any(|known| known.nick_name == host.name())
                .then_some(()))
        })?;

        admin
            .weave(&["grant", &host.name(), "--address", prefix])?
            .ok()
            .map(drop)
    }

    /// Lets every host use the addresses of a prefix; see [`Lab::grant`].
    ///
    /// # Errors
    /// As [`Lab::grant`].
    pub fn grant_all(&self, prefix: &str) -> Result<()> {
        self.hosts
            .iter()
            .try_for_each(|host| self.grant(host, prefix))
    }

    /// Switches all underlay links of a host on or off.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn link(&self, host: &Host, up: bool) -> Result<()> {
        for port in host.ports() {
            netns::ip(&[
                "-n",
                &self.underlay(),
                "link",
                "set",
                &port,
                if up { "up" } else { "down" },
            ])?;
        }
        Ok(())
    }

    /// Sets the MTU of all underlay links of a host, in bytes, at both ends, so that the host's
    /// kernel knows it.
    ///
    /// # Errors
    /// If `ip` fails.
    pub fn set_mtu(&self, host: &Host, bytes: u32) -> Result<()> {
        let (underlay, mtu) = (self.underlay(), bytes.to_string());
        let ports = host.ports().map(|port| (underlay.as_str(), port));
        for (netns, device) in ports.chain(host.devices().map(|device| (host.netns(), device))) {
            netns::ip(&["-n", netns, "link", "set", &device, "mtu", &mtu])?;
        }
        Ok(())
    }

    /// Returns the status and logs of all hosts, for the output of a failed test.
    pub fn diagnose(&self) -> String {
        self.hosts.iter().map(Host::diagnose).collect()
    }

    /// Removes all namespaces, files and control groups of this lab, even if it was created by
    /// [`Plan::build_kept`].
    ///
    /// # Errors
    /// With the first error; the rest is removed nevertheless.
    pub fn remove(mut self) -> Result<()> {
        self.keep = true;
        sweep::remove(&self.prefix)
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if !self.keep
            && let Err(error) = sweep::remove(&self.prefix)
        {
            eprintln!("lab: {error:#}");
        }
    }
}

/// Checks that this process runs as root.
///
/// # Errors
/// If it does not.
pub fn need_root() -> Result<()> {
    // SAFETY: geteuid has no arguments and cannot fail.
    if unsafe { libc::geteuid() } == 0 {
        Ok(())
    } else {
        anyhow::bail!("a lab needs root: `cargo xtask test` gets it through sudo")
    }
}

/// Mounts the BPF file system if it is not mounted. All labs of this machine use one lock, because
/// a second mount would hide the first.
fn need_bpf_fs() -> Result<()> {
    let lock = File::create("/run/weave-lab.lock").context("cannot create /run/weave-lab.lock")?;
    lock.lock()?;

    let mounts = fs::read_to_string("/proc/mounts")?;
    if mounts
        .lines()
        .any(|line| line.split(' ').nth(1) == Some(sweep::BPF_ROOT))
    {
        return Ok(());
    }

    let (name, target) = (c"bpf".as_ptr(), c"/sys/fs/bpf".as_ptr());
    // SAFETY: all pointers are NUL-terminated constants; no data is passed.
    if unsafe { libc::mount(name, target, name, 0, std::ptr::null()) } != 0 {
        let error = std::io::Error::last_os_error();
        anyhow::bail!("needs the BPF file system: {error}");
    }
    Ok(())
}

/// Returns the root of the repository.
pub fn repository() -> &'static Path {
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    tests.parent().unwrap_or(tests)
}

/// Returns Cargo's target directory, in which `cargo xtask` keeps the programs that it has built or
/// downloaded.
pub fn target_dir() -> PathBuf {
    repository().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// If this environment variable is set, hosts run the release build. `cargo xtask test` builds it.
const RELEASE_VARIABLE: &str = "WEAVE_LAB_RELEASE";

/// Returns the path of the `weave-ctl` under test: the release build if selected, or else the one
/// built with this program.
fn default_binary() -> Result<PathBuf> {
    if std::env::var_os(RELEASE_VARIABLE).is_some() {
        let triple = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
        return Ok(target_dir().join(triple).join("release/weave-ctl"));
    }

    // Programs are in `target/PROFILE/`, and tests are somewhere below.
    let current_exe = std::env::current_exe()?;
    let found = current_exe
        .ancestors()
        .skip(1)
        .map(|dir| dir.join("weave-ctl"))
        .find(|path| path.is_file());
    match found {
        Some(path) => Ok(path),
        None => bail!(
            "no weave-ctl beside {}; build it first: cargo xtask build-ebpf",
            current_exe.parent().unwrap_or(Path::new("/")).display()
        ),
    }
}
