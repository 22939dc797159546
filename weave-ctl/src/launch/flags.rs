//! Command line of `weave launch`. Values have the syntax of Weave Net's flags (cli.md 5).

use std::error::Error as _;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use weave_mesh::crypto::Password;
use weave_mesh::roster::token::TOKEN_PREFIX;

use super::duration::duration;
use crate::Failure;

/// Start again (--resume), or start a network without host keys
#[derive(Debug, Clone, Default, clap::Args)]
#[command(
    after_help = "On a new host, use 'weave init' or 'weave join': without a key or a password, everyone can join.\n\n\
    Options come before peers. The command waits until the daemon is ready. At a terminal it then says\nwhether the host has joined; for scripts it prints the process ID.\n\n\
    Examples:\n  weave launch --resume\n  weave launch --password-file /etc/weave/password host2 host3:6783\n  \
    weave launch --password-file /etc/weave/password --trusted-subnets 10.0.1.0/24 host2"
)]
pub struct LaunchArgs {
    /// Password that encrypts traffic between hosts; the same on all hosts (WEAVE_PASSWORD). It is briefly visible to
    /// all users of this host: the variable and --password-file are safer
    #[arg(long, allow_hyphen_values = true)]
    pub(super) password: Option<Password>,
    /// File with the password; a final newline is ignored
    #[arg(long, value_name = "FILE")]
    pub(super) password_file: Option<std::path::PathBuf>,
    /// Run without a password although this host has had one; everyone who reaches its port can then join
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_password: Option<bool>,
    /// Whether this host must have a key, from 'weave init' or 'weave join'. False deletes its key, and keeps it from taking
    /// one when its network moves from a password to host keys
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) host_key: Option<bool>,
    /// Subnets in which traffic between peers is not encrypted, if both peers list them
    #[arg(long, value_name = "CIDR,...")]
    pub(super) trusted_subnets: Option<String>,
    /// Subnets behind this host (containers, virtual machines, or networks behind its NAT) in which other peers run.
    /// No other address behind this host may use weave's ports
    #[arg(long, value_name = "CIDR,...")]
    pub(super) peers_behind: Option<String>,
    /// Disable the fast path: all traffic goes through the slower userspace overlay, sleeve (WEAVE_NO_FASTDP)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_fastdp: Option<bool>,
    /// Unique name of this peer, in the form of a MAC address [default: derived from the machine]
    #[arg(long, value_name = "MAC")]
    pub(super) name: Option<String>,
    /// Human-readable name of this peer [default: the host name]
    #[arg(long)]
    pub(super) nickname: Option<String>,
    /// TCP port for other peers; data traffic uses the same UDP port and the next one (WEAVE_PORT) [default: 6783]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=65534))]
    pub(super) port: Option<u16>,
    /// Address to listen on for other peers [default: all]
    #[arg(long, value_name = "ADDRESS", value_parser = str::parse::<std::net::IpAddr>)]
    pub(super) host: Option<std::net::IpAddr>,
    /// Connect only to the given peers, not to those that they report
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_discovery: Option<bool>,
    /// Maximum number of connections to peers, 0 for no limit [default: 200]
    #[arg(long, value_name = "COUNT")]
    pub(super) conn_limit: Option<u32>,
    /// Lowest protocol version accepted from peers, 1 or 2. Has no effect, as version 1 is never accepted
    #[arg(long, value_name = "VERSION", allow_hyphen_values = true)]
    pub(super) min_protocol_version: Option<i64>,
    /// Use the peers and the options of the last launch; options given here replace those
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) resume: Option<bool>,
    /// MTU of containers in bytes, or auto (WEAVE_MTU) [default: auto]
    #[arg(long, value_name = "auto|BYTES")]
    pub(super) mtu: Option<weave_daemon::options::Mtu>,
    /// Subnet to allocate addresses from; the same on all peers; empty to disable allocation [default: 10.32.0.0/12]
    #[arg(long, value_name = "CIDR", alias = "iprange")]
    pub(super) ipalloc_range: Option<String>,
    /// Give containers IPv6 addresses as well, on all hosts. Later launches keep this until --ipv6=false
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) ipv6: Option<bool>,
    /// Like --ipv6, with another prefix than fd77:6561:7665::/64, the same on all hosts; none for IPv4 only
    #[arg(long, value_name = "PREFIX")]
    pub(super) ipalloc_range6: Option<String>,
    /// Subnet for containers that do not ask for another one. Only subnets outside it are isolated, so leave room for
    /// them, for example with 10.32.0.0/13 [default: the whole range]
    #[arg(long, value_name = "CIDR")]
    pub(super) ipalloc_default_subnet: Option<String>,
    /// Method by which the first peers divide the range: consensus[=COUNT], seed=MAC,... or observer
    #[arg(long, value_name = "MODE")]
    pub(super) ipalloc_init: Option<String>,
    /// Take over the addresses of a peer that has been unreachable for this long (1h, 30m; at least 1m), if more than
    /// half of all peers with addresses agree; must be set on all peers [default: never]
    #[arg(long, value_name = "DURATION", value_parser = reclaim_delay)]
    pub(super) reclaim_after: Option<Duration>,
    /// Disable WeaveDNS
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_dns: Option<bool>,
    /// Domain of the names in WeaveDNS; the same on all peers [default: weave.local.]
    #[arg(long, value_name = "DOMAIN")]
    pub(super) dns_domain: Option<String>,
    /// Address at which WeaveDNS listens: ADDRESS:PORT, or :PORT for all addresses [default: port 53 of Docker's
    /// bridge; without Docker, port 53 of the weave bridge's addresses and of 127.0.0.1]
    #[arg(long, value_name = "ENDPOINT")]
    pub(super) dns_listen_address: Option<String>,
    /// Time in seconds for which clients may cache answers from WeaveDNS [default: 1]
    #[arg(long, value_name = "SECONDS", allow_hyphen_values = true, value_parser = clap::value_parser!(u32).range(..=i64::from(i32::MAX)))]
    pub(super) dns_ttl: Option<u32>,
    /// Timeout for the upstream DNS servers, which resolve names outside the WeaveDNS domain [default: 5s]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) dns_fallback_timeout: Option<Duration>,
    /// File with the addresses of the upstream DNS servers; empty for none [default: /etc/resolv.conf]
    #[arg(long, value_name = "PATH")]
    pub(super) resolv_conf: Option<String>,
    /// Name of Docker's bridge (DOCKER_BRIDGE) [default: docker0]
    #[arg(long, value_name = "NAME")]
    pub(super) docker_bridge: Option<String>,
    /// After 'weave expose': let this host's containers see the real addresses of external clients instead of this
    /// host's address. Their replies must be routed back through this host
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_masq_local: Option<bool>,
    /// With a password: encrypt in userspace (sleeve) only, not in the kernel with IPsec ESP
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_esp: Option<bool>,
    /// Replace the ESP keys of incoming traffic after this time; checked every 5 s [default: 1h]
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    pub(super) rekey_after: Option<Duration>,
    /// Replace the ESP keys of incoming traffic when one has protected this many packets [default: 1073741824]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) rekey_packets: Option<u64>,
    /// Back end of the fast path: bpf, ovs (the kernel's Open vSwitch), or auto for the first of them that works
    /// [default: auto]
    #[arg(long, value_name = "KIND")]
    pub(super) datapath: Option<String>,
    /// XDP mode on the host's network cards: auto, native, generic or off [default: auto]
    #[arg(long, value_name = "MODE")]
    pub(super) xdp: Option<weave_overlay::fastdp::xdp::XdpPolicy>,
    /// Give new containers veth pairs even if the kernel supports the faster netkit (for Kata Containers, for example)
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_netkit: Option<bool>,
    /// Give packets between hosts the DSCP (priority) that containers have chosen for the packets inside
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) copy_dscp: Option<bool>,
    /// Pass every VXLAN packet through this host's firewall and routing, which is slower than the direct way
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_direct: Option<bool>,
    /// Let the author of a pod choose its address within the range, with the annotation weave.works/ip
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) ip_annotation: Option<bool>,
    /// Without a password: let everybody who can join read this host's flows, and send probes from its containers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) allow_inspection: Option<bool>,
    /// Allow containers to send from addresses that were not assigned to them
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_spoof_check: Option<bool>,
    /// Directory of network policies, which this host publishes to all others [default: /etc/weave/policy]
    #[arg(long, value_name = "DIR")]
    pub(super) policy_dir: Option<std::path::PathBuf>,
    /// Allow multicast traffic even if no network policy rule allows it [default: true]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) allow_mcast: Option<bool>,
    /// Control interface: ADDRESS:PORT, the /path of a Unix socket, or a comma-separated list; empty for none
    /// (WEAVE_HTTP_ADDR) [default: 127.0.0.1:6784]
    #[arg(long, value_name = "ENDPOINT")]
    pub(super) http_addr: Option<String>,
    /// Read-only status interface; empty for none (WEAVE_STATUS_ADDR) [default: 127.0.0.1:6782]
    #[arg(long, value_name = "ENDPOINT")]
    pub(super) status_addr: Option<String>,
    /// Address that serves only Prometheus metrics [default: none]
    #[arg(long, value_name = "ENDPOINT")]
    pub(super) metrics_addr: Option<String>,
    /// Log level: debug, info, warning or error [default: info]
    #[arg(long, value_name = "LEVEL")]
    pub(super) log_level: Option<String>,
    /// Name of the bridge for containers (WEAVE_BRIDGE) [default: weave]
    #[arg(long, value_name = "NAME")]
    pub(super) weave_bridge: Option<String>,
    /// Address of Docker's API; empty to work without Docker (DOCKER_HOST)
    #[arg(long, value_name = "ENDPOINT")]
    pub(super) docker_api: Option<String>,
    /// Directory for persistent data (WEAVE_DATA_DIR) [default: /var/lib/weave]
    #[arg(long, value_name = "PATH")]
    pub(super) data_dir: Option<std::path::PathBuf>,
    #[command(flatten)]
    pub(super) proxy: super::proxy::ProxyArgs,
    #[command(flatten)]
    pub(super) plugin: super::plugin::PluginArgs,
    /// Do not restart the daemon after a crash or a reboot
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) no_restart: Option<bool>,
    /// Follow the Kubernetes cluster; set by 'weave kube'
    #[arg(long, hide = true)]
    pub(super) kubernetes: bool,
    /// Follow the password in the cluster's Secret; set by 'weave kube'
    #[arg(long, hide = true)]
    pub(super) follow_secret: bool,
    /// Replace the running daemon once all checks have passed; set by 'weave restart'
    #[arg(long, hide = true)]
    pub(super) replace: bool,
    /// Resume unless peers or a password are given; set by the systemd unit
    #[arg(long, hide = true)]
    pub(super) service: bool,
    /// Run the daemon in the foreground
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true", value_parser = boolean)]
    pub(super) foreground: Option<bool>,
    /// Address or name of a peer, with :PORT if it is not 6783
    #[arg(trailing_var_arg = true)]
    pub(super) peers: Vec<String>,
    /// Weave Net flags that have no counterpart here.
    #[arg(skip)]
    pub(crate) other: super::other_flags::Found,
    /// Options on the command line, in the form in which they are saved.
    #[arg(skip)]
    pub(crate) given: super::saved::Values,
}

