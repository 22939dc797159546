//! API calls about address allocation.

use std::net::Ipv4Addr;
use std::time::Duration;

use weave_api::backend::BackendError;
use weave_api::http::addresses::{AddressCalls, OwnedList};
use weave_dns::names::Filter;
use weave_ipam::adopt::Adopted;
use weave_ipam::operations::{ClaimOptions, Reply, RequestId};
use weave_types::address::{Address, Cidr};

use super::{UnsavedAddress, refused};
use crate::core::Daemon;
use crate::event::Answer;
use crate::handle::Handle;

/// Interval between checks that a container which waits for an address is still running.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(5);

impl AddressCalls for Handle {
    fn ipam_enabled(&self) -> bool {
        self.default_subnet.is_some()
    }

    fn default_subnet(&self) -> Option<Cidr> {
        self.default_subnet
    }

    async fn allocate(
        &self,
        id: String,
        subnet: Option<Cidr>,
        check_alive: bool,
    ) -> Result<Cidr, BackendError> {
        let owner = id.clone();
        let response = self.ask_cancellable(move |daemon, request, answer| {
            daemon.calls.pending.reply(request, answer, |reply| match reply {
                Reply::Allocated(cidr) => Some(cidr),
                _ => None,
            });
            daemon.request_address(request, &owner, subnet, check_alive);
        });
        self.while_container_runs(&id, check_alive, response).await
    }

    async fn claim(
        &self,
        id: String,
        cidr: Cidr,
        check_alive: bool,
        no_error_on_unknown: bool,
    ) -> Result<(), BackendError> {
        let response = self.claim_for(id.clone(), cidr, check_alive, no_error_on_unknown);
        self.while_container_runs(&id, check_alive, response).await
    }

    async fn lookup(&self, id: String, subnet: Option<Cidr>) -> Result<Vec<Cidr>, BackendError> {
        self.ask(move |daemon, answer| {
            let found = daemon
                .with_ipam(|ipam, _| [ipam.lookup(&id, subnet), ipam.lookup_lost(&id, subnet)].concat());
            daemon.calls.pending.answer(answer, found.ok_or_else(disabled));
        })
        .await
    }

    async fn owned(&self) -> Result<OwnedList, BackendError> {
        self.ask(Daemon::owned).await
    }

    async fn free(&self, id: String, addr: Address) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| {
            let result = daemon.with_ipam(|ipam, _| ipam.free(&id, addr));
            let result = result.ok_or_else(disabled).and_then(|r| r.map_err(refused));
            if result.is_ok() {
                daemon.remove_names_at(&id, &[addr]);
            }
            daemon.calls.pending.answer(answer, result);
        })
        .await
    }

    async fn free_all(&self, id: String) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| {
            let owned = daemon.with_ipam(|ipam, _| ipam.lookup(&id, None));
            let result = daemon.with_ipam(|ipam, _| ipam.free_all(&id));
            let result = result.ok_or_else(disabled).and_then(|r| r.map_err(refused));
            if result.is_ok() {
                let addrs: Vec<Address> = owned.iter().flatten().map(|cidr| cidr.addr).collect();
                daemon.remove_names_at(&id, &addrs);
            }
            daemon.calls.pending.answer(answer, result);
        })
        .await
    }

    async fn prime(&self) -> Result<(), BackendError> {
        self.ask_cancellable(|daemon, request, answer| {
            daemon.calls.pending.reply(request, answer, done);
            daemon.with_ipam(|ipam, out| ipam.prime(out, request));
        })
        .await
    }

    async fn adopt(&self, peer: Option<String>) -> Result<Adopted, BackendError> {
        self.ask_cancellable(move |daemon, request, answer| {
            daemon.calls.pending.reply(request, answer, |reply| match reply {
                Reply::Adopted(adopted) => Some(adopted),
                _ => None,
            });
            daemon.with_ipam(|ipam, out| ipam.adopt(out, request, peer.as_deref()));
        })
        .await
    }
}

