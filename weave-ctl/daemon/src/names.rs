//! Registration of WeaveDNS names by the event loop, and updates of the DNS zone (control.md 2.3).

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use weave_api::backend::BackendError;
use weave_api::http::status::Detail;
use weave_dns::entry::{Id, State};
use weave_dns::names::{CHANNEL, ChangedAnswers, Names};
use weave_dns::zone::Answer;
use weave_endpoints::control::Life;
use weave_mesh::channel::ChannelContext;
use weave_net::{Netlink, ps};
use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;
use weave_types::name::PeerName;

use super::calls::{is_docker_id, send};
use super::core::{Daemon, GossipChannels, unix_now};
use super::handle::Handle;

impl Daemon {
    /// Runs `act` on the name table with access to its gossip channel. Returns `None` if WeaveDNS is disabled.
    pub(super) fn with_names<R>(
        &mut self,
        act: impl FnOnce(&mut Names, &mut dyn ChannelContext) -> R,
    ) -> Option<R> {
        let now = self.now();
        let act = |channels: &mut GossipChannels, out: &mut dyn ChannelContext| {
            channels.names.as_mut().map(|names| act(names, out))
        };
        let (result, outputs) = self
            .mesh
            .with_context(now, unix_now(), CHANNEL, &mut self.channels, act);
        self.outputs.extend(outputs);
        result
    }

    /// Registers a name (`PUT /name`). The name can be resolved when this returns.
    pub(super) fn add_name(&mut self, id: &str, addr: IpAddr, name: &str) -> Result<(), BackendError> {
        let added = self.with_names(|names, out| names.register(out, id, addr, name));
        self.update_zone();
        let added = added.unwrap_or(Ok(()));
        added.map_err(|error| BackendError::BadRequest(error.to_string()))
    }

    /// Removes the names of containers that have exited.
    pub(super) fn update_container_names(&mut self, event: &Life) {
        match event {
            Life::Died(id) => {
                self.with_names(|names, out| names.remove_container(out, id));
                self.forget_removed(|container| container == id);
            }
            Life::Running { ids, first: false } => {
                self.with_names(|names, out| names.remove_stopped_containers(out, ids, is_docker_id));
                self.forget_removed(|container| !ids.iter().any(|id| id == container));
            }
            // Only names from an earlier run are checked against the first list of running containers. Names that this
            // daemon has registered may be newer than the list.
            Life::Running { ids, first: true } => {
                for id in self.take_ended_containers(ids) {
                    self.with_names(|names, out| names.remove_container(out, &id));
                }
                self.forget_removed(|container| !ids.iter().any(|id| id == container));
            }
            Life::Started(_) | Life::Destroyed(_) => {}
        }
    }

    /// Updates the names of peers that have become reachable or unreachable.
    pub(super) fn update_name_origins(&mut self) {
        if self.channels.names.is_none() {
            return;
        }
        let reachable: BTreeSet<PeerName> = self.mesh.unicast_routes().map(|(peer, _)| peer).collect();
        let changed = &reachable ^ &self.dns.reachable;
        self.dns.reachable = reachable;
        self.with_names(|names, out| {
            names.update_origins(&changed);
            names.merge_pending(out);
        });
    }

    /// Updates the zone of the DNS server with changed names.
    pub(super) fn update_zone(&mut self) {
        let Some(names) = &mut self.channels.names else {
            return;
        };
        let mut changed = names.take_changed_answers();
        if changed == ChangedAnswers::default() {
            return;
        }
        if changed.has_ipv6_ranges() {
            let ranges = names.ipv6_ranges();
            let peers = ranges.keys().chain(self.dns.ipv6_ranges.keys()).copied();
            let differ = |peer: &PeerName| ranges.get(peer) != self.dns.ipv6_ranges.get(peer);
            names.update_origins(&peers.filter(differ).collect());
            changed.names.append(&mut names.take_changed_answers().names);
            self.dns.ipv6_ranges = ranges;
        }
        let mut zone = self.dns.zone.write();
        self.dns.changed.send_replace(());
        for name in &changed.names {
            let answers = names.answers(name).map(|id| {
                let origin = id.origin();
                let (addr, ipv6) = match id.ip() {
                    IpAddr::V4(addr) if names.is_ipv4_only(id) => (Some(addr), None),
                    IpAddr::V4(addr) => (Some(addr), implied(self.dns.ipv6_ranges.get(&origin), addr)),
                    IpAddr::V6(addr) => (None, Some(addr)),
                };
                Answer {
                    addr,
                    ipv6,
                    origin,
                    local: origin == self.local.name,
                    reachable: origin == self.local.name || self.dns.reachable.contains(&origin),
                }
            });
            zone.set(name, answers.collect());
        }
        for addr in changed.addrs {
            let hostname = names.reverse(addr).map(|id| id.hostname());
            zone.set_reverse(addr, hostname);
            // This host's IPv6 range is used for all addresses: peers should have the same one, and `weave doctor`
            // reports those that do not.
            if let IpAddr::V4(addr) = addr
                && let Some(implied) = implied(self.options.ipv6().as_ref(), addr)
            {
                zone.set_reverse(implied.into(), hostname);
            }
        }
    }