impl LaunchArgs {
    /// Returns whether the command line names peers.
    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Returns whether a password is given, or `--no-password`.
    pub(super) fn decides_on_password(&self, env: &crate::Env) -> bool {
        self.password.is_some()
            || self.password_file.is_some()
            || self.no_password == Some(true)
            || !env.password.is_empty()
    }

    /// Returns whether Kubernetes or Docker keeps the settings of this daemon.
    pub(super) fn is_configured_elsewhere(&self) -> bool {
        self.kubernetes || self.given.contains_key("--plugin-v2")
    }

    /// Returns whether a token stands in the place of a peer, where it would be logged and looked up in DNS.
    pub(crate) fn has_token(&self) -> bool {
        self.peers.iter().any(|peer| peer.contains(TOKEN_PREFIX))
    }

    /// Returns whether this process becomes the daemon instead of starting one.
    #[must_use]
    pub fn is_daemon(&self, env: &crate::Env) -> bool {
        self.foreground.unwrap_or(env.foreground)
    }
}

/// Text that is not a boolean in Go's syntax.
#[derive(Debug, thiserror::Error)]
#[error("invalid syntax")]
struct NotBoolean;

pub(super) fn boolean(text: &str) -> Result<bool, Box<dyn std::error::Error + Send + Sync>> {
    Ok(weave_types::boolean(text).ok_or(NotBoolean)?)
}

