//! Definition of all options, as the fields of `Config`. The doc comments on the fields are the
//! help texts that users see. The constants list the options that get special treatment.
#![allow(
    rustdoc::broken_intra_doc_links,
    reason = "help texts have square brackets"
)]

use std::net::IpAddr;
use std::path::PathBuf;

use clap::ValueHint;
use serde::{Deserialize, Serialize};
use weave_types::trusted::TrustedSubnets;

use crate::{DatapathChoice, Interval, LogFormat, Mtu, XdpPolicy, accept_boolean_value};

/// Default allocation range.
pub const DEFAULT_RANGE: &str = "10.32.0.0/12";
/// Default directory of network policies.
pub const POLICY_DIR: &str = "/etc/weave/policy";
/// Value of `ipalloc-range6` that turns IPv6 off.
pub const NO_PREFIX: &str = "none";
/// Options that a host cannot change without losing its addresses, its containers or its key.
pub const FIXED: [&str; 5] = [
    "data-dir",
    "host-key",
    "ipalloc-range",
    "name",
    "weave-bridge",
];
/// Security-relevant options. Their saved values are kept even by a launch without `--resume`,
/// unless that launch sets them explicitly.
pub const STICKY: [&str; 6] = [
    "allow-mcast",
    "host",
    "ipalloc-range",
    "ipalloc-range6",
    "password-file",
    "policy-dir",
];
/// Weave Net's environment variables, and the options that they set (cli.md 2).
pub const VARIABLES: [(&str, &str); 7] = [
    ("DOCKER_BRIDGE", "docker-bridge"),
    ("WEAVE_BRIDGE", "weave-bridge"),
    ("WEAVE_HTTP_ADDR", "http-addr"),
    ("WEAVE_MTU", "mtu"),
    ("WEAVE_NO_FASTDP", "no-fastdp"),
    ("WEAVE_PORT", "port"),
    ("WEAVE_STATUS_ADDR", "status-addr"),
];

