//! Interface between the HTTP API and the daemon. Tests of the API use a double of the daemon.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};

use weave_dns::entry::{Id, State};
use weave_dns::names::Filter;
use weave_docker::attachment::Attachment;
use weave_ipam::adopt::Adopted;
use weave_mesh::crypto::Password;
use weave_net::service::{Listen, Service, Target};
use weave_policy::request as policy;
use weave_report::Report;
use weave_types::address::{Address, Cidr, IpNetwork};

/// Failed request, with the text for the body of the response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BackendError {
    /// Status 400.
    #[error("{0}")]
    BadRequest(String),
    /// Status 500: the host refused the change.
    #[error("{0}")]
    Internal(String),
    /// Status 503: the change could not be written to disk.
    #[error("{0}")]
    NotSaved(String),
    /// Status 200 with the body `cancelled` (control.md 1.10).
    #[error("cancelled")]
    Cancelled,
    /// Status 503: the daemon is stopping.
    #[error("weave is stopping")]
    Stopping,
}

/// Level of detail of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Complete report.
    All,
    /// Data for the metrics only. Leaves out connections of other peers, routes, MAC addresses and names, whose size
    /// grows with the square of the number of peers or with all containers.
    Metrics,
}

/// Owners of addresses with their addresses, in order of allocation.
pub type OwnedList = Vec<(String, Vec<Cidr>)>;

/// Change of the services of this host (control.md 7.6).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ServiceChange {
    /// Adds a service; an identical one is no error.
    Add(Service),
    /// Replaces the targets of a service.
    Bind(Listen, Vec<Target>),
    Remove(Listen),
}

/// Domain and address of WeaveDNS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DnsFacts {
    /// Local domain, with its final dot.
    pub domain: String,
    /// Address that WeaveDNS listens on at present; 0.0.0.0 stands for the addresses of the weave bridge. `None` if
    /// there is none.
    pub address: Option<SocketAddr>,
}

