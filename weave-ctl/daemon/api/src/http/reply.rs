//! Responses with the headers and line ends of control.md 3.1.

use axum::http::header::{CONTENT_TYPE, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};

use weave_node::RequestError;

/// Content type of plain text.
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// Content type of JSON.
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Creates a response with a body. An empty body has no content type.
pub(crate) fn body(status: StatusCode, kind: HeaderValue, text: String) -> Response {
    let kind = (!text.is_empty()).then_some([(CONTENT_TYPE, kind)]);
    (status, kind, axum::body::Body::from(text)).into_response()
}

/// Creates a response with status 200 and a text.
pub(crate) fn text(text: impl Into<String>) -> Response {
    body(StatusCode::OK, TEXT, text.into())
}

/// Creates a response with status 200 and JSON.
pub(crate) fn json(text: String) -> Response {
    body(StatusCode::OK, JSON, text)
}

/// Creates a response with a text, or with status 404 if there is none.
pub(crate) fn optional(value: Option<impl ToString>) -> Response {
    value.map_or_else(not_found, |value| text(value.to_string()))
}

/// Creates a response with status 204.
pub(crate) fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Creates an error response: the text and a newline.
pub(crate) fn error(status: StatusCode, text: impl std::fmt::Display) -> Response {
    let mut response = body(status, TEXT, format!("{text}\n"));
    let nosniff = HeaderValue::from_static("nosniff");
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// Creates a response with status 400.
pub(crate) fn bad_request(text: impl std::fmt::Display) -> Response {
    error(StatusCode::BAD_REQUEST, text)
}

/// Creates a response with status 404.
pub(crate) fn not_found() -> Response {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Failed request, as a response.
pub(super) struct Failure(RequestError);

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        Self(error)
    }
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        match self.0 {
            RequestError::BadRequest(text) => bad_request(text),
            RequestError::Internal(text) => error(StatusCode::INTERNAL_SERVER_ERROR, text),
            RequestError::Cancelled => text("cancelled"),
            // The next daemon may answer.
            RequestError::Stopping => (
                [(RETRY_AFTER, "1")],
                error(StatusCode::SERVICE_UNAVAILABLE, self.0),
            )
                .into_response(),
            RequestError::NotSaved(_) => error(StatusCode::SERVICE_UNAVAILABLE, self.0),
        }
    }
}