    /// Returns the WeaveDNS section of the report.
    pub(super) fn dns(&self, detail: Detail) -> Option<weave_report::Dns> {
        let names = self.channels.names.as_ref()?;
        let options = self.options.dns.as_ref()?;
        // Names are gossiped even if the DNS server is disabled.
        let server = self.dns.server.as_ref();
        let (entries, own_live) = match detail {
            Detail::All => (dns_entries(names, &self.container_names()), None),
            Detail::Metrics => {
                let ours =
                    |(id, state): &(&Id, State)| id.origin() == self.local.name && state.tombstone == 0;
                (Vec::new(), Some(names.names().filter(ours).count()))
            }
        };
        Some(weave_report::Dns {
            domain: names.domain().to_owned(),
            upstream: server.map(|server| server.upstream()).unwrap_or_default(),
            address: server
                .map(|server| server.address().to_string())
                .unwrap_or_default(),
            ttl: options.ttl,
            entries,
            own_live,
            queries: server
                .map(|server| server.counts().named().map(|(how, n)| (how.to_owned(), n)).into())
                .unwrap_or_default(),
        })
    }
}

/// Returns the IPv6 address that an address implies in the range of its peer.
fn implied(range: Option<&Ipv6Range>, addr: Ipv4Addr) -> Option<Ipv6Addr> {
    let cidr = Cidr {
        addr: addr.into(),
        prefix_len: 32,
    };
    range?.implied(cidr).map(|address| address.ip())
}

fn dns_entries(
    names: &Names,
    containers: &BTreeMap<(PeerName, IpAddr), String>,
) -> Vec<weave_report::DnsEntry> {
    names
        .names()
        .map(|(id, state)| weave_report::DnsEntry {
            hostname: id.hostname().to_owned(),
            origin: id.origin().to_string(),
            container_id: id.container().to_owned(),
            container_name: containers.get(&(id.origin(), id.ip())).cloned(),
            address: id.ip().to_string(),
            version: state.version,
            tombstone: state.tombstone,
        })
        .collect()
}

/// Keeps the AAAA records of this host's names true: looks which implied IPv6 addresses exist after each change of the
/// zone, and from time to time, because a container can remove its address unnoticed.
pub(super) async fn watch_ipv6_addresses(handle: Handle, nl: Netlink, bridge: String) {
    const SHORTEST_PAUSE: Duration = Duration::from_secs(1);
    const FURTHER_PAUSE: Duration = Duration::from_secs(4);
    let range = handle.ipv6;
    let subscribed = handle.ask(|daemon, answer| send(answer, Ok(daemon.dns.changed.subscribe())));
    let Ok(mut zone) = subscribed.await else { return };
    loop {
        if let Ok(present) = ps::ipv6_addresses(&nl, &bridge).await {
            let marked = handle.ask(move |daemon, answer| {
                let lacks = |addr| implied(range.as_ref(), addr).is_some_and(|ip| !present.contains(&ip));
                daemon.with_names(|names, out| names.mark_ipv4_only(out, lacks));
                send(answer, Ok(()));
            });
            // The next round repeats the work.
            let _ = marked.await;
        }
        tokio::time::sleep(SHORTEST_PAUSE).await;
        let _ = tokio::time::timeout(FURTHER_PAUSE, zone.changed()).await;
    }
}
