//! Test double of the daemon behind the HTTP API: returns fixed data and records the calls.

#![allow(clippy::unwrap_used)]

use std::net::{IpAddr, Ipv4Addr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;
use weave_dns::entry::{Id, State};
use weave_dns::names::Filter;
use weave_ipam::adopt::Adopted;
use weave_mesh::crypto::Password;
use weave_net::gateway::Use;
use weave_policy::request as policy;
use weave_report::Report;
use weave_types::address::{Address, Cidr, IpNetwork};

use super::backend::{Backend, BackendError};
use super::http::addresses::{AddressCalls, OwnedList};
use super::http::expose::ExposeCalls;
use super::http::names::{DnsFacts, NameCalls};
use super::http::peers::PeerCalls;
use super::http::policy::PolicyCalls;
use super::http::services::{ServiceCalls, ServiceChange};
use super::http::status::{Detail, StatusCalls};

/// Test double of the daemon. Clones share their state.
#[derive(Clone)]
pub struct Double(Arc<Inner>);

pub struct Inner {
    pub(crate) ipam: bool,
    pub ready: AtomicBool,
    pub(crate) report: Report,
    pub(crate) owned: Mutex<OwnedList>,
    pub(crate) dns: Option<DnsFacts>,
    pub(crate) names: Mutex<Vec<(Id, State)>>,
    /// One line for each recorded call. Most calls that only read are not recorded.
    pub(crate) calls: Mutex<Vec<String>>,
    /// Unblocks a waiting request: an allocation for the ID `forever`, or a wait for the ring.
    pub(crate) release: Notify,
    /// Notified when a request starts to wait.
    pub(crate) waiting: Notify,
    /// Notified when a waiting request ends or is dropped.
    pub(crate) dropped: Notify,
}

impl std::ops::Deref for Double {
    type Target = Inner;
    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Double {
    pub fn new(report: Report) -> Self {
        Self(Arc::new(Inner {
            ipam: report.ipam.is_some(),
            ready: AtomicBool::new(true),
            dns: report.dns.as_ref().map(|dns| DnsFacts {
                domain: dns.domain.clone(),
                address: dns.address.parse().ok(),
            }),
            names: Mutex::new(names(&report)),
            report,
            owned: Mutex::default(),
            calls: Mutex::default(),
            release: Notify::new(),
            waiting: Notify::new(),
            dropped: Notify::new(),
        }))
    }

    pub fn without_ipam() -> Self {
        Self::new(Report::default())
    }

    /// Records `cidr` as allocated to the container `id`.
    pub fn own(&self, id: &str, cidr: &str) {
        self.owned
            .lock()
            .unwrap()
            .push((id.to_owned(), vec![cidr.parse().unwrap()]));
    }

    /// Returns the recorded calls and clears the record.
    pub fn calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock().unwrap())
    }

    fn call(&self, text: String) {
        self.calls.lock().unwrap().push(text);
    }

    async fn wait(&self) {
        struct OnDrop<'a>(&'a Notify);
        impl Drop for OnDrop<'_> {
            fn drop(&mut self) {
                self.0.notify_one();
            }
        }
        let _on_drop = OnDrop(&self.dropped);
        self.waiting.notify_one();
        self.release.notified().await;
    }

    fn owned_by(&self, id: &str) -> Vec<Cidr> {
        let owned = self.owned.lock().unwrap();
        owned
            .iter()
            .filter(|(owner, _)| owner == id)
            .flat_map(|(_, c)| c.clone())
            .collect()
    }
}

fn names(report: &Report) -> Vec<(Id, State)> {
    let entries = report.dns.iter().flat_map(|dns| &dns.entries);
    let entry = |e: &weave_report::DnsEntry| {
        let addr = e.address.parse().unwrap();
        let origin = e.origin.parse().unwrap();
        let id = Id::new(&e.container_id, origin, addr, &e.hostname).unwrap();
        let state = State {
            version: e.version,
            tombstone: e.tombstone,
        };
        (id, state)
    };
    entries.map(entry).collect()
}

