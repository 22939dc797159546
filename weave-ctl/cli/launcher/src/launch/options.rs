//! Validates the configuration. The checks run in the same order as Weave Net's (cli.md 6).
//!
//! [`checked`] turns the layers of the configuration into the daemon's options. A mistake is
//! reported as an [`InvalidLaunchConfig`], which names the options involved so that the message can
//! point at a line of the file.

use std::sync::Arc;

use weave_client::output::shared_wording;
use weave_config::{Config, Layer, NO_PREFIX, OptionOrigin, ResolvedConfig};
use weave_daemon::options::{IpamOptions, LaunchOptions, PolicyOptions};
use weave_daemon::saved_password::SavedPassword;
use weave_docker::EngineUrl;
use weave_ipam::mode::InitMode;
use weave_kube::settings::KubeSettings;
use weave_node_handle::peer_names::ParsedPeers;
use weave_types::address::{Cidr, IpNetwork};
use weave_types::ipv6_range::Ipv6Range;

use super::flags::LaunchArgs;
use super::layers::ConfigLayers;
use super::proxy::{docker_address, docker_daemons};
use super::{conflicts, dns, password, plugin, proxy, saved};
use crate::{Env, Failure, own_address};

/// Maximum number of values of `advertise-address`. It leaves room for other addresses in gossip
/// and in tokens.
const MAX_ADVERTISED: usize = 4;

/// Returns a failure. Scripts get the prefix that Weave Net's log gives to fatal errors.
pub(super) fn fatal(text: impl std::fmt::Display) -> Failure {
    failure!("{}{text}", shared_wording("FATA: ", "ERROR: "))
}

/// Returns the options of one launch: the configuration, with its password and its peers.
pub(super) fn for_launch(
    args: &LaunchArgs,
    layers: &ConfigLayers,
    env: &Env,
) -> Result<LaunchOptions, Failure> {
    let mode = &args.mode;
    if mode.resume && !mode.peers.is_empty() {
        return Err(fatal(
            "You must not specify an initial peer list in conjunction with --resume",
        ));
    }
    if let Some(why) = &args.flags.other.refused {
        return Err(fatal(why));
    }

    let mut options = checked(layers, env)?;
    options.password = password::choose(args, &options, env)?;
    options.resume = mode.resume;
    options.peers.extend(mode.peers.iter().cloned());
    options.follows_secret = mode.follow_secret;

    if mode.kubernetes {
        let settings = KubeSettings::from_env().map_err(fatal)?;
        options.policy.kubernetes = settings.policies;
        options.kubernetes = Some(settings);
    }

    Ok(options)
}

/// Reason why a configuration can't work.
#[derive(Debug)]
pub(super) struct InvalidLaunchConfig {
    /// The options involved, starting with the most likely culprit.
    keys: Vec<&'static str>,
    reason: String,
    /// Weave Net's text, if it differs. Scripts that pass flags may look for it.
    weave_net_reason: Option<String>,
    /// Whether this error came from Weave Net's shell script rather than its daemon. Such messages
    /// don't get the prefix that [`fatal`] adds.
    is_from_script: bool,
}

