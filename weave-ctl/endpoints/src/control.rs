//! Border to the rest of the daemon: addresses, names, network policy and the disk.

use std::net::{IpAddr, SocketAddrV4};
use std::time::Duration;

use futures_util::future::BoxFuture;
use weave_net::gateway::Use;
use weave_net::link::Link;
pub use weave_node::ContainerLife as Life;
pub use weave_node::policy::Labelling;
use weave_policy::records::Endpoint;
use weave_report::waiting::Wait;
use weave_types::address::{Address, Cidr, IpNetwork};

use crate::{Endpoints, Error};

/// Time after which a request with a time limit fails if only another host could answer it.
const WAIT_FOR_PEER: Duration = Duration::from_secs(15);

/// Request to the control plane. Dropping it cancels the request.
pub type Pending<'a, T> = BoxFuture<'a, Result<T, ControlError>>;

/// Failed request to the control plane.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ControlError {
    /// The request contradicts the state, for this reason.
    #[error("{}", .0.trim_end())]
    Refused(String),
    /// The host has refused the change, for this reason.
    #[error("{0}")]
    Failed(String),
    /// The disk has refused the change, for this reason.
    #[error("{0}")]
    NotSaved(String),
    /// The container has ended, or the client has given up.
    #[error("cancelled")]
    Cancelled,
    /// The daemon ends.
    #[error("weave is stopping")]
    Stopping,
}

/// Address that was allocated, but need not be on the disk yet.
pub struct Allocated {
    /// Address with the prefix length of its subnet.
    pub cidr: Cidr,
    /// Completes when the address is saved. Until then another container could get it after a crash.
    pub saved: Pending<'static, ()>,
}

/// Control plane of this host. Requests wait until the daemon has started.
pub trait ControlPlane: Send + Sync {
    /// Allocates an address, unless the owner has one in the subnet. `is_container`: its addresses are released when
    /// Docker reports its end.
    fn allocate(&self, owner: &str, subnet: Cidr, is_container: bool) -> Pending<'_, Allocated>;
    /// Claims an address, and waits until that is saved.
    fn claim(&self, owner: &str, cidr: Cidr, is_container: bool) -> Pending<'_, ()>;
    /// Returns the addresses of an owner, including those that it has lost to another host.
    fn lookup(&self, owner: &str) -> Pending<'_, Vec<Cidr>>;
    /// Returns all owners with their addresses.
    fn owners(&self) -> Pending<'_, Vec<(String, Vec<Cidr>)>>;
    /// Releases one address of an owner, or all. Succeeds if there is none.
    fn release(&self, owner: &str, addr: Option<Address>) -> Pending<'_, ()>;
    /// Waits until the address range is divided.
    fn prime(&self) -> Pending<'_, ()>;
    /// Returns the reason why a request for an address waits.
    fn address_wait(&self) -> Pending<'_, Wait>;
    /// Registers a name in WeaveDNS. With `unless_removed`, a name that the user has removed is skipped.
    fn add_name(&self, owner: &str, addr: IpAddr, name: &str, unless_removed: bool) -> Pending<'_, ()>;
    /// Removes the names of an owner that match; `None` matches all.
    fn remove_names(&self, owner: &str, addr: Option<IpAddr>, name: Option<&str>) -> Pending<'_, ()>;
    /// Waits until source validation by the port's alias and network policy apply to a port, and other hosts know its
    /// container. Returns warnings.
    fn admit(&self, port: Link, labels: Labelling) -> Pending<'_, Vec<String>>;
    /// Returns the labels that network policy has for the port with this index.
    fn labels(&self, ifindex: u32) -> Pending<'_, Option<Endpoint>>;
    /// Returns whether a container of another host is known to have an address.
    fn is_used_remotely(&self, addr: IpAddr) -> Pending<'_, bool>;
    /// Gives the bridge an address through which containers reach other networks.
    fn add_gateway(&self, cidr: Cidr) -> Pending<'_, ()>;
    /// Returns the addresses of the bridge that have this use or a wider one.
    fn host_addresses(&self, purpose: Use) -> Vec<IpNetwork>;
    /// Passes on an event of Docker, by which addresses and names are released.
    fn tell(&self, life: Life) -> Pending<'_, ()>;
    /// Reports the repair of a fault, or why it has failed.
    fn repaired(&self, fault: String, error: Option<String>);
    /// Saves a record, or removes it.
    fn save(&self, key: &str, record: Option<serde_json::Value>) -> Pending<'_, ()>;
    /// Checks that the disk works.
    ///
    /// # Errors
    /// The reason why nothing can be saved.
    fn check_disk(&self) -> Result<(), ControlError>;
    /// Returns the address of WeaveDNS; 0.0.0.0 stands for those of the bridge.
    fn dns_address(&self) -> Option<SocketAddrV4>;
}

impl Endpoints {
    /// Waits for a request for addresses, but at most for `limit`. Runtimes show nothing while they wait, so a request
    /// that only another host could answer fails earlier.
    ///
    /// # Errors
    /// The error of the request, or [`Error::NoAddress`].
    pub async fn within<T, E: Into<Error>>(
        &self,
        limit: Option<Duration>,
        request: impl Future<Output = Result<T, E>>,
    ) -> Result<T, Error> {
        let (mut request, mut waited) = (std::pin::pin!(request), Duration::ZERO);
        loop {
            let step = limit.map_or(Duration::MAX, |limit| WAIT_FOR_PEER.min(limit - waited));
            if let Ok(answer) = tokio::time::timeout(step, &mut request).await {
                return answer.map_err(Into::into);
            }
            waited += step;
            let Wait { reason, needs_peer } = self.control().address_wait().await?;
            if needs_peer || Some(waited) == limit {
                return Err(Error::NoAddress { waited, reason });
            }
        }
    }
}
