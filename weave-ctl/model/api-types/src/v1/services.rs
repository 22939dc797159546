//! Exported, imported and routed ports (control.md 7.6).

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::{Access, Done, Route};
use crate::operation;
use crate::service::{ServiceStatus, TargetStatus};

/// Direction of a service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServiceKind {
    /// From other machines to containers.
    Export,
    /// From containers to other machines.
    Import,
    /// From other machines to the import of another host.
    Route,
}

impl fmt::Display for ServiceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Export => "export",
            Self::Import => "import",
            Self::Route => "route",
        })
    }
}

/// Adds a service. The host needs an address with the purpose `service`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct AddService {
    pub kind: ServiceKind,
    /// Port on this host: `[INTERFACE: or ADDRESS:]PORT[/PROTOCOL]`.
    #[schema(examples("8080/tcp"))]
    pub listen: String,
    /// Servers, each as `HOST:PORT`.
    #[schema(examples(json!(["10.32.0.1:80"])))]
    pub targets: Vec<String>,
    /// Whether the daemon probes the targets.
    pub check: bool,
    /// Whether targets always see this host's address instead of the client's.
    pub masquerade: bool,
}
operation!(AddService => Done, Route::post("/v1/services/add", Access::Operator));

/// Replaces the targets of a service.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BindService {
    /// Port on this host: `[INTERFACE: or ADDRESS:]PORT[/PROTOCOL]`.
    #[schema(examples("8080/tcp"))]
    pub listen: String,
    /// Servers, each as `HOST:PORT`.
    #[schema(examples(json!(["10.32.0.1:80"])))]
    pub targets: Vec<String>,
}
operation!(BindService => Done, Route::post("/v1/services/bind", Access::Operator));

/// Removes a service, and ends its connections.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct RemoveService {
    /// Port on this host: `[INTERFACE: or ADDRESS:]PORT[/PROTOCOL]`.
    #[schema(examples("8080/tcp"))]
    pub listen: String,
}
operation!(RemoveService => Done, Route::post("/v1/services/remove", Access::Operator));

/// Lists the services of this host.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ListServices;
operation!(ListServices => ServiceList, Route::get("/v1/services", Access::Reader));

/// Services, with the same keys as in the report.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ServiceList {
    pub services: Vec<ServiceStatus>,
}

impl fmt::Display for ServiceList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let listen_width = self
            .services
            .iter()
            .map(|service| service.listen.len())
            .max()
            .unwrap_or(0);
        let target_width = self
            .services
            .iter()
            .flat_map(|service| &service.targets)
            .map(|target| target.title().len())
            .max()
            .unwrap_or(0);

        for service in &self.services {
            let start = format!("{:6} {:listen_width$}", service.kind, service.listen);
            for target in &service.targets {
                writeln!(
                    f,
                    "{start} -> {:target_width$}  {}",
                    target.title(),
                    state(target)
                )?;
            }
            for error in &service.errors {
                writeln!(f, "{start} error: {error}")?;
            }
            for note in &service.notes {
                writeln!(f, "{start} note: {note}")?;
            }
        }

        Ok(())
    }
}

fn state(target: &TargetStatus) -> String {
    let state = if target.checked { "up" } else { "unchecked" };
    let protocols: Vec<&str> = target.sees_client.iter().map(String::as_str).collect();

    match &target.down {
        Some(why) => format!("down: {why}"),
        None if protocols.is_empty() => format!("{state}, sees this host's address"),
        None => format!(
            "{state}, sees the client's address ({})",
            protocols.join(", ")
        ),
    }
}