/// Options of a host. None of them is a secret.
#[derive(Debug, Clone, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
#[command(mut_args = accept_boolean_value)]
#[serde(rename_all = "kebab-case")]
pub struct Config {
    /// Human-readable name of this peer [default: the host name]
    #[arg(long, help_heading = "This host")]
    pub nickname: Option<String>,
    /// Unique name of this peer, in the form of a MAC address [default: derived from the machine]
    #[arg(long, value_name = "MAC", help_heading = "This host")]
    pub name: Option<String>,
    /// TCP port for other peers; data traffic uses the same UDP port and the next one (WEAVE_PORT)
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65534), default_value = "6783", help_heading = "This host")]
    pub port: u16,
    /// Address to listen on for other peers [default: all]
    #[arg(long, value_name = "ADDRESS", help_heading = "This host")]
    pub host: Option<IpAddr>,
    /// Directory for persistent data (WEAVE_DATA_DIR) [default: /var/lib/weave]
    #[arg(long, value_name = "PATH", help_heading = "This host")]
    pub data_dir: Option<PathBuf>,
    /// Do not restart the daemon after a crash or a reboot
    #[arg(long, help_heading = "This host")]
    pub no_restart: bool,

    /// File with the token for 'weave join'
    #[arg(long, value_name = "FILE", help_heading = "Other hosts")]
    pub token_file: Option<PathBuf>,
    /// Whether this host must have a key, from 'weave init' or 'weave join'. False deletes its key, and keeps it from
    /// taking one when its cluster moves from a password to host keys
    #[arg(long, help_heading = "Other hosts")]
    pub host_key: Option<bool>,
    /// File with the password; a final newline is ignored
    #[arg(long, value_name = "FILE", help_heading = "Other hosts")]
    pub password_file: Option<PathBuf>,
    /// Peers to connect to, each as HOST or HOST:PORT. Hosts that use 'weave init' and 'weave join' need none
    #[arg(long, value_name = "PEER", help_heading = "Other hosts")]
    pub peers: Vec<String>,
    /// Further address at which other hosts reach this one, such as that of a forwarded port; can be repeated
    #[arg(long, value_name = "HOST[:PORT]", help_heading = "Other hosts")]
    pub advertise_address: Vec<String>,
    /// Connect only to the given peers, not to those that they report
    #[arg(long, help_heading = "Other hosts")]
    pub no_discovery: bool,
    /// Maximum number of connections to peers, 0 for no limit
    #[arg(
        long,
        value_name = "COUNT",
        default_value = "200",
        help_heading = "Other hosts"
    )]
    pub conn_limit: u32,
    /// Largest cluster in which all hosts connect to each other. In a larger one each host gossips with a few, and a
    /// pair gets its path at its first packet. The highest value in the cluster applies
    #[arg(
        long,
        value_name = "COUNT",
        default_value = "32",
        help_heading = "Other hosts"
    )]
    pub full_mesh_limit: u32,
    /// Subnets behind this host (containers, virtual machines, or networks behind its NAT) in which other peers run. No
    /// other address behind this host may use weave's ports
    #[arg(
        long,
        value_name = "CIDR,...",
        default_value = "",
        help_heading = "Other hosts"
    )]
    pub peers_behind: TrustedSubnets,

    /// Subnets in which traffic is not encrypted, if both hosts list them
    #[arg(
        long,
        value_name = "CIDR,...",
        default_value = "",
        help_heading = "Encryption"
    )]
    pub trusted_subnets: TrustedSubnets,
    /// Encrypt in userspace (sleeve) only, not in the kernel with IPsec ESP
    #[arg(long, help_heading = "Encryption")]
    pub no_esp: bool,
    /// Replace the keys of traffic with weave peers after this time, on every transport
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "1h",
        help_heading = "Encryption"
    )]
    pub rekey_after: Interval,

    /// Range of the containers' addresses, the same on all hosts; empty to disable allocation
    #[arg(long, value_name = "CIDR", alias = "iprange", default_value = DEFAULT_RANGE, help_heading = "Addresses")]
    pub ipalloc_range: String,
    /// Subnet for containers that do not ask for another one. Named networks need the other half of the range
    /// [default: the lower half after 'weave init', otherwise the whole range]
    #[arg(long, value_name = "CIDR", help_heading = "Addresses")]
    pub ipalloc_default_subnet: Option<String>,
    /// Give containers IPv6 addresses as well; the same on all hosts
    #[arg(long, help_heading = "Addresses")]
    pub ipv6: Option<bool>,
    /// Like --ipv6, with a prefix other than fd77:6561:7665::/64, the same on all hosts; none for IPv4 only
    #[arg(long, value_name = "PREFIX", help_heading = "Addresses")]
    pub ipalloc_range6: Option<String>,
    /// Method by which the first peers divide the range: consensus[=COUNT], seed=MAC,... or observer
    #[arg(long, value_name = "MODE", help_heading = "Addresses")]
    pub ipalloc_init: Option<String>,
    /// Let the author of a pod choose its address within the range, with the annotation weave.works/ip
    #[arg(long, help_heading = "Addresses")]
    pub ip_annotation: bool,

    /// Disable WeaveDNS
    #[arg(long, help_heading = "DNS")]
    pub no_dns: bool,
    /// Domain of the names in WeaveDNS; the same on all peers
    #[arg(
        long,
        value_name = "DOMAIN",
        default_value = "weave.local.",
        help_heading = "DNS"
    )]
    pub dns_domain: String,
    /// Address at which WeaveDNS listens: ADDRESS:PORT, or :PORT for all addresses [default: port 53 of Docker's
    /// bridge; without Docker, port 53 of the weave bridge's addresses and of 127.0.0.1]
    #[arg(long, value_name = "ENDPOINT", help_heading = "DNS")]
    pub dns_listen_address: Option<String>,
    /// How long clients may cache answers from WeaveDNS, in seconds or as a duration such as 5m
    #[arg(long, value_name = "SECONDS", allow_hyphen_values = true, value_parser = crate::duration::ttl, default_value = "1", help_heading = "DNS")]
    pub dns_ttl: u32,
    /// Timeout for the upstream DNS servers, which resolve names outside the WeaveDNS domain
    #[arg(
        long,
        value_name = "DURATION",
        default_value = "5s",
        help_heading = "DNS"
    )]
    pub dns_fallback_timeout: Interval,
    /// File with the addresses of the upstream DNS servers; empty for none
    #[arg(long, value_name = "PATH", default_value = "/etc/resolv.conf", value_hint = ValueHint::FilePath, help_heading = "DNS")]
    pub resolv_conf: String,

    /// MTU of containers in bytes, or auto (WEAVE_MTU)
    #[arg(
        long,
        value_name = "auto|BYTES",
        default_value = "auto",
        help_heading = "Data path"
    )]
    pub mtu: Mtu,
    /// Name of the bridge for containers (WEAVE_BRIDGE)
    #[arg(
        long,
        value_name = "NAME",
        default_value = "weave",
        help_heading = "Data path"
    )]
    pub weave_bridge: String,
    /// Disable the fast path: all traffic goes through the slower userspace overlay, sleeve (WEAVE_NO_FASTDP)
    #[arg(long, help_heading = "Data path")]
    pub no_fastdp: bool,
    /// Back end of the fast path: bpf, ovs (the kernel's Open vSwitch), or auto for the first of them that works
    #[arg(
        long,
        value_name = "KIND",
        default_value = "auto",
        help_heading = "Data path",
        hide_possible_values = true
    )]
    pub datapath: DatapathChoice,
    /// XDP mode on the host's network cards (experimental; attaching may reset the link): auto, native, generic or off
    #[arg(
        long,
        value_name = "MODE",
        default_value = "off",
        help_heading = "Data path",
        hide_possible_values = true
    )]
    pub xdp: XdpPolicy,
    /// Number of containers on all hosts together for which the fast path's tables have room. Each takes about 350 bytes
    /// of this host's memory
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(16..=1_000_000), default_value = "8192", help_heading = "Data path")]
    pub max_containers: u32,
    /// Give new containers veth pairs even if the kernel supports the faster netkit (for Kata Containers, for example)
    #[arg(long, help_heading = "Data path")]
    pub no_netkit: bool,
    /// Pass every VXLAN packet through this host's firewall and routing, which is slower than stack bypass
    #[arg(long, help_heading = "Data path")]
    pub no_stack_bypass: bool,
    /// Give packets between hosts the DSCP (priority) that containers have chosen for the packets inside
    #[arg(long, help_heading = "Data path")]
    pub copy_dscp: bool,
    /// After 'weave expose': let this host's containers see the real addresses of external clients instead of this
    /// host's address. Their replies must be routed back through this host
    #[arg(long, help_heading = "Data path")]
    pub no_masq_local: bool,

    /// Directory of network policies, which this host publishes to all others
    #[arg(long, value_name = "DIR", default_value = POLICY_DIR, help_heading = "Isolation")]
    pub policy_dir: PathBuf,
    /// Allow multicast traffic even if no network policy rule allows it [default: only without host keys]
    #[arg(long, help_heading = "Isolation")]
    pub allow_mcast: Option<bool>,
    /// Number of flows that network policy tracks for each container and direction
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(16..=4_000_000), default_value = "65536", help_heading = "Isolation")]
    pub max_flows: u32,
    /// Allow containers to send from addresses that were not assigned to them
    #[arg(long, help_heading = "Isolation")]
    pub no_spoof_check: bool,
    /// Without a password: let everybody who can join read this host's flows, and send probes from its containers
    #[arg(long, help_heading = "Isolation")]
    pub allow_inspection: bool,

    /// Log level: debug, info, warning or error
    #[arg(
        long,
        value_name = "LEVEL",
        default_value = "info",
        help_heading = "Monitoring"
    )]
    pub log_level: String,
    /// Format of the log
    #[arg(
        long,
        value_name = "FORMAT",
        default_value = "text",
        help_heading = "Monitoring"
    )]
    pub log_format: LogFormat,
    /// Control interface: ADDRESS:PORT, the /path of a Unix socket, or a comma-separated list; empty for none
    /// (WEAVE_HTTP_ADDR)
    #[arg(
        long,
        value_name = "ENDPOINT",
        default_value = "127.0.0.1:6784",
        help_heading = "Monitoring"
    )]
    pub http_addr: String,
    /// Read-only status interface; empty for none (WEAVE_STATUS_ADDR)
    #[arg(
        long,
        value_name = "ENDPOINT",
        default_value = "127.0.0.1:6782",
        help_heading = "Monitoring"
    )]
    pub status_addr: String,
    /// Address that serves only Prometheus metrics
    #[arg(
        long,
        value_name = "ENDPOINT",
        default_value = "",
        help_heading = "Monitoring"
    )]
    pub metrics_addr: String,

    /// Address of Docker's API; empty to work without Docker (DOCKER_HOST)
    #[arg(long, value_name = "ENDPOINT", help_heading = "Docker")]
    pub docker_api: Option<String>,
    /// Name of Docker's bridge (DOCKER_BRIDGE)
    #[arg(
        long,
        value_name = "NAME",
        default_value = "docker0",
        help_heading = "Docker"
    )]
    pub docker_bridge: String,
    /// Offer a network plugin to Docker: `docker run --net=weave` [default: on, with Docker]
    #[arg(long, help_heading = "Docker")]
    pub plugin: Option<bool>,
    /// Socket of the network driver `weave`; empty for none [default: /run/docker/plugins/weave.sock]
    #[arg(long, value_name = "PATH", value_hint = ValueHint::FilePath, help_heading = "Docker")]
    pub plugin_socket: Option<String>,
    /// Socket of the network and IPAM drivers `weavemesh`; empty for none [default: /run/docker/plugins/weavemesh.sock]
    #[arg(long, value_name = "PATH", value_hint = ValueHint::FilePath, help_heading = "Docker")]
    pub plugin_mesh_socket: Option<String>,
    /// Run as a Docker managed plugin, for swarm mode
    #[arg(long, help_heading = "Docker")]
    pub plugin_v2: bool,
    /// With --plugin-v2: route multicast in all networks of the plugin
    #[arg(long, help_heading = "Docker")]
    pub plugin_v2_multicast: bool,

    /// Offer Docker's API through a proxy that attaches new containers to the network [default: on, with Docker]
    #[arg(long, help_heading = "Docker API proxy")]
    pub proxy: Option<bool>,
    /// Address of the proxy: tcp://ADDRESS:PORT, unix:///PATH or fd://NAME; may be repeated [default:
    /// unix:///var/run/weave/weave.sock]
    #[arg(
        short = 'H',
        long,
        value_name = "ENDPOINT",
        help_heading = "Docker API proxy"
    )]
    pub proxy_listen: Vec<String>,
    /// Take the host names of containers from this label, if they have it, instead of the container's name
    #[arg(
        long,
        value_name = "LABEL",
        default_value = "",
        help_heading = "Docker API proxy"
    )]
    pub hostname_from_label: String,
    /// Regular expression for the part of the host name to replace
    #[arg(
        long,
        value_name = "REGEXP",
        allow_hyphen_values = true,
        default_value = "(.*)",
        help_heading = "Docker API proxy"
    )]
    pub hostname_match: String,
    /// Replacement for the part that --hostname-match matches
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        default_value = "$1",
        help_heading = "Docker API proxy"
    )]
    pub hostname_replacement: String,
    /// Show addresses on the weave network in 'docker inspect'
    #[arg(long, help_heading = "Docker API proxy")]
    pub rewrite_inspect: bool,
    /// Attach only containers that set the environment variable WEAVE_CIDR
    #[arg(long, help_heading = "Docker API proxy")]
    pub no_default_ipalloc: bool,
    /// Do not add names and addresses to the hosts files of containers
    #[arg(long, help_heading = "Docker API proxy")]
    pub no_rewrite_hosts: bool,
    /// Do not route multicast in containers to the network
    #[arg(long, help_heading = "Docker API proxy")]
    pub no_multicast_route: bool,
    /// Do not add containers to WeaveDNS, and do not change their nameservers
    #[arg(long, help_heading = "Docker API proxy")]
    pub without_dns: bool,
    #[command(flatten)]
    #[serde(flatten)]
    pub proxy_tls: ProxyTls,
}

/// TLS options of the Docker API proxy, which are named like those of dockerd.
#[derive(Debug, Clone, Default, PartialEq, Eq, clap::Args, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ProxyTls {
    /// Use TLS at the proxy's TCP addresses
    #[arg(long, help_heading = "Docker API proxy")]
    pub tls: Option<bool>,
    /// Use TLS, and accept only clients whose certificate is signed by the CA in --tlscacert
    #[arg(long, help_heading = "Docker API proxy")]
    pub tlsverify: Option<bool>,
    /// CA certificate for verifying clients [default: ca.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE", help_heading = "Docker API proxy")]
    pub tlscacert: Option<PathBuf>,
    /// Certificate of the proxy [default: cert.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE", help_heading = "Docker API proxy")]
    pub tlscert: Option<PathBuf>,
    /// Private key of the proxy [default: key.pem in DOCKER_CERT_PATH or ~/.docker]
    #[arg(long, value_name = "FILE", help_heading = "Docker API proxy")]
    pub tlskey: Option<PathBuf>,
    /// Do not copy the TLS options of the local Docker daemon
    #[arg(long, help_heading = "Docker API proxy")]
    pub no_detect_tls: bool,
}
