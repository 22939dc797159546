//! Validation of the options of `weave launch`, in the order of cli.md 6.

use std::str::FromStr;

use weave_daemon::options::{IpamOptions, LaunchOptions, Mtu};
use weave_daemon::saved_password::SavedPassword;
use weave_ipam::mode::InitMode;
use weave_kube::settings::Settings;
use weave_overlay::backend::Choice;
use weave_overlay::fastdp::esp::KeyLifetime;
use weave_types::address::Cidr;
use weave_types::ipv6_range::{DEFAULT_PREFIX, Ipv6Range};
use weave_types::paths::absolute;

use super::flags::LaunchArgs;
use super::proxy::{docker_address, docker_daemons};
use super::{dns, password, plugin, proxy, saved};
use crate::{Env, Failure};

/// Default allocation range.
pub const DEFAULT_RANGE: &str = "10.32.0.0/12";

/// Returns a failure. Scripts get the prefix that Weave Net's log gives to fatal errors.
pub(super) fn fatal(text: impl std::fmt::Display) -> Failure {
    failure!("{}{text}", crate::terminal::wording("FATA: ", "ERROR: "))
}

/// Checks the flags. Environment variables supply what is not given.
pub fn checked(args: LaunchArgs, env: &Env) -> Result<LaunchOptions, Failure> {
    let name = args.name.as_deref().map(str::parse).transpose().map_err(fatal)?;
    let resume = args.resume.unwrap_or(false);
    if resume && !args.peers.is_empty() {
        return Err(fatal(
            "You must not specify an initial peer list in conjunction with --resume",
        ));
    }
    let log_level = level(args.log_level.as_deref().unwrap_or("info"))?;
    if !(1..=2).contains(&args.min_protocol_version.unwrap_or(1)) {
        return Err(fatal("--min-protocol-version must be in range [1,2]"));
    }
    let docker_api = args
        .docker_api
        .clone()
        .or_else(|| docker_address(&args.proxy, env));
    let docker_api = docker_api.unwrap_or_else(|| weave_docker::DEFAULT_HOST.to_owned());
    let run_dir = &env.paths.run_dir;
    let proxy = proxy::checked(&args.proxy, &docker_api, &env.docker, run_dir, docker_daemons)?;
    let password = password::choose(&args, env)?;
    if let Some(why) = &args.other.refused {
        return Err(fatal(why));
    }
    let trusted_subnets = args.trusted_subnets.as_deref().unwrap_or_default().parse();
    let trusted_subnets = trusted_subnets.map_err(|e| {
        fatal(format!(
            "Unable to parse trusted subnets: {e}. Give --trusted-subnets as 10.0.1.0/24,10.0.2.0/24."
        ))
    })?;
    let peers_behind = args.peers_behind.as_deref().unwrap_or_default().parse();
    let peers_behind = peers_behind.map_err(|e| {
        fatal(format!(
            "Unable to parse the addresses of peers behind this host: {e}. Give --peers-behind as \
             172.17.0.2/32,192.168.122.0/24."
        ))
    })?;
    let mut paths = env.paths.clone();
    weave_overlay::policy::pins::flow_capacity().map_err(Failure::error)?;
    if let Some(dir) = &args.data_dir {
        paths.data_dir = absolute(dir);
    }
    let kubernetes = args.kubernetes.then(Settings::from_env);
    let kubernetes = kubernetes.transpose().map_err(fatal)?;
    let or = |given: &Option<String>, default: &String| given.as_ref().unwrap_or(default).clone();
    let is_port = |port: &u16| (1..65535).contains(port);
    let datapath = args.datapath.as_deref().and_then(Choice::from_name);
    let policy_dir = args.policy_dir.as_deref().map(absolute);
    Ok(LaunchOptions {
        name,
        nickname: args.nickname.clone().unwrap_or_else(host_name),
        host: args.host,
        port: from_env(args.port, env.port.as_deref(), "WEAVE_PORT", 6783, is_port)?,
        resume,
        managed: false,
        launch: None,
        standby: !env.foreground,
        discovery: !args.no_discovery.unwrap_or(false),
        conn_limit: args.conn_limit.unwrap_or(200) as usize,
        bridge: or(&args.weave_bridge, &env.bridge),
        mtu: from_env(args.mtu, env.mtu.as_deref(), "WEAVE_MTU", Mtu::Auto, |_| true)?,
        datapath: datapath.unwrap_or_default(),
        xdp: args.xdp.unwrap_or_default(),
        no_esp: args.no_esp.unwrap_or(false),
        key_lifetime: KeyLifetime {
            age: args.rekey_after.unwrap_or(KeyLifetime::default().age),
            packets: args.rekey_packets.unwrap_or(KeyLifetime::default().packets),
        },
        no_netkit: args.no_netkit.unwrap_or(false),
        copy_dscp: args.copy_dscp.unwrap_or(false),
        no_direct: args.no_direct.unwrap_or(false),
        allow_inspection: args.allow_inspection.unwrap_or(false),
        ip_annotation: args.ip_annotation.unwrap_or(false),
        follows_secret: args.follow_secret,
        spoof_check: !args.no_spoof_check.unwrap_or(false),
        policy: weave_daemon::options::PolicyOptions {
            dir: policy_dir.unwrap_or_else(|| weave_daemon::options::POLICY_DIR.into()),
            allow_multicast: args.allow_mcast.unwrap_or(true),
            kubernetes: kubernetes.as_ref().is_some_and(|node| node.policies),
        },
        no_fastdp: args.no_fastdp.unwrap_or(env.no_fastdp),
        no_masq_local: args.no_masq_local.unwrap_or(false),
        password,
        host_key: args.host_key,
        saved_password: SavedPassword {
            folders: saved::folders(&env.paths, args.data_dir.as_deref()),
        },
        trusted_subnets,
        peers_behind,
        ipam: ipam(&args)?,
        dns: dns::checked(&args)?,
        plugin: plugin::checked(&args.plugin, &docker_api, env),
        kubernetes,
        docker_api,
        proxy,
        docker_bridge: or(&args.docker_bridge, &env.docker_bridge),
        http_addr: or(&args.http_addr, &env.http_addr),
        status_addr: or(&args.status_addr, &env.status_addr),
        metrics_addr: args.metrics_addr.clone().unwrap_or_default(),
        log_level,
        paths,
        peers: args.peers,
    })
}

