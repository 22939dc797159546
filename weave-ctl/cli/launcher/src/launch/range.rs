//! Checks that the containers' address range does not overlap the networks around a host
//! (control.md 7.5).
//!
//! The consequence depends on the `HostStanding`. An overlap stops a new host from launching. An
//! existing member only gets a warning, because it cannot change the range and its containers need
//! the daemon.

use std::net::IpAddr;

use weave_client::presence;
use weave_daemon::options::LaunchOptions;
use weave_host_net::overlap;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::{NetError, Netlink, underlay};
use weave_node_handle::peer_names::ParsedPeers;
use weave_types::address::{Cidr, IpNetwork};

use super::entry::ClusterEntryMode;
use crate::{Failure, Outcome, Paths, note};

/// Weave Net's advice for a range that overlaps the host's network.
const PICK_ANOTHER: &str = "You must pick another range and set it on all hosts.";
/// Advice for a host that joins a cluster, whose range is already fixed.
const CHANGE_CLUSTER_RANGE: &str = "All hosts share this range, and a cluster cannot change it. Either move this host's network, or create \
    the cluster again: run 'weave reset' on each host, and then 'weave init --ipalloc-range RANGE' with a range that no host uses.";

/// Whether a host can still choose its range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostStanding {
    Newcomer,
    Member,
}

impl HostStanding {
    /// A host counts as a member if it has saved data, whether from weave or from Weave Net.
    pub(crate) fn of(paths: &Paths) -> Self {
        if presence::has_data(paths).unwrap_or(true) {
            Self::Member
        } else {
            Self::Newcomer
        }
    }
}

/// Checks the range of a Kubernetes node or of Docker's managed plugin against the routes of the
/// host.
pub(crate) async fn check_routes(range: &str, standing: HostStanding) -> Outcome {
    let range = Cidr::parse_subnet(range).map_err(Failure::error)?;
    let nl = Netlink::current().await?;
    match overlap::check_network(&nl, range.into(), &["weave"]).await {
        Err(error) if standing == HostStanding::Member => note(&format!("WARNING: {error}.")),
        checked => checked?,
    }
    Ok(())
}

/// Checks the ranges of a launch against routes, this host's addresses, and those of the given
/// peers (cli.md 4.3).
pub(super) async fn check(
    options: &LaunchOptions,
    standing: HostStanding,
    entry: Option<&ClusterEntryMode>,
) -> Outcome {
    if let Some(warning) = warn_or_fail(find_conflict(options, entry).await, standing)? {
        note(&format!("WARNING: {warning}"));
    }
    Ok(())
}

/// Fails for a newcomer whose range has a conflict or can't be checked. A member gets a warning
/// instead.
fn warn_or_fail(
    found: Result<Option<LaunchRangeConflict>, Failure>,
    standing: HostStanding,
) -> Result<Option<String>, Failure> {
    match (found, standing) {
        (Ok(None), _) => Ok(None),
        (Ok(Some(LaunchRangeConflict { cause, advice })), HostStanding::Newcomer) => {
            bail!("{cause}\nERROR: {advice}")
        }
        (Ok(Some(LaunchRangeConflict { cause, .. })), HostStanding::Member) => Ok(Some(format!(
            "{cause}. Containers cannot reach the machines that have such addresses."
        ))),
        (Err(failure), HostStanding::Newcomer) => Err(failure),
        (Err(failure), HostStanding::Member) => Ok(Some(format!(
            "cannot check the range against this host's routes: {}",
            failure.text
        ))),
    }
}

/// Reason to refuse a newcomer's range.
struct LaunchRangeConflict {
    cause: String,
    advice: String,
}