pub(super) fn invalid(
    keys: &[&'static str],
    reason: impl std::fmt::Display,
) -> InvalidLaunchConfig {
    InvalidLaunchConfig {
        keys: keys.to_vec(),
        reason: reason.to_string(),
        weave_net_reason: None,
        is_from_script: false,
    }
}

impl InvalidLaunchConfig {
    pub(super) fn in_weave_net(self, reason: String) -> Self {
        Self {
            weave_net_reason: Some(reason),
            ..self
        }
    }

    pub(super) fn without_prefix(self) -> Self {
        Self {
            is_from_script: true,
            ..self
        }
    }

    /// Builds the error message. If one of the options comes from the configuration file, the
    /// message starts with that line's location.
    pub(super) fn explain(self, effective: &Layer) -> Failure {
        let mut entries = self
            .keys
            .iter()
            .filter_map(|key| effective.entries.get(*key));
        match entries.find(|entry| matches!(entry.origin, OptionOrigin::File { .. })) {
            Some(entry) => failure!("{}: {}", entry.origin, self.reason),
            None if self.is_from_script => Failure::error(self.reason),
            None => {
                let original = self.weave_net_reason.as_ref().unwrap_or(&self.reason);
                fatal(shared_wording(original, &self.reason))
            }
        }
    }
}

/// Validates a configuration, without touching the host. An error names the line of the file that
/// causes it.
pub(crate) fn checked(layers: &ConfigLayers, env: &Env) -> Result<LaunchOptions, Failure> {
    let ResolvedConfig { config, effective } = layers.resolve()?;
    let options =
        derive(config, &effective, layers, env).map_err(|invalid| invalid.explain(&effective))?;
    conflicts::check(&options, &effective).map_err(|invalid| invalid.explain(&effective))?;
    Ok(options)
}

fn invalid_advertised(why: String) -> InvalidLaunchConfig {
    invalid(
        &["advertise-address"],
        format!("--advertise-address: {why}"),
    )
}

fn check_advertised(options: &LaunchOptions) -> Result<(), InvalidLaunchConfig> {
    let given = &options.config.advertise_address;
    if given.len() > MAX_ADVERTISED {
        return Err(invalid_advertised(format!(
            "give at most {MAX_ADVERTISED} addresses"
        )));
    }

    let mut ranges = Vec::new();
    if let Some(ipam) = &options.ipam {
        ranges.push(IpNetwork::from(ipam.range));
        ranges.extend(
            ipam.ipv6
                .as_ref()
                .map(|range| IpNetwork::V6(range.prefix())),
        );
    }

    for text in given {
        own_address::check_advertised(text, &ranges).map_err(invalid_advertised)?;
    }
    Ok(())
}

fn derive(
    config: Config,
    effective: &Layer,
    layers: &ConfigLayers,
    env: &Env,
) -> Result<LaunchOptions, InvalidLaunchConfig> {
    let name = config
        .name
        .as_deref()
        .map(str::parse)
        .transpose()
        .map_err(|error| invalid(&["name"], error))?;
    let log_level = level(&config.log_level)?;

    let docker_api = config
        .docker_api
        .clone()
        .or_else(|| docker_address(&config, env))
        .unwrap_or_else(|| weave_docker::DEFAULT_HOST.to_owned());
    let docker_api = EngineUrl::new(&docker_api);
    let proxy = proxy::checked(
        &config,
        docker_api.as_ref(),
        &env.docker,
        &env.paths.run_dir,
        docker_daemons,
    )?;

    let mut paths = env.paths.clone();
    if let Some(dir) = &config.data_dir {
        paths.data_dir.clone_from(dir);
    }

    if let Some(error) = ParsedPeers::new(&config.peers, config.port).errors.first() {
        return Err(invalid(&["peers"], error));
    }
    check_names(&config)?;

    let options = LaunchOptions {
        name,
        nickname: config.nickname.clone().unwrap_or_else(host_name),
        peers: config.peers.clone(),
        resume: false,
        managed: false,
        launch: None,
        standby: !env.foreground,
        follows_secret: false,
        policy: PolicyOptions {
            dir: config.policy_dir.clone(),
            allow_multicast: config.allow_mcast.unwrap_or(!layers.has_key),
            kubernetes: false,
        },
        password: None,
        admits_strangers: layers.admits_strangers,
        host_key: config.host_key,
        has_new_password: false,
        saved_password: SavedPassword {
            directories: saved::directories(&env.paths, config.data_dir.as_deref()),
        },
        ipam: ipam(&config, effective)?,
        dns: dns::checked(&config)?,
        plugin: plugin::checked(&config, docker_api.as_ref(), env),
        kubernetes: None,
        docker_api,
        proxy,
        log_level,
        paths,
        file_error: None,
        config: Arc::new(config),
    };

    check_advertised(&options)?;
    match weave_daemon::unusable_values(&options).first() {
        Some((key, why)) => {
            let flag = match *key {
                "proxy-listen" => "-H".to_owned(),
                long => format!("--{long}"),
            };
            Err(invalid(&[*key], format!("{flag}: {why}")))
        }
        None => Ok(options),
    }
}

/// Returns the listen addresses of the HTTP servers, each with its option.
pub(super) fn http_addresses(config: &Config) -> Vec<(&'static str, &str)> {
    let mut all = Vec::new();
    for (key, list) in [
        ("http-addr", &config.http_addr),
        ("status-addr", &config.status_addr),
        ("metrics-addr", &config.metrics_addr),
    ] {
        all.extend(list.split(',').map(|address| (key, address.trim())));
    }
    all
}

/// Splits `HOST:PORT`, in which the host may be empty.
pub(super) fn split_port(address: &str) -> Option<(&str, u16)> {
    let (host, port) = address.rsplit_once(':')?;
    Some((host, port.parse().ok()?))
}

/// Checks the syntax of the HTTP listen addresses and of the bridge's name.
fn check_names(config: &Config) -> Result<(), InvalidLaunchConfig> {
    for (key, address) in http_addresses(config) {
        if !(address.is_empty() || address.starts_with('/') || split_port(address).is_some()) {
            let reason = format!(
                "--{key}: {address:?} is not a listen address: write ADDRESS:PORT, :PORT or /PATH"
            );
            return Err(invalid(&[key], reason));
        }
    }

    let bridge = &config.weave_bridge;
    let has_valid_characters = bridge
        .chars()
        .all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    if !(1..libc::IFNAMSIZ).contains(&bridge.len()) || !has_valid_characters {
        return Err(invalid(
            &["weave-bridge"],
            format!(
                "--weave-bridge: {bridge:?} is not an interface name: use up to 15 letters, digits, '-', '_' and '.'"
            ),
        ));
    }

    Ok(())
}

fn host_name() -> String {
    nix::unistd::gethostname().map_or_else(
        |_| "weave".to_owned(),
        |name| name.to_string_lossy().into_owned(),
    )
}

fn level(text: &str) -> Result<tracing::level_filters::LevelFilter, InvalidLaunchConfig> {
    use tracing::level_filters::LevelFilter;

    Ok(match text.to_lowercase().as_str() {
        "trace" => LevelFilter::TRACE,
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" | "warning" => LevelFilter::WARN,
        "error" | "fatal" | "panic" => LevelFilter::ERROR,
        _ => {
            let advice = "Use debug, info, warning or error.";
            let error = invalid(
                &["log-level"],
                format!("unknown log level {text:?}. {advice}"),
            );
            return Err(
                error.in_weave_net(format!("not a valid logrus Level: \"{text}\". {advice}"))
            );
        }
    })
}

fn is_set(value: Option<&str>) -> bool {
    value.is_some_and(|value| !value.is_empty())
}

fn ipam(config: &Config, effective: &Layer) -> Result<Option<IpamOptions>, InvalidLaunchConfig> {
    let range = config.ipalloc_range.as_str();
    if range.is_empty() {
        if is_set(config.ipalloc_init.as_deref()) {
            return Err(invalid(
                &["ipalloc-init", "ipalloc-range"],
                "--ipalloc-init specified without --ipalloc-range.",
            ));
        }
        if is_set(config.ipalloc_default_subnet.as_deref()) {
            return Err(invalid(
                &["ipalloc-default-subnet", "ipalloc-range"],
                "--ipalloc-default-subnet specified without --ipalloc-range.",
            ));
        }
        return Ok(None);
    }

    let init =
        InitMode::parse(config.ipalloc_init.as_deref().unwrap_or_default()).map_err(|e| {
            invalid(
                &["ipalloc-init"],
                format!("Unable to parse --ipalloc-init: {e}"),
            )
        })?;
    let range = Cidr::parse_subnet(range).map_err(|error| invalid(&["ipalloc-range"], error))?;

    let default_subnet = match config.ipalloc_default_subnet.as_deref() {
        Some(subnet) if !subnet.is_empty() => Cidr::parse_subnet(subnet)
            .map_err(|error| invalid(&["ipalloc-default-subnet"], error))?,
        _ => range,
    };
    if !default_subnet.range().overlaps(range.range()) {
        return Err(invalid(
            &["ipalloc-default-subnet", "ipalloc-range"],
            format!(
                "IP address allocation default subnet {default_subnet} does not overlap with allocation range {range}"
            ),
        ));
    }

    Ok(Some(IpamOptions {
        range,
        range_is_default: effective
            .entries
            .get("ipalloc-range")
            .is_none_or(|entry| entry.origin == OptionOrigin::Default),
        ipv6: match config.ipalloc_range6.as_deref() {
            None | Some(NO_PREFIX | "") => None,
            Some(prefix) => Some(
                Ipv6Range::new(range, prefix)
                    .map_err(|error| invalid(&["ipalloc-range6", "ipalloc-range"], error))?,
            ),
        },
        default_subnet,
        init,
    }))
}
