//! Interfaces of containers, for commands and for the CNI plugin. Only root may use these routes,
//! because the daemon opens the namespaces and files that a request names.

use std::sync::Arc;

use axum::http::StatusCode;
use axum::response::Response;
use serde_json::json;
use weave_api_types::v1::{Access, Error, Route};
use weave_endpoints::command::{Attach, Changed, Detach, Find, Found, Name, Named};
use weave_http::reply;

use super::AdmittedRequest;
use super::host::HostApiState;
use super::openapi::{ApiDescription, json_body};

/// Route of the CNI plugin. Its body limit is high, because a request may list all containers of
/// the host.
pub(super) const CNI: Route = Route::post("/v1/cni", Access::Root).with_body_limit(16 << 20);

pub(super) async fn find(host: Arc<HostApiState>, request: Find) -> Result<Found, Error> {
    let records = host.endpoints.find(&request.target).await?;
    Ok(Found { records })
}

pub(super) async fn attach(host: Arc<HostApiState>, request: Attach) -> Result<Changed, Error> {
    Ok(host.endpoints.attach(request).await?)
}

pub(super) async fn detach(host: Arc<HostApiState>, request: Detach) -> Result<Changed, Error> {
    Ok(host.endpoints.detach(request).await?)
}

pub(super) async fn name(host: Arc<HostApiState>, request: Name) -> Result<Named, Error> {
    let is_known = host.endpoints.name(request).await?;
    Ok(Named { is_known })
}

/// Executes a call from the CNI plugin. The response is in the runtime's own format, without this
/// API's envelope, because the plugin has no JSON parser and prints it unchanged.
pub(super) async fn run_cni(
    host: Arc<HostApiState>,
    call: AdmittedRequest,
) -> Result<Response, Error> {
    let process = call.process.map(|process| process.0);
    Ok(match host.cni.run(&call.body, process).await {
        Ok(result) if result.is_empty() => reply::no_content(),
        Ok(result) => reply::json(result),
        Err(refusal) => reply::body(StatusCode::UNPROCESSABLE_ENTITY, reply::JSON, refusal.json),
    })
}

pub(super) fn describe_cni(description: &mut ApiDescription) {
    let object = json!({"type": "object"});
    let operation = json!({
        "operationId": "RunPlugin",
        "description": "Executes a call of the CNI or netavark plugin.",
        "requestBody": {
            "description": "Variables as NUL-terminated `NAME=VALUE`, one more NUL, then standard input.",
            "required": true,
            "content": {"application/octet-stream": {"schema": {"type": "string", "format": "binary"}}},
        },
        "responses": {
            "200": json_body("Result, as CNI or netavark defines it.", &object),
            "204": {"description": "Success without a result."},
            "422": json_body("Error, as CNI or netavark defines it.", &object),
        },
    });
    description.route(CNI, operation);
}
