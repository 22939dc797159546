//! API calls about names in WeaveDNS.

use std::net::IpAddr;

use weave_api::backend::BackendError;
use weave_api::http::names::{DnsFacts, NameCalls};
use weave_dns::entry::{Id, State};
use weave_dns::names::Filter;

use super::send;
use crate::handle::Handle;
use crate::pending_writes::check_disk;

impl NameCalls for Handle {
    fn dns(&self) -> Option<DnsFacts> {
        self.dns.as_ref().map(|dns| DnsFacts {
            domain: dns.domain.clone(),
            address: dns.server.as_ref().map(|server| server.address().into()),
        })
    }

    async fn add_name(
        &self,
        id: String,
        addr: IpAddr,
        name: String,
        check_alive: bool,
    ) -> Result<(), BackendError> {
        self.register(id.clone(), addr, name.clone(), false).await?;
        self.remove_name_if_exited(&id, addr, &name, check_alive).await
    }

    async fn remove_names(&self, filter: Filter) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| {
            if let Err(error) = check_disk(&daemon.storage.store) {
                return send(answer, Err(error));
            }
            daemon.remove_names(&filter);
            daemon.update_zone();
            daemon.answer_when_written(answer);
        })
        .await
    }

    async fn names(&self) -> Result<Vec<(Id, State)>, BackendError> {
        self.ask(|daemon, answer| {
            let all =
                daemon.with_names(|names, _| names.names().map(|(id, state)| (id.clone(), state)).collect());
            send(answer, Ok(all.unwrap_or_default()));
        })
        .await
    }
}

impl Handle {
    /// Registers a DNS name. With `unless_removed`, a name that the user has removed is skipped.
    pub(crate) async fn register(
        &self,
        id: String,
        addr: IpAddr,
        name: String,
        unless_removed: bool,
    ) -> Result<(), BackendError> {
        self.ask(move |daemon, answer| {
            let added = check_disk(&daemon.storage.store).and_then(|()| {
                match unless_removed && daemon.is_removed(&id, addr, &name) {
                    true => Ok(()),
                    false => daemon.add_name(&id, addr, &name),
                }
            });
            match added {
                Ok(()) => daemon.answer_when_written(answer),
                Err(error) => send(answer, Err(error)),
            }
        })
        .await
    }

    /// Removes a name just registered if its container has exited, as the exit may have been reported before the
    /// registration.
    async fn remove_name_if_exited(
        &self,
        id: &str,
        addr: IpAddr,
        name: &str,
        check: bool,
    ) -> Result<(), BackendError> {
        if self.ensure_alive(id, check).await.is_ok() {
            return Ok(());
        }
        let filter = Filter {
            container: Some(id.to_owned()),
            addr: Some(addr),
            name: Some(name.to_owned()),
        };
        self.remove_names(filter).await
    }
}
