//! Rejects values in the configuration file that are well-formed but can't work together. Conflicts
//! between flags alone are left to the daemon, because scripts for Weave Net expect its messages.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;

use weave_config::{Layer, Mtu, OptionOrigin};
use weave_daemon::options::{ActivationMode, LaunchOptions};
use weave_docker::proxy::ListenAddress;
use weave_docker_client::EngineAddress;
use weave_host_net::ipv6::MIN_MTU;

use super::options::{InvalidLaunchConfig, http_addresses, invalid, split_port};

const ANY_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// Fails at the first conflict that involves an option from the configuration file.
pub(super) fn check(options: &LaunchOptions, effective: &Layer) -> Result<(), InvalidLaunchConfig> {
    if is_in_file(effective, "docker-api")
        && let Some(api) = &options.docker_api
        && EngineAddress::parse(api.as_str()).is_none()
    {
        return Err(invalid(
            &["docker-api"],
            "docker-api must be a unix:// or tcp:// address",
        ));
    }

    if (is_in_file(effective, "mtu") || is_in_file(effective, "ipalloc-range6"))
        && options.ipv6().is_some()
        && let Mtu::Bytes(bytes) = options.config.mtu
        && u32::from(bytes) < MIN_MTU
    {
        let reason = format!("IPv6 needs an MTU of at least {MIN_MTU} bytes, but mtu is {bytes}");
        return Err(invalid(&["mtu", "ipalloc-range6"], reason));
    }

    let all = listeners(options);
    for (index, (key, listener)) in all.iter().enumerate() {
        for (other_key, other) in all.iter().take(index) {
            if listener.collides_with(other)
                && (is_in_file(effective, key) || is_in_file(effective, other_key))
            {
                let reason = format!(
                    "{key} and {other_key} use the same port or socket: change one of them"
                );
                return Err(invalid(&[*key, *other_key], reason));
            }
        }
    }

    Ok(())
}

/// Returns whether an option's effective value comes from the configuration file.
fn is_in_file(effective: &Layer, key: &str) -> bool {
    let entry = effective.entries.get(key);
    entry.is_some_and(|entry| matches!(entry.origin, OptionOrigin::File { .. }))
}

enum ConfiguredListener {
    Tcp(SocketAddr),
    Unix(PathBuf),
}

impl ConfiguredListener {
    /// Returns `None` for an empty address, and for a name that would have to be resolved.
    fn parse(address: &str) -> Option<Self> {
        if address.starts_with('/') {
            return Some(Self::Unix(address.into()));
        }

        let (host, port) = split_port(address)?;
        let ip: IpAddr = match host {
            "" => ANY_ADDRESS,
            "localhost" => Ipv4Addr::LOCALHOST.into(),
            _ => host.trim_matches(['[', ']']).parse().ok()?,
        };
        Some(Self::Tcp(SocketAddr::new(ip, port)))
    }

    fn collides_with(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Tcp(a), Self::Tcp(b)) => {
                a.port() == b.port() && (covers(a.ip(), b.ip()) || covers(b.ip(), a.ip()))
            }
            (Self::Unix(a), Self::Unix(b)) => a == b,
            _ => false,
        }
    }
}

/// Returns whether a socket that is bound to `bound` also takes the connections to `other`.
fn covers(bound: IpAddr, other: IpAddr) -> bool {
    bound == other || bound == ANY_ADDRESS || (bound.is_unspecified() && other.is_ipv4())
}

/// Returns the daemon's listeners, each with its option.
fn listeners(options: &LaunchOptions) -> Vec<(&'static str, ConfiguredListener)> {
    let config = &options.config;
    let mesh = SocketAddr::new(config.host.unwrap_or(ANY_ADDRESS), config.port);
    let mut all = vec![("port", ConfiguredListener::Tcp(mesh))];

    for (key, address) in http_addresses(config) {
        all.extend(ConfiguredListener::parse(address).map(|listener| (key, listener)));
    }
    if let Some(address) = options.dns.as_ref().and_then(|dns| dns.listen) {
        all.push((
            "dns-listen-address",
            ConfiguredListener::Tcp(address.into()),
        ));
    }

    if options.proxy.run != ActivationMode::Off {
        let parsed = options
            .proxy
            .places
            .iter()
            .filter_map(|(_, place)| match place {
                ListenAddress::Tcp(address) => ConfiguredListener::parse(address),
                ListenAddress::Unix(path) => Some(ConfiguredListener::Unix(path.clone())),
                ListenAddress::Inherited(_) => None,
            });
        all.extend(parsed.map(|listener| ("proxy-listen", listener)));
    }

    all
}
