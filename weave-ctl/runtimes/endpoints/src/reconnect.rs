//! Reconnects a container on request, for `weave doctor --fix`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use weave_api_types::operation;
use weave_api_types::v1::{Access, Route};

use crate::{Endpoints, Error};

/// Puts a container's port back into the bridge once its rules are in force. The daemon also does that by itself, a few seconds later.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ReconnectPort {
    /// Name of the host end of the container's interface.
    pub port: String,
}
operation!(ReconnectPort => ReconnectedPort, Route::post("/v1/endpoints/reconnect", Access::Root));

/// Port whose rules are in force.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ReconnectedPort {
    /// Warnings for the user.
    pub notes: Vec<String>,
}

impl Endpoints {
    /// Asks the owner of the ports to open one.
    ///
    /// # Errors
    /// If there is no such port, or its rules cannot be enforced.
    pub async fn reconnect(&self, request: ReconnectPort) -> Result<ReconnectedPort, Error> {
        let notes = self.control().host.reconnect(&request.port).await?;
        Ok(ReconnectedPort { notes })
    }
}
