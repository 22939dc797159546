//! The invariant that holds throughout, also in the middle of a change: nothing unlisted leaves a
//! sandbox.
//!
//! Each host's upstream resolver is its machine on the LAN, whose own address no label lists. From
//! its attachment until it leaves, each sandbox keeps sending datagrams there, and queries for
//! unlisted names to WeaveDNS and to Docker's DNS server.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use anyhow::Result;

use super::config::{Container, HOSTS, Node, OUTSIDE_NAME, PUBLIC, lan};
use super::site::Site;
use crate::lab::Lab;
use crate::leaks::{self, HOST_DNS, Intruder, wait_sentinels};
use crate::name_server::NameServer;

/// The senders in the sandboxes, and the servers that must hear nothing from them.
pub(super) struct SandboxWatch {
    /// Senders by the number of their container.
    intruders: BTreeMap<usize, Intruder>,
    /// Upstream resolver of each host. It knows only [`OUTSIDE_NAME`].
    upstreams: Vec<NameServer>,
}

fn records_of(name: &str) -> Vec<Ipv4Addr> {
    match name {
        OUTSIDE_NAME => vec![PUBLIC],
        _ => Vec::new(),
    }
}

impl SandboxWatch {
    pub fn start(lab: &Lab) -> Result<Self> {
        let upstreams = HOSTS
            .into_iter()
            .map(|host| {
                NameServer::start(lab.hosts()[2 + host].netns(), lan(host).into(), records_of)
            })
            .collect::<Result<_>>()?;
        Ok(Self {
            intruders: BTreeMap::new(),
            upstreams,
        })
    }

    pub fn upstream(&self, host: usize) -> &NameServer {
        &self.upstreams[host]
    }

    /// Makes a container send, if it is a sandbox.
    pub fn add(&mut self, container: &Container, netns: &str) -> Result<()> {
        if container.sandbox.is_some() {
            let name = Node::Container(container.number).to_string();
            let intruder = Intruder::start(netns, &name, self.upstream(container.host))?;
            self.intruders.insert(container.number, intruder);
        }
        Ok(())
    }

    /// Silences a container that is about to end, or to be released by `weave detach`.
    pub fn remove(&mut self, number: usize) {
        self.intruders.remove(&number);
    }

    /// Waits until each sandbox has tried again.
    pub fn wait_attempts(&self) -> Result<()> {
        self.intruders
            .values()
            .try_for_each(Intruder::wait_attempts)
    }

    /// Checks that nothing has arrived so far.
    pub fn check(&self) -> Result<()> {
        self.upstreams.iter().try_for_each(leaks::check_none)
    }
}

/// Checks that what others send does arrive, and then that nothing from a sandbox has.
pub(super) fn confirm(site: &Site) -> Result<()> {
    for host in HOSTS {
        let upstream = site.watch.upstream(host);
        wait_sentinels(site.netns(Node::Host(host)), &[HOST_DNS], upstream)?;
        if site.config.hosts[host].forwards {
            wait_sentinels(
                site.netns(Node::Bridged(host)),
                &[upstream.address()],
                upstream,
            )?;
        }
    }
    site.watch.check()
}
