//! Open vSwitch as a back end of the fast path (docs/reference/ovs.md): the kernel's module,
//! without `ovs-vswitchd`.
//!
//! `rules` decides what happens to a frame, and `flows` stores these decisions within the limits of
//! `quota`; these three modules do no I/O. `kernel` writes the flows to the kernel, in the format
//! of `encoding`. The thread in `upcalls` receives the frames for which the kernel has no flow.

mod encoding;
mod flows;
mod kernel;
mod quota;
mod rules;
mod saved;
#[cfg(test)]
mod tests;
#[allow(unsafe_code, reason = "system calls")]
mod upcalls;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use weave_common::{Counters, Heartbeat, MAX_PORTS, NeighbourTraffic, NextHop};
use weave_host_net::ovs_devices::DATAPATH;
use weave_netlink::Mac;
use weave_netlink::openvswitch::{LookupCounters, OvsClient, UpcallSocket};

use crate::backend::{Backend, LearntMac};
use crate::fastdp::datapath::{Datapath, DatapathError, vxlan_name};
use crate::forwarding::ForwardingTables;
use crate::traffic::TrafficMeter;
use kernel::KernelFlows;
pub use quota::MAX_FLOWS;
use upcalls::{UpcallQueue, UpcallReceiver, UpcallThread};

/// Context of errors.
const CANNOT_WRITE: &str = "cannot write the flows of Open vSwitch";

/// Callback for received heartbeats, which must not block.
pub type OnHeartbeat = Box<dyn Fn(Heartbeat) + Send + Sync>;

/// State of the datapath.
#[derive(Debug, Clone, Default)]
pub struct OvsDatapathStatus {
    /// Number of flows.
    pub flows: usize,
    /// The kernel's counts of flow hits, misses and lost packets.
    pub lookups: LookupCounters,
    /// Number of times that a socket for upcalls has overflowed.
    pub overflows: u64,
    /// Number of flows that another program had deleted or added.
    pub repairs: u64,
    /// Reason why the kernel's flows are not up to date.
    pub error: Option<String>,
}

/// Controller of the datapath. The flows stay in the kernel when it is dropped.
pub struct OpenVswitch {
    kernel: Arc<Mutex<KernelFlows>>,
    /// Netlink addresses of the sockets, in the order of [`UpcallQueue`].
    queues: [u32; 4],
    /// The upcall receiver, until the first call of `apply` moves it into its own thread.
    receiver: Option<UpcallReceiver>,
    thread: Option<UpcallThread>,
    programs: Result<Datapath, String>,
    vxlans: BTreeMap<u16, u32>,
    hops_file: PathBuf,
    /// The next hops that were last saved in `hops_file`.
    hops: BTreeMap<u32, NextHop>,
}

impl OpenVswitch {
    /// Creates the controller. `programs` are the BPF programs that check packets, or the reason
    /// why this host has none. If `adopts` is set, the previous daemon's datapath is kept, and its
    /// next hops are read from a file in `run_dir`.
    ///
    /// # Errors
    /// Fails if sockets cannot be opened.
    pub fn new(
        client: OvsClient,
        programs: Result<Datapath, String>,
        run_dir: &Path,
        adopts: bool,
        on_heartbeat: OnHeartbeat,
    ) -> Result<Self> {
        let sockets = [
            UpcallSocket::open()?,
            UpcallSocket::open()?,
            UpcallSocket::open()?,
            UpcallSocket::open()?,
        ];
        let queues = sockets.each_ref().map(UpcallSocket::address);
        let heartbeats = queues[UpcallQueue::Heartbeats as usize];
        let kernel = Arc::new(Mutex::new(KernelFlows::new(client, heartbeats)));

        let hops_file = run_dir.join(saved::FILE_NAME);
        if !adopts {
            let _usually_absent = std::fs::remove_file(&hops_file);
        }

        Ok(Self {
            kernel: Arc::clone(&kernel),
            queues,
            receiver: Some(UpcallReceiver {
                sockets,
                kernel,
                on_heartbeat,
            }),
            thread: None,
            programs,
            vxlans: BTreeMap::new(),
            hops: saved::read(&hops_file),
            hops_file,
        })
    }

    /// Returns the state of the datapath.
    #[must_use]
    pub fn status(&self) -> OvsDatapathStatus {
        self.kernel.lock().status.clone()
    }

    /// Returns the frame counters from which the traffic sampler measures each neighbour. Only one
    /// sampler may use them.
    #[must_use]
    pub fn meter(&self) -> Box<dyn TrafficMeter> {
        Box::new(Arc::clone(&self.kernel.lock().flows.statistics.meter))
    }

    fn set_port(&self, number: u32, name: &str, ifindex: u32, queue: UpcallQueue) -> Result<()> {
        let client = &mut self.kernel.lock().client;
        client
            .direct_misses(self.queues[UpcallQueue::Bridge as usize])
            .and_then(|()| client.set_port(number, name, ifindex, self.queues[queue as usize]))
            .with_context(|| format!("cannot add {name} to the Open vSwitch datapath {DATAPATH}"))
    }

    /// Returns the BPF programs. With Open vSwitch they only validate source addresses and enforce
    /// network policy.
    ///
    /// # Errors
    /// The reason why they could not be loaded on this host.
    pub fn programs(&self) -> Result<&Datapath, &str> {
        self.programs.as_ref().map_err(String::as_str)
    }