fn bad<T>(text: impl Into<String>) -> Result<T, BackendError> {
    Err(BackendError::BadRequest(text.into()))
}

impl AddressCalls for Double {
    fn ipam_enabled(&self) -> bool {
        self.ipam
    }

    fn default_subnet(&self) -> Option<Cidr> {
        self.report.ipam.as_ref()?.default_subnet.parse().ok()
    }

    async fn allocate(
        &self,
        id: String,
        subnet: Option<Cidr>,
        check_alive: bool,
    ) -> Result<Cidr, BackendError> {
        self.call(format!("allocate {id} {subnet:?} {check_alive}"));
        if id == "forever" {
            self.wait().await;
        }
        if id == "cancelled" {
            return Err(BackendError::Cancelled);
        }
        let universe: Cidr = "10.32.0.0/12".parse().unwrap();
        if let Some(subnet) = subnet.filter(|s| !s.range().overlaps(universe.range())) {
            return bad(format!("range {subnet} out of bounds: {universe}"));
        }
        let cidr = self
            .owned_by(&id)
            .first()
            .copied()
            .unwrap_or("10.32.0.9/12".parse().unwrap());
        Ok(Cidr {
            prefix_len: subnet.map_or(12, |s| s.prefix_len),
            ..cidr
        })
    }

    async fn claim(
        &self,
        id: String,
        cidr: Cidr,
        check_alive: bool,
        lenient: bool,
    ) -> Result<(), BackendError> {
        self.call(format!("claim {id} {cidr} {check_alive} {lenient}"));
        match (id.as_str(), cidr.to_string().as_str()) {
            ("x3", "10.33.7.7/12") => bad("address 10.33.7.7/12 is already owned by x2"),
            ("x3", "10.44.0.0/12") => {
                bad("address 10.44.0.0/12 is owned by other peer 7a:00:00:00:00:02 (host2)")
            }
            _ => Ok(()),
        }
    }

    async fn lookup(&self, id: String, _: Option<Cidr>) -> Result<Vec<Cidr>, BackendError> {
        Ok(self.owned_by(&id))
    }

    async fn owned(&self) -> Result<OwnedList, BackendError> {
        Ok(self.owned.lock().unwrap().clone())
    }

    async fn free(&self, id: String, addr: Address) -> Result<(), BackendError> {
        self.call(format!("free {id} {}", Ipv4Addr::from(addr)));
        if id == "x1" {
            return bad(format!(
                "Free: address {} not found for {id}",
                Ipv4Addr::from(addr)
            ));
        }
        Ok(())
    }

    async fn free_all(&self, id: String) -> Result<(), BackendError> {
        self.call(format!("free {id}"));
        let mut owned = self.owned.lock().unwrap();
        let before = owned.len();
        owned.retain(|(owner, _)| *owner != id);
        if owned.len() == before {
            return bad(format!("Delete: no addresses for {id}"));
        }
        Ok(())
    }

    async fn prime(&self) -> Result<(), BackendError> {
        if self.report.ipam.as_ref().is_some_and(|i| i.entries.is_empty()) {
            self.wait().await;
        }
        Ok(())
    }

    async fn adopt(&self, peer: Option<String>) -> Result<Adopted, BackendError> {
        self.call(format!("adopt {peer:?}"));
        if peer.as_deref() == Some("nobody") {
            return bad("there is no conflict with nobody");
        }
        let address = |id: &str, cidr: &str| vec![(id.to_owned(), cidr.parse().unwrap())];
        Ok(Adopted {
            kept: address("x1", "10.32.0.9/12"),
            lost: address("x2", "10.33.7.7/12"),
            waiting: Vec::new(),
        })
    }
}

