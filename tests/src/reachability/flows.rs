//! Compares `weave flows` with what the wire has shown.
//!
//! Hosts remember the flows of earlier configurations. So a probe is sent again between two
//! readings, and must raise the count of its own verdict, but not that of the other.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::SETTLE_TIMEOUT;
use super::config::{Config, Node, OUTSIDE_NAME, PORTS, PUBLIC, subnet_of};
use super::probes::{Probe, ProbeKind};
use super::site::Site;
use super::tools::ObservedProbe;
use super::wire::{ClientPorts, Wire};
use crate::process::wait_for;

/// Returns whether `flows` counts the connections of this end of a probe without delay.
fn is_counted(config: &Config, probe: &Probe, ip: Ipv4Addr) -> bool {
    match (config.container_at(ip), probe.in_family(ip)) {
        (Some(container), _) => !config.hosts[container.host].no_fastdp,
        // An address that could be a new container's waits eight seconds for its labels.
        (None, IpAddr::V4(ip)) => subnet_of(ip).is_none(),
        (None, IpAddr::V6(ip)) => !ip.is_unique_local(),
    }
}

/// Returns whether docs/reference/inspection.md promises a flow between the two ends of a probe,
/// and without delay.
fn is_shown(config: &Config, probe: &Probe) -> bool {
    let ends = [probe.source, *probe.to.ip()];

    // Services and masquerading hide one end from the other.
    let is_direct = PORTS.contains(&probe.to.port())
        && matches!(probe.from, Node::Container(_) | Node::Bridged(_));
    is_direct
        && ends.iter().all(|ip| is_counted(config, probe, *ip))
        && ends.iter().any(|ip| config.container_at(*ip).is_some())
}

/// The output of `weave flows --json` at one moment.
struct FlowsSnapshot<'a> {
    site: &'a Site<'a>,
    flows: Vec<Value>,
}

impl<'a> FlowsSnapshot<'a> {
    fn take(site: &'a Site<'a>, host: usize) -> Result<Self> {
        let output = site
            .exec(Node::Host(host), "weave-ctl flows --json")?
            .ok()?;
        let mut json: Value = serde_json::from_str(&output)?;
        let flows = serde_json::from_value(json["flows"].take())?;
        Ok(Self { site, flows })
    }

    /// Returns whether an end of a flow stands for an address of a probe. A container must be shown
    /// by its name.
    fn is_end(&self, end: &Value, probe: &Probe, ip: Ipv4Addr) -> bool {
        let Some(container) = self.site.config.container_at(ip) else {
            // An outside address is shown by the name that the client has looked up for it.
            return end["address"] == probe.in_family(ip).to_string()
                || (ip == PUBLIC && end["name"] == OUTSIDE_NAME);
        };
        let node = Node::Container(container.number);
        end["name"] == node.to_string() || end["name"] == self.site.netns(node)
    }

    /// Returns the number of connections that have this verdict, and the ends and the port of a
    /// probe.
    fn connections(&self, probe: &Probe, is_allowed: bool) -> u64 {
        let protocol = if probe.kind == ProbeKind::Tcp {
            libc::IPPROTO_TCP
        } else {
            libc::IPPROTO_UDP
        };
        let matching = self.flows.iter().filter(|flow| {
            flow["denied"] == !is_allowed
                && flow["port"]["protocol"] == protocol
                && flow["port"]["number"] == probe.to.port()
                && self.is_end(&flow["from"], probe, probe.source)
                && self.is_end(&flow["to"], probe, *probe.to.ip())
        });
        matching
            .filter_map(|flow| flow["connections"].as_u64())
            .sum()
    }

    /// Checks that a probe has been counted since an earlier reading, and only with the verdict of
    /// the wire.
    fn check_since(&self, earlier: &Self, observed: &ObservedProbe) -> Result<()> {
        let [allowed, denied] = [true, false].map(|is_allowed| {
            let before = earlier.connections(&observed.probe, is_allowed);
            self.connections(&observed.probe, is_allowed)
                .saturating_sub(before)
        });
        ensure!(
            (allowed > 0, denied > 0) == (observed.has_arrived, !observed.has_arrived),
            "{observed}, but `flows` has {allowed} more allowed and {denied} more denied connections"
        );
        Ok(())
    }
}

/// Waits until `flows` has counted each probe that it must show. Returns their number.
pub(super) fn compare(
    site: &Site,
    wire: &mut Wire,
    ports: &mut ClientPorts,
    sample: &[ObservedProbe],
) -> Result<usize> {
    let shown = sample
        .iter()
        .filter(|observed| is_shown(&site.config, &observed.probe));
    let mut pending: Vec<_> = shown.collect();
    let count = pending.len();
    let Some(host) = pending.first().map(|observed| observed.any_host) else {
        return Ok(0);
    };

    let mut earlier = FlowsSnapshot::take(site, host)?;
    // Two probes with different verdicts can share their ends, so only the first round sends all at
    // once.
    let mut batch = count;
    while !pending.is_empty() {
        wait_for("`flows` to agree with the wire", SETTLE_TIMEOUT, || {
            let probes: Vec<_> = pending[..batch]
                .iter()
                .map(|observed| observed.probe)
                .collect();
            batch = 1;
            wire.send(site, ports, &probes)?;
            wire.run(Duration::from_millis(15));

            let later = FlowsSnapshot::take(site, host)?;
            let first = later.check_since(&earlier, pending[0]);
            pending.retain(|observed| later.check_since(&earlier, observed).is_err());
            earlier = later;
            first.map(Some)
        })?;
    }
    Ok(count)
}
