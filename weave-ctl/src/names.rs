//! Names in WeaveDNS that commands add and remove.

use std::net::IpAddr;

use weave_docker::container::Resolved;

use super::client::{Client, Reply, RequestError, segment};
use super::owner::check_alive;
use super::{Context, note};

/// Names of one owner: a container, `weave:extern` (names that belong to no container) or `weave:expose` (this host).
pub(super) struct Names {
    client: Client,
    path: String,
    in_docker: bool,
}

impl Names {
    /// Names of a container.
    pub fn for_container(context: &Context, container: &Resolved) -> Self {
        Self::new(context, &container.id, container.docker.is_some())
    }

    /// Names of the owner with this ID. The daemon does not ask Docker whether that owner is alive.
    pub fn for_owner(context: &Context, id: &str) -> Self {
        Self::new(context, id, false)
    }

    fn new(context: &Context, id: &str, in_docker: bool) -> Self {
        Self {
            client: context.env.client(),
            path: format!("/name/{}", segment(id)),
            in_docker,
        }
    }

    /// Adds a name. Errors are ignored, because WeaveDNS may be off (cli.md 4.8, 4.11). The exception is a daemon that
    /// cannot save the name: the reason is then printed, and the result is false.
    pub async fn add(&self, address: IpAddr, fqdn: &str) -> bool {
        let mut form = vec![("fqdn", fqdn)];
        form.extend(check_alive(self.in_docker));
        let path = format!("{}/{address}", self.path);
        is_saved(self.client.request("PUT", &path, &form).await)
    }

    /// Removes a name, or all names at that address. Errors are handled as in [`Self::add`].
    pub async fn remove(&self, address: IpAddr, fqdn: Option<&str>) -> bool {
        let query = fqdn.map_or_else(String::new, |fqdn| format!("?fqdn={}", segment(fqdn)));
        let path = format!("{}/{address}{query}", self.path);
        is_saved(self.client.request("DELETE", &path, &[]).await)
    }
}

fn is_saved(answer: Result<Reply, RequestError>) -> bool {
    let refused = answer.ok().filter(|reply| reply.status == 503);
    if let Some(reply) = &refused {
        note(reply.body.trim_end());
    }
    refused.is_none()
}
