//! Section of the report about the fast path.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use weave_common::{NextHop, ip_addr};
use weave_net::openvswitch::devices::DATAPATH;
use weave_overlay::backend::Backend;
use weave_overlay::fastdp::datapath::Datapath;
use weave_overlay::ovs;
use weave_report::FastDatapath;
use weave_report::fastdp::OpenVswitch;
use weave_types::name::ShortId;

use crate::core::Daemon;

fn open_vswitch(status: ovs::Status) -> OpenVswitch {
    OpenVswitch {
        datapath: DATAPATH.to_owned(),
        flows: status.flows as u64,
        max_flows: ovs::MAX_FLOWS as u64,
        hit: status.lookups.hit,
        missed: status.lookups.missed,
        lost: status.lookups.lost,
        overflows: status.overflows,
        repairs: status.repairs,
        trouble: status.error,
    }
}

impl Daemon {
    pub(super) fn fast_datapath(&self) -> FastDatapath {
        let mtu = weave_report::Overlay {
            bytes: self.mtu.bytes,
            reason: self.mtu.reason.clone(),
        };
        let backend = self.overlays.fastdp.as_deref().map_err(String::as_str);
        let mut report = match backend.and_then(Backend::programs) {
            Ok(datapath) => self.programs(datapath),
            Err(why) => FastDatapath {
                program: weave_report::Program {
                    loaded: false,
                    version: why.to_owned(),
                },
                ..FastDatapath::default()
            },
        };
        report.mtu = mtu;
        if let Ok(backend) = backend {
            report.interfaces = self
                .reason_for_veth()
                .map_or("netkit".to_owned(), |why| format!("veth ({why})"));
            let underlays = self.underlays();
            report.next_hops = self.next_hops(backend, &underlays);
            report.underlay = underlays.into_values().collect();
            let verdicts = backend.verdicts().unwrap_or_default().into_iter();
            report.counters = verdicts.map(|(name, count)| (name.to_owned(), count)).collect();
            report.open_vswitch = backend
                .open_vswitch()
                .map(|backend| open_vswitch(backend.status()));
        }
        report
    }

    /// Returns the interfaces that carry VXLAN, by index.
    fn underlays(&self) -> BTreeMap<u32, weave_report::Underlay> {
        let entry = |index, name: &str, mtu| {
            (
                index,
                weave_report::Underlay {
                    name: name.to_owned(),
                    mtu,
                },
            )
        };
        if let Some(datapath) = self.overlays.programs() {
            let underlays = datapath.underlays().iter();
            return underlays
                .map(|(index, u)| entry(*index, &u.name, u.mtu))
                .collect();
        }
        let routes = self.neighbours.iter().filter_map(|(_, n)| n.route.as_ref());
        routes
            .map(|route| entry(route.ifindex, &route.device, route.mtu))
            .collect()
    }

    /// Returns the fields about BPF programs and maps.
    fn programs(&self, datapath: &Datapath) -> FastDatapath {
        let underlays = datapath.underlays();
        let xdp = match underlays.values().next() {
            None => weave_report::Xdp {
                mode: "off".to_owned(),
                reason: "no underlay interface in use yet".to_owned(),
            },
            Some(first) => weave_report::Xdp {
                mode: first.xdp.mode.to_owned(),
                reason: first.xdp.reason.clone(),
            },
        };
        FastDatapath {
            attach: datapath.mode().to_string(),
            program: weave_report::Program {
                loaded: true,
                version: weave_types::VERSION.to_owned(),
            },
            xdp,
            maps: datapath
                .usage()
                .iter()
                .flatten()
                .map(|fill| weave_report::MapFill {
                    name: fill.name.to_owned(),
                    entries: fill.entries as u64,
                    most: fill.capacity.into(),
                })
                .collect(),
            repairs: datapath
                .repairs()
                .iter()
                .map(|(name, repaired)| weave_report::MapRepairs {
                    name: name.to_owned(),
                    entries: repaired.entries,
                    times: repaired.times,
                    seconds_ago: (repaired.times > 0)
                        .then(|| self.now().saturating_sub(repaired.last).as_secs()),
                })
                .collect(),
            ..FastDatapath::default()
        }
    }

    fn next_hops(
        &self,
        datapath: &dyn Backend,
        underlays: &BTreeMap<u32, weave_report::Underlay>,
    ) -> Vec<weave_report::NextHop> {
        let name_of = |id: u32| ShortId::new(id.into()).and_then(|id| self.mesh.short_id_owner(id));
        datapath
            .next_hops()
            .unwrap_or_default()
            .into_iter()
            .filter(|(_, hop)| hop.flags & (NextHop::USABLE | NextHop::SLEEVE) == NextHop::USABLE)
            .filter_map(|(id, hop)| {
                let peer = name_of(id)?;
                Some(weave_report::NextHop {
                    peer: peer.to_string(),
                    nick_name: self.nickname(peer),
                    via: name_of(hop.via).unwrap_or(peer).to_string(),
                    address: SocketAddr::new(ip_addr(hop.remote_ip), hop.port).to_string(),
                    interface: underlays
                        .get(&hop.ifindex)
                        .map(|u| u.name.clone())
                        .unwrap_or_default(),
                })
            })
            .collect()
    }
}
