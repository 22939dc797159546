//! Options of WeaveDNS (cli.md 5).

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::PathBuf;
use std::time::Duration;

use weave_config::Config;
use weave_daemon::options::DnsOptions;
use weave_dns_server::answer::LocalDomain;
use weave_types::hostname::Hostname;

use super::options::{InvalidLaunchConfig, invalid};

/// Start of Weave Net's messages about these options.
const CANNOT_START: &str = "Unable to start dns server";
/// Timeout for upstream servers if the configured one is zero.
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);
/// Resolver configuration that is used if the configured file does not exist.
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Checks the options; `None` if WeaveDNS is disabled.
pub(super) fn checked(config: &Config) -> Result<Option<DnsOptions>, InvalidLaunchConfig> {
    if config.no_dns {
        return Ok(None);
    }

    let mut domain = config.dns_domain.clone();
    if !domain.ends_with('.') {
        domain.push('.');
    }
    LocalDomain::new(&domain, config.dns_ttl).map_err(|e| invalid_domain(e.to_string()))?;
    // Also require a valid host name, because the domain ends up in join tokens and, through
    // `dns-args`, on Docker's command line.
    domain
        .parse::<Hostname>()
        .map_err(|e| invalid_domain(e.to_string()))?;

    let listen = config
        .dns_listen_address
        .as_deref()
        .filter(|text| !text.is_empty())
        .map(|text| address(text).ok_or_else(|| invalid_listen_address(text)))
        .transpose()?;

    let timeout = config.dns_fallback_timeout.0;
    let path = PathBuf::from(&config.resolv_conf);
    let (resolv_conf, absent_resolv_conf) = if config.resolv_conf.is_empty() {
        (None, None)
    } else if path.exists() || config.resolv_conf == RESOLV_CONF {
        (Some(path), None)
    } else {
        // Fall back to the default file. The path may come from a script for Weave Net 2, where it
        // referred to a file inside Weave Net's container.
        (Some(RESOLV_CONF.into()), Some(path))
    };

    Ok(Some(DnsOptions {
        domain,
        listen,
        redirected_port: None,
        ttl: config.dns_ttl,
        // As in Weave Net, 0 selects the default.
        fallback_timeout: if timeout.is_zero() {
            FALLBACK_TIMEOUT
        } else {
            timeout
        },
        resolv_conf,
        absent_resolv_conf,
    }))
}

fn invalid_domain(why: String) -> InvalidLaunchConfig {
    let reason = format!("{why}. Set dns-domain to a name such as weave.local.");
    invalid(&["dns-domain"], reason).in_weave_net(format!("{CANNOT_START}: {why}"))
}

fn invalid_listen_address(text: &str) -> InvalidLaunchConfig {
    let why = format!(
        "invalid DNS listen address \"{text}\": give an IPv4 address and a port, like 172.17.0.1:53"
    );
    invalid(&["dns-listen-address"], &why).in_weave_net(format!("{CANNOT_START}: {why}"))
}

/// Parses `ADDRESS:PORT`, or `:PORT` for all addresses.
fn address(text: &str) -> Option<SocketAddrV4> {
    match text.strip_prefix(':') {
        Some(port) => Some(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port.parse().ok()?)),
        None => text.parse().ok(),
    }
}