impl Handle {
    /// Claims an address without asking Docker about its owner.
    pub(crate) async fn claim_for(
        &self,
        owner: String,
        cidr: Cidr,
        is_container: bool,
        no_error_on_unknown: bool,
    ) -> Result<(), BackendError> {
        let options = ClaimOptions {
            is_container,
            no_error_on_unknown,
        };
        self.ask_cancellable(move |daemon, request, answer| {
            daemon.calls.pending.reply(request, answer, done);
            daemon.with_ipam(|ipam, out| ipam.claim(out, request, &owner, cidr, options));
        })
        .await
    }

    /// Releases one address of an owner, or all. Succeeds if there is none.
    pub(crate) async fn release(&self, owner: String, only: Option<Address>) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| {
            let mut addrs = Vec::from_iter(daemon.addresses_of(&owner).iter().map(|cidr| cidr.addr));
            addrs.retain(|addr| only.is_none_or(|only| only == *addr));
            let freed =
                daemon.with_ipam(|ipam, _| addrs.iter().try_for_each(|addr| ipam.free(&owner, *addr)));
            daemon.remove_names_at(&owner, &addrs);
            daemon
                .calls
                .pending
                .answer(answer, freed.unwrap_or(Ok(())).map_err(refused));
        })
        .await
    }

    /// Allocates an address, and returns without waiting until it is saved.
    pub(crate) async fn allocate_early(
        &self,
        owner: String,
        subnet: Cidr,
        is_container: bool,
    ) -> Result<UnsavedAddress, BackendError> {
        self.ask_cancellable(move |daemon, request, answer| {
            daemon.calls.pending.reply_early(request, answer);
            daemon.request_address(request, &owner, Some(subnet), is_container);
        })
        .await
    }

    /// Waits for `response`. With `check`, fails as soon as the container is found to have ended. Docker is polled,
    /// because its event about the exit may have arrived before the request.
    async fn while_container_runs<T>(
        &self,
        id: &str,
        check: bool,
        response: impl Future<Output = Result<T, BackendError>>,
    ) -> Result<T, BackendError> {
        self.ensure_alive(id, check).await?;
        let mut response = std::pin::pin!(response);
        loop {
            if let Ok(answer) = tokio::time::timeout(LIVENESS_INTERVAL, &mut response).await {
                return answer;
            }
            self.ensure_alive(id, check).await?;
        }
    }
}

impl Daemon {
    fn request_address(&mut self, request: RequestId, id: &str, subnet: Option<Cidr>, is_container: bool) {
        self.with_ipam(|ipam, out| {
            let subnet = subnet.unwrap_or(ipam.default_subnet());
            ipam.allocate(out, request, id, subnet, is_container);
        });
    }

    /// Returns the addresses of an owner in all subnets, including those that it has lost to another host.
    pub(crate) fn addresses_of(&self, id: &str) -> Vec<Cidr> {
        let range = self.options.ipam.as_ref().map(|ipam| ipam.range);
        let all = self
            .channels
            .ipam
            .as_ref()
            .map(|ipam| [ipam.addresses_of(id), &ipam.lookup_lost(id, range)].concat());
        all.unwrap_or_default()
    }

    /// Answers with the addresses of all owners.
    pub(crate) fn owned(&mut self, answer: Answer<OwnedList>) {
        let owned = self.with_ipam(|ipam, _| ipam.owned());
        self.calls.pending.answer(answer, owned.ok_or_else(disabled));
    }

    /// Removes the names at released addresses, so that they do not resolve to the next owner.
    fn remove_names_at(&mut self, id: &str, addrs: &[Address]) {
        for addr in addrs {
            let filter = Filter {
                container: Some(id.to_owned()),
                addr: Some(Ipv4Addr::from(*addr).into()),
                name: None,
            };
            self.remove_names(&filter);
        }
        self.update_zone();
    }
}

fn disabled() -> BackendError {
    BackendError::BadRequest("IP address allocation is disabled".to_owned())
}

/// Converts a reply without a value.
fn done(reply: Reply) -> Option<()> {
    matches!(reply, Reply::Done).then_some(())
}