    /// Returns the BPF programs, if there are any.
    pub fn programs_mut(&mut self) -> Option<&mut Datapath> {
        self.programs.as_mut().ok()
    }
}

impl Backend for OpenVswitch {
    fn add_vxlan(&mut self, name: &str, ifindex: u32, port: u16) -> Result<()> {
        let has_room = self.vxlans.len() < MAX_PORTS || self.vxlans.contains_key(&port);
        ensure!(has_room, DatapathError::TooManyPorts(port));

        self.set_port(port.into(), name, ifindex, UpcallQueue::Vxlan)?;
        self.vxlans.insert(port, ifindex);
        if let Ok(programs) = &mut self.programs {
            programs.set_vxlan_ports(self.vxlans.keys().copied().collect())?;
        }

        Ok(())
    }

    fn vxlans(&self) -> &BTreeMap<u16, u32> {
        &self.vxlans
    }

    fn set_sleeve(&mut self, name: &str, ifindex: u32) -> Result<()> {
        self.set_port(encoding::SLEEVE_PORT, name, ifindex, UpcallQueue::Sleeve)
    }

    fn set_short_id(&mut self, id: u16) -> Result<()> {
        let mut kernel = self.kernel.lock();
        kernel.flows.set_short_id(id.into());
        kernel.write().context(CANNOT_WRITE)
    }

    fn set_container_macs(&mut self, macs: &BTreeSet<Mac>) {
        let mut kernel = self.kernel.lock();
        kernel.flows.set_container_macs(macs);
        let _repeated_later = kernel.write();
    }

    fn inherited_next_hops(&self) -> Result<BTreeMap<u32, NextHop>> {
        Ok(self.hops.clone())
    }

    fn apply(&mut self, tables: &ForwardingTables) -> Result<()> {
        let mut kernel = self.kernel.lock();
        kernel.flows.set_tables(tables);

        if let Some(receiver) = self.receiver.take() {
            match kernel.adopt() {
                Ok(0) => {}
                Ok(count) => tracing::info!(count, "Adopted the flows of an earlier daemon"),
                Err(error) => {
                    kernel.has_stale_flows = true;
                    tracing::warn!(%error, "cannot adopt the flows of an earlier daemon");
                }
            }
            self.thread = Some(receiver.start().context("cannot start a thread")?);
        }

        let written = kernel.write().context(CANNOT_WRITE);
        drop(kernel);

        if self.hops != tables.peers {
            self.hops.clone_from(&tables.peers);
            if let Err(error) = saved::write(&self.hops_file, &self.hops) {
                let file = self.hops_file.display();
                tracing::warn!(
                    %error, %file,
                    "cannot save the forwarding state; a restart will interrupt the traffic"
                );
                let _maybe_absent = std::fs::remove_file(&self.hops_file);
            }
        }

        if let Ok(programs) = &mut self.programs {
            programs.apply(&ForwardingTables {
                senders: tables.senders.clone(),
                ..ForwardingTables::default()
            })?;
        }

        written
    }

    fn stop(&mut self) -> Result<()> {
        self.receiver = None;
        self.thread = None;

        // The ports are pointed to netlink address 0. Otherwise any local user could bind the
        // address of a closed socket, and receive the frames that match no flow.
        self.queues = [0; 4];
        for (port, ifindex) in &self.vxlans {
            let _maybe_deleted = self.set_port(
                (*port).into(),
                &vxlan_name(*port),
                *ifindex,
                UpcallQueue::Vxlan,
            );
        }

        self.kernel.lock().flows.clear();
        self.apply(&ForwardingTables::default())?;

        // The kernel may also have flows that were never adopted, or whose deletion has failed.
        match self.kernel.lock().read_back() {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(()),
            result => result.context(CANNOT_WRITE),
        }
    }

    fn next_hops(&self) -> Result<BTreeMap<u32, NextHop>> {
        // Callers remove the encryption of next hops that are no longer listed. A flow that could
        // not be deleted may still use such a hop, so fail until it is gone.
        ensure!(
            !self.kernel.lock().has_stale_flows,
            "outdated flows of Open vSwitch are not deleted yet"
        );
        Ok(self.hops.clone())
    }

    fn learnt_macs(&self) -> Result<Vec<LearntMac>> {
        let kernel = self.kernel.lock();
        let now = kernel.now();
        let macs = kernel
            .flows
            .rules()
            .macs
            .iter()
            .map(|(mac, location)| LearntMac {
                mac: *mac,
                peer: location.peer,
                age: now.saturating_sub(location.last_seen),
            });
        Ok(macs.collect())
    }

    fn traffic(&self, short_id: u16) -> Result<NeighbourTraffic> {
        let traffic = &self.kernel.lock().flows.statistics.traffic;
        Ok(traffic.get(&short_id.into()).copied().unwrap_or_default())
    }

    fn verdicts(&self) -> Result<BTreeMap<&'static str, u64>> {
        let mut verdicts = match &self.programs {
            Ok(programs) => programs.verdicts()?,
            Err(_) => Counters::NAMES.map(|name| (name, 0)).into(),
        };

        for (name, count) in &self.kernel.lock().flows.statistics.verdicts {
            *verdicts.entry(name).or_default() += count;
        }
        Ok(verdicts)
    }
}
