//! API calls about the record of attached containers.

use std::net::IpAddr;

use weave_api::backend::BackendError;
use weave_api::http::attachments::AttachmentCalls;
use weave_docker::attachment::Attachment;

use super::{is_docker_id, send};
use crate::handle::Handle;

impl AttachmentCalls for Handle {
    async fn attached(&self, id: String, attachment: Attachment) -> Result<(), BackendError> {
        if !is_docker_id(&id) || attachment.addresses.is_empty() {
            let text = format!("expected the full ID of a Docker container and at least one address: {id}");
            return Err(BackendError::BadRequest(text));
        }
        self.attachments.remember(id, attachment).await
    }

    async fn detached(&self, id: String, addrs: Vec<IpAddr>) -> Result<(), BackendError> {
        self.attachments.detached(&id, &addrs).await
    }

    async fn vanished(&self, name: String) -> Result<Option<String>, BackendError> {
        self.ask(move |daemon, answer| {
            let process = name.strip_prefix("pid:");
            let id = process.and_then(|pid| daemon.containers.vanished.container_of_process(pid));
            send(answer, Ok(id.map(str::to_owned)));
        })
        .await
    }
}