impl PeerCalls for Double {
    async fn connect(&self, peers: Vec<String>, replace: bool) -> Result<(), BackendError> {
        self.call(format!("connect {peers:?} {replace}"));
        let unknown: Vec<&str> = peers
            .iter()
            .map(String::as_str)
            .filter(|p| p.contains("invalid"))
            .collect();
        if unknown.is_empty() {
            Ok(())
        } else {
            bad(format!("unknown host {}", unknown.join("\nunknown host ")))
        }
    }

    async fn forget(&self, peers: Vec<String>) -> Result<(), BackendError> {
        self.call(format!("forget {peers:?}"));
        Ok(())
    }

    async fn depart(&self) -> Result<(), BackendError> {
        self.call("depart".to_owned());
        Ok(())
    }

    async fn remove_peer(&self, peer: String, _: bool) -> Result<Option<u32>, BackendError> {
        self.call(format!("remove {peer}"));
        Ok(self.ipam.then_some(match peer.as_str() {
            "host3" => 65536,
            "host2" => 196_608,
            _ => 0,
        }))
    }

    async fn change_password(&self, new: Password) -> Result<String, BackendError> {
        self.call(format!("password {:?}", new.as_bytes()));
        Ok("changed\n".to_owned())
    }

    async fn finish_password(&self, force: bool) -> Result<String, BackendError> {
        self.call(format!("no previous password {force}"));
        match force {
            true => Ok("finished\n".to_owned()),
            false => bad("others have it"),
        }
    }
}

impl NameCalls for Double {
    fn dns(&self) -> Option<DnsFacts> {
        self.dns.clone()
    }

    async fn add_name(
        &self,
        id: String,
        addr: IpAddr,
        name: String,
        check_alive: bool,
    ) -> Result<(), BackendError> {
        self.call(format!("name {id} {} {name} {check_alive}", addr));
        let origin = self.report.router.name.parse().unwrap();
        if let Some(id) = Id::new(&id, origin, addr, &format!("{name}.")) {
            let mut names = self.names.lock().unwrap();
            names.push((id, State::default()));
            names.sort_by(|(a, _), (b, _)| a.cmp(b));
        }
        Ok(())
    }

    async fn remove_names(&self, filter: Filter) -> Result<(), BackendError> {
        self.call(format!("no name {filter:?}"));
        Ok(())
    }

    async fn names(&self) -> Result<Vec<(Id, State)>, BackendError> {
        Ok(self.names.lock().unwrap().clone())
    }
}

impl ExposeCalls for Double {
    async fn expose(&self, cidrs: Vec<IpNetwork>, _: Use, masquerade: bool) -> Result<(), BackendError> {
        let cidr = cidrs[0];
        self.call(format!("expose {cidr} {masquerade}"));
        if cidr.prefix() == 32 {
            return Err(BackendError::Internal("the program nft is missing".to_owned()));
        }
        Ok(())
    }

    async fn hide(&self, cidrs: Vec<IpNetwork>, _: Option<Use>) -> Result<(), BackendError> {
        self.call(format!("hide {}", cidrs[0]));
        Ok(())
    }
}

impl ServiceCalls for Double {
    async fn change_service(&self, change: ServiceChange) -> Result<(), BackendError> {
        self.call(format!("service {change:?}"));
        Ok(())
    }
}

impl PolicyCalls for Double {
    async fn policy(&self, request: policy::Request) -> Result<policy::Reply, BackendError> {
        self.call(format!("policy {request:?}"));
        Ok(policy::Reply::default())
    }
}

impl StatusCalls for Double {
    async fn report(&self, _: Detail) -> Result<Report, BackendError> {
        Ok(self.report.clone())
    }

    fn proxy_addresses(&self) -> Option<Vec<String>> {
        let proxy = self.report.proxy.as_ref();
        proxy.map(|proxy| proxy.addresses.clone())
    }

    fn ready(&self) -> bool {
        self.ready.load(Ordering::SeqCst)
    }
}

impl Backend for Double {}