/// Operations behind the routes of control.md 3.2. Dropping a returned future cancels the request.
pub trait Backend: Clone + Send + Sync + 'static {
    /// True if address allocation is enabled. Otherwise its routes do not exist (404).
    fn ipam_enabled(&self) -> bool;
    /// Announces that a process is about to allocate addresses for a container. If the process dies before the
    /// container has them, the addresses are released.
    fn attaching(&self, _id: &str, _pid: u32) -> impl Future<Output = ()> + Send {
        std::future::ready(())
    }
    /// `POST /ip/{id}[/{subnet}]`: allocates an address, by default in the default subnet.
    fn allocate(
        &self,
        id: String,
        subnet: Option<Cidr>,
        check_alive: bool,
    ) -> impl Future<Output = Result<Cidr, BackendError>> + Send;
    /// `PUT /ip/{id}/{cidr}`: claims an address. The route puts `Unable to claim: ` before the text of a `BadRequest`.
    fn claim(
        &self,
        id: String,
        cidr: Cidr,
        check_alive: bool,
        no_error_on_unknown: bool,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `GET /ip/{id}[/{subnet}]`: returns the addresses of an owner, limited to a subnet.
    fn lookup(
        &self,
        id: String,
        subnet: Option<Cidr>,
    ) -> impl Future<Output = Result<Vec<Cidr>, BackendError>> + Send;
    /// `GET /ip`: returns all owners with their addresses.
    fn owned(&self) -> impl Future<Output = Result<OwnedList, BackendError>> + Send;
    /// `DELETE /ip/{id}/{ip}`: releases an address. The route puts `Unable to free: ` before the text of a
    /// `BadRequest`.
    fn free(&self, id: String, addr: Address) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `DELETE /ip/{id}`: releases all addresses of an owner.
    fn free_all(&self, id: String) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `GET /ring`: returns once the address ring exists.
    fn prime(&self) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `POST /ipam/adopt`: resolves a conflict by adopting the address ring of the other side.
    fn adopt(&self, peer: Option<String>) -> impl Future<Output = Result<Adopted, BackendError>> + Send;
    /// `GET /ipinfo/defaultsubnet`: returns the default subnet.
    fn default_subnet(&self) -> Option<Cidr>;
    /// Returns the addresses of the Docker API proxy, or `None` if the proxy does not run.
    fn proxy_addresses(&self) -> Option<Vec<String>>;
    /// Returns domain and address of WeaveDNS. If `None`, its routes do not exist (404).
    fn dns(&self) -> Option<DnsFacts>;
    /// `PUT /name/{id}/{ip}`: registers a name. `check_alive` removes the name again if Docker says that the container
    /// does not run.
    fn add_name(
        &self,
        id: String,
        addr: IpAddr,
        name: String,
        check_alive: bool,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `DELETE /name[/{id}[/{ip}]]`: removes the matching names that were registered on this host.
    fn remove_names(&self, filter: Filter) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `GET /name`: returns all entries in storage order, including tombstones.
    fn names(&self) -> impl Future<Output = Result<Vec<(Id, State)>, BackendError>> + Send;
    /// `POST /connect`: adds or replaces targets. Returns one error line per invalid target; the valid ones are
    /// applied.
    fn connect(
        &self,
        peers: Vec<String>,
        replace: bool,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `POST /forget`: removes targets.
    fn forget(&self, peers: Vec<String>) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `DELETE /peer`: transfers this peer's address space to other peers before it leaves for good.
    fn depart(&self) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `POST /password`: starts to change the network's password. Returns the remaining steps for the user.
    fn change_password(&self, new: Password) -> impl Future<Output = Result<String, BackendError>> + Send;
    /// `DELETE /password`: stops accepting the previous password. `force` applies even if neighbours still use it.
    fn finish_password(&self, force: bool) -> impl Future<Output = Result<String, BackendError>> + Send;
    /// `DELETE /peer/{id}`: takes over the address space of a removed peer. Returns the number of addresses, or `None`
    /// without address allocation. `force` applies even if the peer is reachable.
    fn remove_peer(
        &self,
        peer: String,
        force: bool,
    ) -> impl Future<Output = Result<Option<u32>, BackendError>> + Send;
    /// `POST /expose/{cidr}`: adds an address to the bridge. The route puts `unable to expose: ` before the text of an
    /// `Internal`.
    fn expose(
        &self,
        cidr: IpNetwork,
        masquerade: bool,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `DELETE /expose/{ip}/{len}`: removes an address from the bridge; a missing address is no error.
    fn hide(&self, cidr: IpNetwork) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `PUT`, `POST` and `DELETE /service/{port}`: adds, binds or removes a service.
    fn change_service(&self, change: ServiceChange) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `PUT /attachment/{id}`: records how a Docker container was attached, to attach it again after a restart.
    fn attached(
        &self,
        id: String,
        attachment: Attachment,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `DELETE /attachment/{id}`: removes addresses from the record of a container.
    fn detached(
        &self,
        id: String,
        addrs: Vec<IpAddr>,
    ) -> impl Future<Output = Result<(), BackendError>> + Send;
    /// `GET /vanished/{name}`: returns the ID of a container whose network interface no longer exists. `name` is the
    /// name that the user gave at the attachment.
    fn vanished(&self, name: String) -> impl Future<Output = Result<Option<String>, BackendError>> + Send;
    /// `POST /cni`: executes a call of the plugin for container runtimes (control.md 5). Returns what the plugin prints:
    /// the result, or the error. `process` is the process ID of the plugin, if known.
    fn run_plugin(
        &self,
        call: Vec<u8>,
        process: Option<u32>,
    ) -> impl Future<Output = Result<String, String>> + Send;
    /// `POST /policy`: executes a request about network policy (control.md 6.5).
    fn policy(
        &self,
        request: policy::Request,
    ) -> impl Future<Output = Result<policy::Reply, BackendError>> + Send;
    /// Returns the data for `/status*`, `/report` and `/metrics`.
    fn report(&self, detail: Detail) -> impl Future<Output = Result<Report, BackendError>> + Send;
    /// True once `/status` may answer with status 200.
    fn ready(&self) -> bool;
}
