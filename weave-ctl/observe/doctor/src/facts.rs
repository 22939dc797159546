//! `HostFacts` is the state of the host that `weave-ctl doctor` collects itself: kernel features,
//! interfaces, firewall rules, files and containers. Together with the daemon's report, it is the
//! input of all checks. Unlike the report, it is available when no daemon is running.

use std::collections::BTreeMap;
use std::net::IpAddr;

use weave_firewall::blocking_chains::BlockingChain;
use weave_types::address::IpNetwork;

/// Descriptors that the daemon needs beyond those that it keeps open, for example to load BPF
/// programs.
const SPARE_FILES: u64 = 64;

/// Input of the checks besides the daemon's report.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostFacts {
    /// Version of this command.
    pub version: String,
    /// Whether the command runs as root and can see everything.
    pub root: bool,
    /// Address of the daemon's control interface.
    pub address: String,
    /// Response from that address.
    pub answer: ControlResponse,
    /// Process that holds the lock of the run directory.
    pub lock_holder: Option<i32>,
    /// Number of files that the holder of the lock has open, and its soft limit.
    pub open_files: Option<(u64, u64)>,
    /// Whether the daemon has crashed and is about to be restarted.
    pub restarting: bool,
    /// Latest error that the daemon recorded.
    pub last_error: Option<String>,
    /// Whether the host has data, options, a password or a key of a cluster.
    pub is_set_up: bool,
    /// State of the data file.
    pub data: DataFileState,
    /// Other programs that use the daemon's ports.
    pub port_users: Vec<PortUser>,
    /// Version of the kernel: major and minor.
    pub kernel: Option<(u32, u32)>,
    /// Directory for BPF pins, if no BPF file system is available for it.
    pub no_bpffs: Option<String>,
    /// Whether the host is an unprivileged container, as in LXC.
    pub is_unprivileged: bool,
    /// Whether `/dev/net/tun` is missing.
    pub no_tun: bool,
    /// Whether the CNI plugin `portmap` is missing, although the network configuration names it.
    pub no_portmap: bool,
    /// Reason why the BPF object file cannot be found.
    pub no_object: Option<String>,
    /// Pins of BPF links whose interface does not exist any more.
    pub stale_pins: Vec<String>,
    /// Name of the bridge.
    pub bridge_name: String,
    /// State of the bridge, if it exists.
    pub bridge: Option<BridgeFacts>,
    /// Host ends of containers' interfaces that are not attached to the bridge.
    pub off_bridge: Vec<String>,
    /// Running containers that cannot reach one of their subnets.
    pub cut_off: Vec<CutOff>,
    /// Recent attempts of Docker containers to reach addresses that didn't answer.
    pub failed_attempts: Vec<FailedAttempt>,
    /// Containers of this host, by address.
    pub owners: BTreeMap<IpAddr, AddressOwnerFacts>,
    /// Docker containers that are affected by a conflict over WeaveDNS's port.
    pub dns_conflicts: DnsConflicts,
    /// Running containers of Compose that keep data on this host.
    pub volumes: Vec<ServiceVolume>,
    /// Firewall rules that protect the daemon's ports from containers and users.
    pub port_rules: PortRules,
    /// Firewall tables of other programs that drop traffic of containers.
    pub blocking_chains: Vec<BlockingChain>,
    /// Firewall chains and tc filters of other programs that no longer see containers' packets,
    /// because weave bypasses the network stack.
    pub skipped: Vec<String>,
    /// Parts of the host that could not be examined, each with the reason.
    pub unchecked: Vec<(&'static str, String)>,
    /// Overlap of the allocation range with the host's routes.
    pub overlap: Option<RouteOverlap>,
    /// Overlap of the containers' IPv6 prefix with the host's routes.
    pub ipv6_overlap: Option<RouteOverlap>,
    /// Disk of the data directory.
    pub disk: Option<DiskSpace>,
    /// Resolved addresses of the targets that are names.
    pub resolved: BTreeMap<String, Vec<IpAddr>>,
}

impl HostFacts {
    /// Returns whether the daemon has too few free descriptors to work.
    pub(crate) fn is_out_of_files(&self) -> bool {
        self.open_files
            .is_some_and(|(open, limit)| open + SPARE_FILES > limit)
    }
}

/// Route of the host that leads into the containers' range.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RouteOverlap {
    pub network: IpNetwork,
    pub route: IpNetwork,
}

/// What a finding about an address says of the container that has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressOwnerFacts {
    pub name: String,
    /// Whether the container runtime requests the addresses, so that the container must be
    /// restarted to get new ones.
    pub needs_restart: bool,
}

/// Running container that cannot reach one of its subnets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CutOff {
    /// Name of the container.
    pub container: String,
    /// Subnet, as CIDR.
    pub subnet: String,
    /// Host end of its interface.
    pub port: String,
}

/// A container's latest attempt to reach an address on its network at which nothing answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailedAttempt {
    /// Name of the container.
    pub container: String,
    pub address: IpAddr,
    pub seconds_ago: u64,
    /// Time of the attempt, as Unix time.
    pub time: i64,
}

/// Names of the Docker containers that are affected by a conflict over WeaveDNS's port.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DnsConflicts {
    /// Containers that failed to start because they publish a port that WeaveDNS has bound.
    pub blocked: Vec<String>,
    /// Running containers that send their queries for WeaveDNS to an address where another program
    /// answers.
    pub misled: Vec<String>,
}

/// Volume to which a container of a Compose service can write.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceVolume {
    /// Full ID of the container.
    pub container_id: String,
    /// Name of the service, without its project.
    pub service: String,
    /// Name of the volume, or path on the host.
    pub volume: String,
}

/// Response from the control address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ControlResponse {
    /// The daemon sent its report.
    #[default]
    Report,
    /// No connection, with the reason.
    NoConnection(String),
    /// No response within the time limit.
    Timeout,
    /// Response that is not a report, with the reason.
    Other(String),
}

/// State of the packet filter's table `inet weave`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PortRules {
    /// Unknown, because no daemon runs or root is needed.
    #[default]
    Unknown,
    /// The firewall's rules could not be listed. The string is the reason.
    Unchecked(String),
    Absent,
    /// The table exists and has dropped this number of packets.
    Dropped(u64),
}

/// State of the data file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum DataFileState {
    /// Unknown, because a daemon has the file open or root is needed.
    #[default]
    Unknown,
    Absent,
    /// The file is intact.
    Good,
    /// The file is damaged, with the reason and what to do.
    Bad(String),
    /// Another version of weave wrote the file in a format that this version can't read. The string
    /// has the details.
    Incompatible(String),
}

/// Program that uses a port of the daemon.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PortUser {
    /// Protocol and port, such as `TCP port 6783`.
    pub port: String,
    /// Process, such as `process 12 (nginx)`, if known.
    pub who: Option<String>,
}

/// State of the bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BridgeFacts {
    /// Whether the bridge is up.
    pub up: bool,
    /// Interfaces attached to the bridge.
    pub ports: Vec<String>,
    /// Attached interfaces whose BPF program is missing.
    pub without_program: Vec<String>,
}

/// Disk space in bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskSpace {
    pub path: String,
    /// Space available to the daemon.
    pub free: u64,
    pub total: u64,
}
