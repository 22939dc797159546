//! Persistent record of how running Docker containers were attached with `weave attach`, so that a restarted container
//! gets its interface again.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::Mutex;
use weave_api::backend::BackendError;
use weave_docker::attachment::Attachment;

use super::core::Daemon;
use super::event::{CallPhase, Events};

/// Maximum number of containers in the record.
const MAX_CONTAINERS: usize = 65_536;

/// Attachments by full container ID. Clones share the same record.
#[derive(Clone)]
pub(crate) struct Attachments {
    events: Events,
    all: Arc<Mutex<BTreeMap<String, Attachment>>>,
}

impl Attachments {
    /// Starts with the attachments that an earlier daemon saved.
    #[must_use]
    pub(crate) fn restore(all: BTreeMap<String, Attachment>, events: Events) -> Self {
        Self {
            events,
            all: Arc::new(Mutex::new(all)),
        }
    }

    /// Returns how a container was attached, or `None` if it was not.
    pub(crate) async fn get(&self, id: &str) -> Option<Attachment> {
        self.all.lock().await.get(id).cloned()
    }

    /// Saves how a container was attached. Addresses are added to those of earlier attachments.
    ///
    /// # Errors
    /// Fails if the record is full or cannot be saved; the record is then unchanged.
    pub(crate) async fn remember(&self, id: String, attachment: Attachment) -> Result<(), BackendError> {
        let mut all = self.all.lock().await;
        let known = all.get(&id).cloned();
        if known.is_none() && all.len() >= MAX_CONTAINERS {
            let text = format!("the record of attached containers is full ({MAX_CONTAINERS})");
            return Err(BackendError::BadRequest(text));
        }
        let merged = match &known {
            Some(known) => known.clone().merge(attachment),
            None => attachment,
        };
        if known.as_ref() != Some(&merged) {
            self.save(&id, Some(merged.clone())).await?;
            all.insert(id, merged);
        }
        Ok(())
    }

    /// Removes addresses from the record of a container, and the whole record if no address remains.
    pub(crate) async fn detached(&self, id: &str, addrs: &[IpAddr]) -> Result<(), BackendError> {
        let mut all = self.all.lock().await;
        let Some(known) = all.get(id).cloned() else {
            return Ok(());
        };
        let remaining = known.without(addrs);
        self.save(id, remaining.clone()).await?;
        match remaining {
            Some(remaining) => all.insert(id.to_owned(), remaining),
            None => all.remove(id),
        };
        Ok(())
    }

    /// Removes a container from the record.
    pub(crate) async fn forget(&self, id: &str) -> Result<(), BackendError> {
        let mut all = self.all.lock().await;
        if all.contains_key(id) {
            self.save(id, None).await?;
            all.remove(id);
        }
        Ok(())
    }

    /// Removes all containers except those in `ids`.
    pub(crate) async fn retain(&self, ids: &BTreeSet<&str>) -> Result<(), BackendError> {
        let gone: Vec<String> = {
            let all = self.all.lock().await;
            let gone = all.keys().filter(|id| !ids.contains(id.as_str()));
            gone.cloned().collect()
        };
        for id in gone {
            self.forget(&id).await?;
        }
        Ok(())
    }

    /// Saves through the event loop, which owns all writes to the store.
    async fn save(&self, id: &str, attachment: Option<Attachment>) -> Result<(), BackendError> {
        let id = id.to_owned();
        let save =
            move |daemon: &mut Daemon, answer| daemon.save_attachment(&id, attachment.as_ref(), answer);
        self.events.ask(CallPhase::AtOnce, save).await
    }
}
