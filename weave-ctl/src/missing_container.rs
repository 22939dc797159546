//! Containers that ended without `weave detach`: finds and releases the addresses and names that they still own.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use weave_net::container::netns_id_text;
use weave_net::{NetError, Netlink, ps};
use weave_types::address::Cidr;

use super::client::segment;
use super::names::Names;
use super::owner::Owners;
use super::{Context, Failure, Outcome};

/// Time within which the kernel removes the interfaces of a network namespace that nobody uses any more.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Container that does not exist any more.
pub(super) struct MissingContainer {
    id: String,
    /// Addresses that the container still owns.
    pub addrs: Vec<Cidr>,
}

/// Waits until no container's interface has any of the addresses, and then returns `None`. Returns an address that is
/// still in use after [`CLEANUP_TIMEOUT`].
async fn address_in_use(addrs: &[Cidr]) -> Result<Option<Cidr>, NetError> {
    let nl = Netlink::current().await?;
    let deadline = tokio::time::Instant::now() + CLEANUP_TIMEOUT;
    loop {
        let assigned: BTreeSet<u32> = ps::container_addresses(&nl).await?;
        let used = addrs.iter().find(|cidr| assigned.contains(&cidr.addr));
        if used.is_none() || tokio::time::Instant::now() >= deadline {
            return Ok(used.copied());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Returns whether the text is a Docker container ID, or a prefix of at least 12 digits.
fn is_id_or_prefix(text: &str) -> bool {
    text.len() >= 12 && text.bytes().all(|b| b.is_ascii_hexdigit())
}

impl MissingContainer {
    /// Finds a missing container by the name that the user gave; `error` is the reason why the container was not found.
    /// Returns `None` if the error does not mean that the container is gone, or if the daemon cannot be reached.
    ///
    /// # Errors
    /// If a process still uses the container's interface.
    pub async fn find(context: &Context, text: &str, error: &NetError) -> Result<Option<Self>, Failure> {
        let client = context.env.client();
        let Ok(owners) = client.request("GET", "/ip", &[]).await else {
            return Ok(None);
        };
        // Without IPAM no container owns addresses.
        let owners: Owners = serde_json::from_str(&owners.body).unwrap_or_default();
        let id = match error {
            NetError::NoNamespace { .. } => text.strip_prefix("netns:").map(netns_id_text),
            NetError::NoProcess(_) => {
                let path = format!("/vanished/{}", segment(text));
                let known = client.request("GET", &path, &[]).await.ok();
                let known = known.filter(|reply| reply.status == 200);
                Some(known.map_or_else(|| text.to_owned(), |reply| reply.body))
            }
            NetError::Inspect { .. } | NetError::NoDocker { .. } if is_id_or_prefix(text) => {
                let found = owners.ids().find(|id| id.starts_with(text));
                found.map(str::to_owned)
            }
            _ => None,
        };
        let Some(id) = id else { return Ok(None) };
        let addrs = owners.addresses_of(&id);
        if let Some(used) = address_in_use(&addrs).await? {
            let text = format!(
                "{error}; but a process still uses the container's interface with {used}: see 'weave ps'"
            );
            return Err(Failure::new(1, text));
        }
        Ok(Some(Self { id, addrs }))
    }

    /// Releases the container's addresses and names.
    pub async fn release(&self, context: &Context) -> Outcome {
        if !self.addrs.is_empty() {
            let path = format!("/ip/{}", segment(&self.id));
            context.env.client().call("DELETE", &path, &[]).await?;
        }
        self.remove_names(context, &[], None).await
    }

    /// Removes the container's DNS records that match. Empty `addresses`, or no `fqdn`, match all records.
    pub async fn remove_names(&self, context: &Context, addresses: &[IpAddr], fqdn: Option<&str>) -> Outcome {
        let names = Names::for_owner(context, &self.id);
        if addresses.is_empty() {
            return names.remove(None, fqdn).await;
        }
        for address in addresses {
            names.remove(Some(*address), fqdn).await?;
        }
        Ok(())
    }
}
