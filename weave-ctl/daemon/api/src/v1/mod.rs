//! Routes under `/v1` (docs/reference/api.md).
//!
//! Every route is added through [`ApiRoutes`], which checks the caller's access before reading the
//! body, and records the route for the OpenAPI description. Neither step can therefore be
//! forgotten.

pub(crate) mod cluster;
mod endpoints;
pub(crate) mod health;
pub(crate) mod host;
mod networks;
mod openapi;
mod policy;
mod replicas;

use std::time::Duration;

use axum::body::Bytes;
use axum::extract::{Request, State};
use axum::http::HeaderValue;
use axum::http::header::ALLOW;
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use axum::{Json, Router};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use openapi::{ApiDescription, Describe};
use weave_api_types::v1::{Access, Error, ErrorCode, Method, Operation, Route};
use weave_http::{CallerProcess, reply};

/// Time limit for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Request that has passed the checks of its route.
struct AdmittedRequest {
    body: Bytes,
    process: Option<CallerProcess>,
}

/// Type-erased handler, so that axum's generic code is compiled once per state type instead of once
/// per route.
type Handler<S> = std::sync::Arc<
    dyn Fn(S, AdmittedRequest) -> BoxFuture<'static, Result<Response, Error>> + Send + Sync,
>;

/// Routes whose handlers share the state `S`.
pub(crate) struct ApiRoutes<S> {
    handlers: Vec<(Route, Handler<S>)>,
    descriptions: Vec<Describe>,
}

impl<S: Clone + Send + Sync + 'static> ApiRoutes<S> {
    fn new() -> Self {
        Self {
            handlers: Vec::new(),
            descriptions: Vec::new(),
        }
    }

    /// Adds the route of the operation that `handler` takes.
    fn with<O, F>(self, handler: fn(S, O) -> F) -> Self
    where
        O: Operation,
        F: Future<Output = Result<O::Response, Error>> + Send + 'static,
    {
        self.with_raw(
            O::ROUTE,
            ApiDescription::operation::<O>,
            move |state, request| async move {
                let operation = parse(&request.body)?;
                Ok(Json(handler(state, operation).await?).into_response())
            },
        )
    }

    /// Adds a route whose bodies have a format that is defined elsewhere.
    fn with_raw<F>(
        mut self,
        route: Route,
        describe: Describe,
        handler: impl Fn(S, AdmittedRequest) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Response, Error>> + Send + 'static,
    {
        let boxed = move |state, request| handler(state, request).boxed();
        self.handlers.push((route, std::sync::Arc::new(boxed)));
        self.descriptions.push(describe);
        self
    }

    pub(crate) fn into_router(self, state: S) -> Router {
        let mut router = Router::new();
        for (route, handler) in self.handlers {
            let answer = move |State(state), request| async move {
                let result = match admit(route, request).await {
                    Ok(admitted) => handler(state, admitted).await,
                    Err(error) => Err(error),
                };
                result.unwrap_or_else(|error| refuse(route, &error))
            };
            router = router.route(route.path, any(answer));
        }
        router.with_state(state)
    }
}

fn refuse(route: Route, error: &Error) -> Response {
    let mut response = reply::json_error(error);
    if error.code == ErrorCode::MethodNotAllowed {
        response
            .headers_mut()
            .insert(ALLOW, HeaderValue::from_static(route.method.as_str()));
    }
    response
}

/// Checks the caller and the method, and reads the body.
async fn admit(route: Route, request: Request) -> Result<AdmittedRequest, Error> {
    let access = request.extensions().get::<Access>();
    if access.is_none_or(|access| *access < route.access) {
        return Err(ErrorCode::Forbidden.error(match route.access {
            Access::Root => "only root may run the CNI plugin, or attach containers".to_owned(),
            Access::Operator => weave_http::operator_advice(),
            Access::Reader => "the caller is unknown".to_owned(),
        }));
    }

    let method = route.method.as_str();
    if request.method() != method {
        return Err(ErrorCode::MethodNotAllowed.error(format!("this route takes only {method}")));
    }

    let process = request.extensions().get().copied();
    let limit = route.body_limit;
    let body = Limited::new(request.into_body(), limit).collect();
    match tokio::time::timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => Ok(AdmittedRequest {
            body: body.to_bytes(),
            process,
        }),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            Err(ErrorCode::TooLarge.error(format!("the request is larger than {limit} bytes")))
        }
        Ok(Err(error)) => Err(invalid(error)),
        Err(_) => Err(ErrorCode::RequestTimeout.error("the request did not arrive in time")),
    }
}

fn parse<O: Operation>(body: &[u8]) -> Result<O, Error> {
    let json = match O::ROUTE.method {
        Method::Get => b"null",
        // Require an object, because serde would also deserialize a struct from an array.
        Method::Post if body.trim_ascii_start().starts_with(b"{") => body,
        Method::Post => return Err(invalid("the body must be a JSON object")),
    };

    match serde_json::from_slice(json) {
        Ok(operation) => Ok(operation),
        // Hide the parser's message, which could quote the secret.
        Err(_) if O::ROUTE.is_secret => Err(invalid("the body does not match the schema")),
        Err(error) => Err(invalid(error)),
    }
}

fn invalid(why: impl std::fmt::Display) -> Error {
    ErrorCode::InvalidRequest.error(format!("invalid request: {why}"))
}

fn rejected(why: impl std::fmt::Display) -> Error {
    ErrorCode::Rejected.error(why)
}

#[cfg(test)]
mod tests {
    use axum::body::Body;

    use super::*;

    #[tokio::test]
    async fn each_route_needs_its_access() {
        let mut routes: Vec<_> = host::routes()
            .handlers
            .iter()
            .map(|(route, _)| *route)
            .collect();
        routes.extend(cluster::routes().handlers.iter().map(|(route, _)| *route));
        routes.extend(health::routes().handlers.iter().map(|(route, _)| *route));

        for route in routes {
            let needed = match route.path {
                "/v1/ready" | "/v1/networks" | "/v1/paths" | "/v1/services"
                | "/v1/openapi.json" => Access::Reader,
                path if path == "/v1/cni" || path.starts_with("/v1/endpoints/") => Access::Root,
                _ => Access::Operator,
            };

            for access in [
                None,
                Some(Access::Reader),
                Some(Access::Operator),
                Some(Access::Root),
            ] {
                let mut request = Request::new(Body::empty());
                if let Some(access) = access {
                    request.extensions_mut().insert(access);
                }

                let result = admit(route, request).await;
                let is_refused = result.is_err_and(|error| error.code == ErrorCode::Forbidden);
                assert_eq!(is_refused, access < Some(needed), "{route:?} {access:?}");
            }
        }
    }
}
