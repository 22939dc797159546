//! Interfaces of Docker's plugin of which a starting daemon cannot tell whether Docker still has
//! them (control.md 4.9).
//!
//! A missing port may have been removed by Docker, or deleted by someone else. A port that no
//! container has taken may be about to get one, or Docker may never have heard that it was created.
//! Such an interface is neither restored nor forgotten until Docker has spoken.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use weave_netlink::link::Link;

use crate::{Endpoints, Error, Record};

/// Time that a container has to take a vacant port. Docker lists an endpoint only once it runs.
const START_TIME: Duration = Duration::from_secs(30);

impl Endpoints {
    /// Notes a record of the plugin as unconfirmed, unless its port leads into a container.
    pub(crate) fn doubt(&self, record: &Record, port: Option<&Link>) {
        let patience = match port {
            Some(port) if port.peer_nsid.is_some() => return,
            Some(_) => START_TIME,
            None => Duration::ZERO,
        };

        let mut unconfirmed = self.0.unconfirmed.lock();
        unconfirmed.insert(record.key().to_owned(), Instant::now() + patience);
    }

    /// Confirms the interfaces whose ports are `listed` for Docker's running containers, and removes
    /// the others once their time is up.
    ///
    /// # Errors
    /// If an interface cannot be removed. The next call tries again.
    pub async fn confirm_docker_ports(&self, listed: &BTreeSet<String>) -> Result<(), Error> {
        self.adopted().await;
        let confirmed = self
            .0
            .unconfirmed
            .lock()
            .extract_if(.., |port, _| listed.contains(port))
            .count();
        if confirmed > 0 {
            self.0.port_vanished.notify_one();
        }

        let now = Instant::now();
        self.remove_unconfirmed(|_, deadline| deadline <= now).await
    }

    /// Removes the unconfirmed interface with an address that Docker has released.
    ///
    /// # Errors
    /// If it cannot be removed.
    pub async fn refute_docker_address(&self, address: IpAddr) -> Result<(), Error> {
        self.adopted().await;
        self.remove_unconfirmed(|record, _| record.networks().iter().any(|own| own.ip() == address))
            .await
    }

    async fn remove_unconfirmed(
        &self,
        is_gone: impl Fn(&Record, Instant) -> bool,
    ) -> Result<(), Error> {
        let keys: Vec<_> = self.0.unconfirmed.lock().keys().cloned().collect();

        for key in keys {
            let slot = self.lock(&key).await;
            let deadline = self.0.unconfirmed.lock().get(&key).copied();
            let found = slot.record().zip(deadline);
            if found.is_some_and(|(record, deadline)| is_gone(&record, deadline)) {
                tracing::info!(port = %key, "removing an interface that Docker does not have");
                slot.detach(None).await?;
            }
        }

        Ok(())
    }
}
