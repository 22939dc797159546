//! Warnings about launch options that name an address or a file which this host does not have. An
//! address may appear later during boot, or may be mistyped. Also finds the options whose values
//! cannot work on any host.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use weave_types::address::{IpNetwork, network};
use weave_types::usable::{self, Checked};

use crate::options::LaunchOptions;

/// Returns the keys of the options whose values cannot work, each with the reason.
#[must_use]
pub fn unusable_values(options: &LaunchOptions) -> Vec<(&'static str, String)> {
    let ipam = options.ipam.as_ref();
    let dns = options.dns.as_ref().and_then(|dns| dns.listen);
    let own_default = ipam.filter(|ipam| ipam.default_subnet != ipam.range);
    let subnet = own_default.map(|ipam| ipam.default_subnet);
    let prefix = options.ipv6().map(|range| IpNetwork::V6(range.prefix()));
    let mut proxy = options
        .proxy
        .places
        .iter()
        .map(|(text, _)| text.trim_start_matches("tcp://"));

    let all: [(_, Option<Checked>); 12] = [
        ("ipalloc-range", ipam.map(|ipam| usable::pool(ipam.range))),
        ("ipalloc-default-subnet", subnet.map(usable::pool)),
        ("ipalloc-range6", prefix.map(usable::subnet)),
        ("host", options.config.host.map(usable::host_or_all)),
        (
            "dns-listen-address",
            dns.map(|at| check_listeners(&at.to_string())),
        ),
        (
            "http-addr",
            Some(check_listeners(&options.config.http_addr)),
        ),
        (
            "status-addr",
            Some(check_listeners(&options.config.status_addr)),
        ),
        (
            "metrics-addr",
            Some(check_listeners(&options.config.metrics_addr)),
        ),
        ("proxy-listen", Some(proxy.try_for_each(usable::listener))),
        (
            "trusted-subnets",
            Some(check_hosts(&options.config.trusted_subnets)),
        ),
        (
            "peers-behind",
            Some(check_hosts(&options.config.peers_behind)),
        ),
        (
            "rekey-after",
            Some(usable::interval(options.config.rekey_after.0)),
        ),
    ];

    all.into_iter()
        .filter_map(|(key, checked)| Some((key, checked?.err()?.to_string())))
        .collect()
}

/// Checks a comma-separated list of listen addresses.
fn check_listeners(list: &str) -> Checked {
    list.split(',').try_for_each(usable::listener)
}

/// Checks that each subnet contains usable host addresses, or means "all addresses".
fn check_hosts(subnets: &weave_types::trusted::TrustedSubnets) -> Checked {
    subnets
        .texts()
        .filter_map(|text| network(&text))
        .try_for_each(|subnet| usable::host_or_all(subnet.ip()))
}

/// Address in an option that is not assigned to this host.
#[derive(Debug, thiserror::Error)]
#[error("this host has no address {ip} yet ({flag}): nobody can connect there")]
pub struct AbsentAddress {
    pub flag: &'static str,
    pub ip: IpAddr,
}

/// Returns one warning for each option whose listen address is not assigned to this host.
#[must_use]
pub fn absent_addresses(options: &LaunchOptions) -> Vec<AbsentAddress> {
    let dns = options.dns.as_ref().and_then(|dns| dns.listen);
    let all = [
        ("--host", options.config.host.into_iter().collect()),
        (
            "--dns-listen-address",
            dns.iter().map(|at| (*at.ip()).into()).collect(),
        ),
        ("--http-addr", listen_ips(&options.config.http_addr)),
        ("--status-addr", listen_ips(&options.config.status_addr)),
        ("--metrics-addr", listen_ips(&options.config.metrics_addr)),
    ];

    all.into_iter()
        .flat_map(|(flag, ips): (_, Vec<IpAddr>)| {
            ips.into_iter()
                .filter(|ip| is_absent(*ip))
                .map(move |ip| AbsentAddress { flag, ip })
        })
        .collect()
}

/// Returns the IP addresses in a comma-separated list of listen addresses.
fn listen_ips(list: &str) -> Vec<IpAddr> {
    list.split(',')
        .filter_map(|address| address.trim().parse::<SocketAddr>().ok())
        .map(|address| address.ip())
        .collect()
}

/// Returns a warning if the file given with `--resolv-conf` does not exist.
#[must_use]
pub fn absent_resolv_conf(options: &LaunchOptions) -> Option<String> {
    let path = options.dns.as_ref()?.absent_resolv_conf.as_ref()?;
    Some(format!(
        "this host has no file {} (--resolv-conf): WeaveDNS asks the servers in /etc/resolv.conf for other names. \
         If the option comes from a Weave Net 2 container, leave it out",
        path.display()
    ))
}

/// Returns whether no interface of this host has the address.
fn is_absent(ip: IpAddr) -> bool {
    let bound = UdpSocket::bind((ip, 0));
    bound.is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn foreign_addresses_are_absent() {
        assert!(is_absent(IpAddr::from([192, 0, 2, 1])));
        assert!(!is_absent(IpAddr::from([127, 0, 0, 1])) && !is_absent(IpAddr::from([0, 0, 0, 0])));
    }
}
