//! Helpers that build HTTP responses with the headers and trailing newlines that clients expect
//! (control.md 3.1).

use axum::http::header::{ACCEPT, CONTENT_TYPE, RETRY_AFTER, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use weave_api_types::v1::{self, ErrorCode};

/// Content type of plain text.
pub const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// Content type of JSON.
pub const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Creates a response with a body. An empty body has no content type.
pub fn body(status: StatusCode, kind: HeaderValue, text: String) -> Response {
    let kind = (!text.is_empty()).then_some([(CONTENT_TYPE, kind)]);
    (status, kind, axum::body::Body::from(text)).into_response()
}

/// Creates a response with status 200 and a text.
pub fn text(text: impl Into<String>) -> Response {
    body(StatusCode::OK, TEXT, text.into())
}

/// Creates a response with status 200 and JSON.
pub fn json(text: String) -> Response {
    body(StatusCode::OK, JSON, text)
}

/// Creates a response with the value as text, or with status 404 if `value` is `None`.
pub fn optional(value: Option<impl ToString>) -> Response {
    value.map_or_else(not_found, |value| text(value.to_string()))
}

/// Creates a response with status 204.
pub fn no_content() -> Response {
    StatusCode::NO_CONTENT.into_response()
}

/// Creates an error response: the text and a newline.
pub fn error(status: StatusCode, text: impl std::fmt::Display) -> Response {
    let mut response = body(status, TEXT, format!("{text}\n"));
    let nosniff = HeaderValue::from_static("nosniff");
    response
        .headers_mut()
        .insert(X_CONTENT_TYPE_OPTIONS, nosniff);
    response
}

/// Creates a response with status 400.
pub fn bad_request(text: impl std::fmt::Display) -> Response {
    error(StatusCode::BAD_REQUEST, text)
}

/// Creates a response with status 404.
pub fn not_found() -> Response {
    error(StatusCode::NOT_FOUND, "404 page not found")
}

/// Creates an error response of `/v1`.
pub fn json_error(error: &v1::Error) -> Response {
    let mut response = (status_of(error.code), axum::Json(error)).into_response();
    if matches!(
        error.code,
        ErrorCode::Stopping | ErrorCode::TooManyConnections
    ) {
        response
            .headers_mut()
            .insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    response
}

/// Creates an error response in the format of the path: JSON under `/v1`, and text elsewhere.
pub(crate) fn refusal(uri: &Uri, code: ErrorCode, text: &str) -> Response {
    if v1::contains(uri.path()) {
        json_error(&code.error(text))
    } else {
        error(status_of(code), text)
    }
}

fn status_of(code: ErrorCode) -> StatusCode {
    StatusCode::from_u16(code.status()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR)
}

/// Returns whether an `Accept` header is exactly `application/json`. Weave Net recognises no other
/// form either.
pub fn wants_json(headers: &HeaderMap) -> bool {
    headers.get_all(ACCEPT).iter().any(|value| value == JSON)
}
