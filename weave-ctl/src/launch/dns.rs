//! Options of WeaveDNS (cli.md 5).

use std::net::{Ipv4Addr, SocketAddrV4};
use std::path::Path;
use std::time::Duration;

use weave_daemon::options::DnsOptions;
use weave_dns::answer::LocalDomain;
use weave_types::hostname::Hostname;
use weave_types::paths::absolute;

use super::flags::LaunchArgs;
use super::options::fatal;
use crate::Failure;

/// Default values.
const DOMAIN: &str = "weave.local.";
const TTL: u32 = 1;
const FALLBACK_TIMEOUT: Duration = Duration::from_secs(5);
const RESOLV_CONF: &str = "/etc/resolv.conf";

/// Checks the flags; `None` if WeaveDNS is disabled.
pub(super) fn checked(args: &LaunchArgs) -> Result<Option<DnsOptions>, Failure> {
    if args.no_dns.unwrap_or(false) {
        return Ok(None);
    }
    let failed = |why: String| fatal(format!("Unable to start dns server: {why}"));
    let mut domain = args.dns_domain.clone().unwrap_or_else(|| DOMAIN.to_owned());
    if !domain.ends_with('.') {
        domain.push('.');
    }
    LocalDomain::new(&domain, TTL).map_err(|e| failed(e.to_string()))?;
    // The domain is passed on in tokens, and by `dns-args` to the command line of Docker.
    domain.parse::<Hostname>().map_err(|e| failed(e.to_string()))?;
    let listen = args.dns_listen_address.as_deref().filter(|text| !text.is_empty());
    let listen = listen.map(|text| address(text).ok_or(text)).transpose();
    let listen = listen.map_err(|text| {
        failed(format!(
            "invalid DNS listen address \"{text}\": give an IPv4 address and a port, like 172.17.0.1:53"
        ))
    })?;
    let timeout = args.dns_fallback_timeout.filter(|time| !time.is_zero());
    let given = args.resolv_conf.as_deref();
    let given = given.map(|path| (!path.is_empty()).then(|| absolute(Path::new(path))));
    let (resolv_conf, absent_resolv_conf) = match given {
        Some(None) => (None, None),
        Some(Some(path)) if path.exists() => (Some(path), None),
        // A path that does not exist here may come from a script for Weave Net 2, which ran in a container.
        absent => (Some(RESOLV_CONF.into()), absent.flatten()),
    };
    Ok(Some(DnsOptions {
        domain,
        listen,
        is_redirected: false,
        ttl: args.dns_ttl.unwrap_or(TTL),
        // As in Weave Net, 0 stands for a default.
        fallback_timeout: timeout.unwrap_or(FALLBACK_TIMEOUT),
        resolv_conf,
        absent_resolv_conf,
    }))
}

/// Parses `ADDRESS:PORT`, or `:PORT` for all addresses.
fn address(text: &str) -> Option<SocketAddrV4> {
    match text.strip_prefix(':') {
        Some(port) => Some(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port.parse().ok()?)),
        None => text.parse().ok(),
    }
}