/// Parses the duration for `--reclaim-after`, which is at least a minute.
fn reclaim_delay(text: &str) -> Result<Duration, &'static str> {
    let longest = Duration::from_secs(10 * 365 * 86_400);
    let parsed = duration(text).ok();
    let parsed = parsed.filter(|after| (weave_ipam::reclaim::MIN_RECLAIM_AFTER..=longest).contains(after));
    parsed.ok_or("expected a duration of at least a minute, like 1h or 30m")
}

/// Converts arguments to the form that the parser accepts: old options with one dash get two, and values after `=` lose
/// their quotes. Arguments after `--` stay as they are.
pub fn normalised(args: &[String]) -> Vec<String> {
    let mut options = true;
    let unquoted = |text: &str| {
        let inside = |quote: char| text.strip_prefix(quote)?.strip_suffix(quote);
        inside('"').or_else(|| inside('\'')).unwrap_or(text).to_owned()
    };
    let normalise = |arg: &String| {
        options &= arg != "--";
        let (name, value) = arg.split_once('=').unzip();
        let name = name.unwrap_or(arg);
        let is_old = ["-password", "-port", "-iprange", "-no-detect-tls"].contains(&name);
        let dash = if options && is_old { "-" } else { "" };
        match value.filter(|_| options && name.starts_with('-')) {
            Some(value) => format!("{dash}{name}={}", unquoted(value)),
            None => format!("{dash}{arg}"),
        }
    };
    args.iter().map(normalise).collect()
}

