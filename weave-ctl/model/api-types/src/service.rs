//! Ways into the weave network through this host: its addresses there, and the services of `weave
//! service` (docs/reference/services.md).

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::v1::services::ServiceKind;

/// Address that this host has on the weave bridge (control.md 7.4).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct HostAddress {
    /// Address with its prefix length.
    pub address: String,
    /// Any of `service`, `gateway` and `expose`.
    pub uses: Vec<String>,
    /// Description of who reaches containers through the address.
    pub admits: String,
}

impl HostAddress {
    /// Returns whether the address equals `ip`, ignoring the prefix length.
    #[must_use]
    pub fn is(&self, ip: IpAddr) -> bool {
        self.address.starts_with(&format!("{ip}/"))
    }

    /// Returns whether [`Self::uses`] has this name.
    #[must_use]
    pub fn has_use(&self, name: &str) -> bool {
        self.uses.iter().any(|own| own == name)
    }
}

/// Exported, imported or routed port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct ServiceStatus {
    pub kind: ServiceKind,
    /// Port as `weave service remove` accepts it.
    pub listen: String,
    /// One item for each address of each target, and one for each target without an address.
    pub targets: Vec<TargetStatus>,
    /// Reasons why the service does not accept clients.
    pub errors: Vec<String>,
    /// Advice about a service that works.
    pub notes: Vec<String>,
}

/// Server behind a service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "PascalCase")]
pub struct TargetStatus {
    /// Target as the user gave it: `HOST:PORT`.
    pub name: String,
    /// Address to which `name` resolved.
    #[schema(value_type = Option<String>)]
    pub address: Option<SocketAddr>,
    /// Whether the address has been probed.
    pub checked: bool,
    /// Reason why the target is down.
    pub down: Option<String>,
    /// Protocols (`tcp`, `udp`) for which the server sees the real source addresses of clients on other machines.
    pub sees_client: BTreeSet<String>,
}

impl TargetStatus {
    /// Returns the target's name, followed by its resolved IP address if the name is a host name.
    #[must_use]
    pub fn title(&self) -> String {
        match self
            .address
            .filter(|address| address.to_string() != self.name)
        {
            Some(address) => format!("{} ({})", self.name, address.ip()),
            None => self.name.clone(),
        }
    }
}

impl ServiceStatus {
    /// Returns one line for each error and each target that is down.
    pub fn problems(&self) -> impl Iterator<Item = String> {
        let down = self.targets.iter().filter_map(|target| {
            Some(format!(
                "{} is down: {}",
                target.title(),
                target.down.as_ref()?
            ))
        });

        self.errors
            .iter()
            .cloned()
            .chain(down)
            .map(|problem| format!("{} {}: {problem}", self.kind, self.listen))
    }
}