fn from_env<T: FromStr>(
    given: Option<T>,
    variable: Option<&str>,
    name: &str,
    default: T,
    is_valid: impl Fn(&T) -> bool,
) -> Result<T, Failure> {
    match (given, variable) {
        (Some(value), _) => Ok(value),
        (None, None) => Ok(default),
        (None, Some(text)) => {
            let value = text.parse().ok().filter(|v| is_valid(v));
            value.ok_or_else(|| failure!("invalid value \"{text}\" for {name}"))
        }
    }
}

fn host_name() -> String {
    nix::unistd::gethostname().map_or_else(|_| "weave".to_owned(), |name| name.to_string_lossy().into_owned())
}

fn level(text: &str) -> Result<tracing::level_filters::LevelFilter, Failure> {
    use tracing::level_filters::LevelFilter;
    Ok(match text.to_lowercase().as_str() {
        "trace" => LevelFilter::TRACE,
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" | "warning" => LevelFilter::WARN,
        "error" | "fatal" | "panic" => LevelFilter::ERROR,
        _ => return Err(fatal(format!("not a valid logrus Level: \"{text}\""))),
    })
}

fn ipam(args: &LaunchArgs) -> Result<Option<IpamOptions>, Failure> {
    let set = |value: &Option<String>| value.as_ref().is_some_and(|v| !v.is_empty());
    let range = args.ipalloc_range.as_deref().unwrap_or(DEFAULT_RANGE);
    if range.is_empty() {
        if set(&args.ipalloc_init) {
            return Err(fatal("--ipalloc-init specified without --ipalloc-range."));
        }
        if set(&args.ipalloc_default_subnet) {
            return Err(fatal(
                "--ipalloc-default-subnet specified without --ipalloc-range.",
            ));
        }
        return Ok(None);
    }
    let init = InitMode::parse(args.ipalloc_init.as_deref().unwrap_or_default())
        .map_err(|e| fatal(format!("Unable to parse --ipalloc-init: {e}")))?;
    let range = Cidr::parse_subnet(range).map_err(fatal)?;
    let default_subnet = match args.ipalloc_default_subnet.as_deref() {
        Some(subnet) if !subnet.is_empty() => Cidr::parse_subnet(subnet).map_err(fatal)?,
        _ => range,
    };
    if !default_subnet.range().overlaps(range.range()) {
        return Err(fatal(format!(
            "IP address allocation default subnet {default_subnet} does not overlap with allocation range {range}"
        )));
    }
    Ok(Some(IpamOptions {
        range,
        range_is_default: args.ipalloc_range.is_none(),
        ipv6: match args.ipalloc_range6.as_deref() {
            Some(saved::NO_PREFIX | "") => None,
            None if args.ipv6 != Some(true) => None,
            prefix => Some(Ipv6Range::new(range, prefix.unwrap_or(DEFAULT_PREFIX)).map_err(fatal)?),
        },
        default_subnet,
        init,
        reclaim_after: args.reclaim_after,
    }))
}