async fn find_conflict(
    options: &LaunchOptions,
    entry: Option<&ClusterEntryMode>,
) -> Result<Option<LaunchRangeConflict>, Failure> {
    let pick_another = match entry {
        Some(ClusterEntryMode::Join(_)) => CHANGE_CLUSTER_RANGE,
        _ => PICK_ANOTHER,
    };

    let Some(ipam) = &options.ipam else {
        return Ok(None);
    };
    let nl = Netlink::current().await?;

    let mut bridges = weave_docker::service::standby::bridge_names(&options.paths.data_dir);
    bridges.push(options.config.weave_bridge.clone());
    let ours: Vec<&str> = bridges.iter().map(String::as_str).collect();

    if let Some(range) = ipam.ipv6
        && let Err(overlap @ NetError::NetworkOverlap { .. }) =
            overlap::check_network(&nl, range.prefix().into(), &ours).await
    {
        note(&format!("WARNING: {overlap}."));
        note(
            "Unless this is deliberate, you must pick another --ipalloc-range6 and set it on all hosts.",
        );
    }

    let range = ipam.range;
    match overlap::check_network(&nl, range.into(), &ours).await {
        Err(overlap @ NetError::NetworkOverlap { .. }) if ipam.range_is_default => {
            let advice = format!(
                "Default --ipalloc-range {range} overlaps with existing route on host.\n{pick_another}"
            );
            return Ok(Some(LaunchRangeConflict {
                cause: overlap.to_string(),
                advice,
            }));
        }
        Err(NetError::NetworkOverlap { .. }) => {
            note(&format!(
                "WARNING: Specified --ipalloc-range {range} overlaps with existing route on host."
            ));
            note("Unless this is deliberate, you must pick another range and set it on all hosts.");
        }
        checked => checked?,
    }

    // Also check individual addresses, because the routes reveal neither a peer behind a router nor
    // the /32 address of a cloud machine.
    let mut devices = nl.links().await?;
    devices.retain(|link| !link.is_gateway() && !bridges.contains(&link.name));
    let mut own = underlay::addresses(&nl).await?;
    own.retain(|(index, _)| devices.iter().any(|link| link.index == *index));

    let own = own.into_iter().map(|(_, ip)| ip);
    let peers = ParsedPeers::new(&options.peers, options.config.port).known;
    let mut hosts = own.chain(peers.iter().map(|peer| peer.addr.ip()));
    if let Err(clash) = hosts.try_for_each(|ip| check_host(options, ip)) {
        // Fail for `init` and for the default range, and only warn otherwise. Like Weave Net,
        // `launch` assumes that an explicit range is deliberate, and `join` later checks the
        // addresses that it really uses.
        if matches!(entry, Some(ClusterEntryMode::Create))
            || (ipam.range_is_default && clash.host.is_ipv4())
        {
            return Ok(Some(LaunchRangeConflict {
                cause: clash.to_string(),
                advice: pick_another.to_owned(),
            }));
        }
        note(&format!("WARNING: {clash}."));
    }

    Ok(None)
}

/// Error for a host whose address lies in the range from which containers get theirs.
#[derive(Debug, thiserror::Error)]
#[error("The containers' range {range} includes {host}, the address of a host")]
pub(super) struct HostAddressClash {
    range: IpNetwork,
    host: IpAddr,
}

/// Fails if the address of a host is in the IPv4 or IPv6 range of containers.
pub(super) fn check_host(options: &LaunchOptions, host: IpAddr) -> Result<(), HostAddressClash> {
    let ipv4 = options
        .ipam
        .as_ref()
        .map(|ipam| IpNetwork::from(ipam.range));
    let ipv6 = options.ipv6().map(|range| IpNetwork::V6(range.prefix()));

    match ipv4
        .into_iter()
        .chain(ipv6)
        .find(|range| range.contains(host))
    {
        Some(range) => Err(HostAddressClash { range, host }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_check_stops_a_newcomer_and_warns_a_member() {
        let for_newcomer = warn_or_fail(Err(failure!("no netlink")), HostStanding::Newcomer);
        let for_member = warn_or_fail(Err(failure!("no netlink")), HostStanding::Member);

        assert!(for_newcomer.is_err());
        assert!(matches!(for_member, Ok(Some(warning)) if warning.contains("no netlink")));
    }
}