/// Error about a wrong flag, with the text of Weave Net's daemon and the exit status of its `weave` script.
pub fn flag_error(error: &clap::Error) -> Failure {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => text.clone(),
        _ => String::new(),
    };
    // `--port <PORT>` or `--no-discovery[=<NO_DISCOVERY>]`
    let shown = context(ContextKind::InvalidArg);
    let flag = shown.split([' ', '[', '=']).next().unwrap_or_default();
    let value = context(ContextKind::InvalidValue);
    let source = error.source();
    let reason = source.map_or_else(|| "invalid syntax".to_owned(), ToString::to_string);
    let text = match error.kind() {
        ErrorKind::UnknownArgument => format!("flag provided but not defined: {flag}"),
        ErrorKind::InvalidValue if value.is_empty() => format!("flag needs an argument: {flag}"),
        _ if source.is_some_and(|s| s.is::<NotBoolean>()) => {
            format!("invalid boolean value \"{value}\" for  {flag}: {reason}")
        }
        ErrorKind::InvalidValue | ErrorKind::ValueValidation => {
            format!("invalid value \"{value}\" for flag {flag}: {reason}")
        }
        _ => error.to_string().lines().next().unwrap_or_default().to_owned(),
    };
    let hint = crate::suggestion(Some(error));
    let help = crate::terminal::wording("weave --help", "weave launch --help");
    failure!("{text}\n{hint}See '{help}'.")
}
