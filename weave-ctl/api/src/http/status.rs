//! Routes that only read: status pages, the report and metrics (control.md 3.2).

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use axum::routing::get;
use weave_report::Report;

use super::params::{Params, wants_json};
use super::reply;
use super::routes::{RouteResult, bad_request, internal};
use crate::backend::{Backend, Call};
use crate::metrics;
use crate::status::Page;
use crate::template::{self, TemplateError};

/// Level of detail of a report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Detail {
    /// Complete report.
    All,
    /// Data for the metrics only. Leaves out the large parts: connections of other peers, routes, MAC addresses and
    /// names. These grow with the square of the number of peers, or with the number of containers in the cluster.
    Metrics,
}

/// Calls to the daemon about its status.
pub trait StatusCalls {
    /// Returns the data for `/status*`, `/report` and `/metrics`.
    fn report(&self, detail: Detail) -> impl Call<Report>;
    /// Returns the addresses of the Docker API proxy, or `None` if the proxy does not run.
    fn proxy_addresses(&self) -> Option<Vec<String>>;
    /// True once `/status` may answer with status 200.
    fn ready(&self) -> bool;
}

pub(super) fn routes<B: Backend>() -> Router<B> {
    let mut router = Router::new()
        .route("/report", get(report::<B>))
        .route("/metrics", get(metrics::<B>));
    for (path, page) in Page::ALL {
        let answer = move |State(backend): State<B>, headers: HeaderMap, params: Params| async move {
            status(backend, page, wants_json(&headers), params.is_true("aligned")).await
        };
        router = router.route(path, get(answer));
    }
    router
}

async fn status<B: Backend>(backend: B, page: Page, json: bool, aligned: bool) -> RouteResult {
    let report = backend.report(Detail::All).await?;
    let (kind, text) = if json {
        let value = page.json(&report).map(|value| format!("{value:#}\n"));
        (reply::JSON, value)
    } else {
        (reply::TEXT, page.render(&report, aligned))
    };
    let Some(text) = text else {
        return Ok(template_failed());
    };
    let code = if backend.ready() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    Ok(reply::body(code, kind, text))
}

async fn report<B: Backend>(State(backend): State<B>, headers: HeaderMap, params: Params) -> RouteResult {
    if wants_json(&headers) {
        return Ok(match backend.report(Detail::All).await?.to_json() {
            Ok(json) => reply::body(StatusCode::OK, reply::JSON, json),
            Err(e) => internal(e),
        });
    }
    let [format] = &params.all("format")[..] else {
        return Err(bad_request("error: must supply one format parameter"));
    };
    let (format, report) = (format.to_string(), backend.report(Detail::All).await?);
    // A template may take long to render, and must not block the threads that run the mesh.
    let render = move || report.to_json().map(|json| template::render(&format, &json));
    let Ok(Ok(rendered)) = tokio::task::spawn_blocking(render).await else {
        return Ok(template_failed());
    };
    Ok(match rendered {
        Ok(text) => reply::text(text),
        Err(e @ (TemplateError::Parse { .. } | TemplateError::Lex { .. })) => reply::bad_request(e),
        Err(e) => {
            tracing::info!("cannot render the report template: {e}");
            template_failed()
        }
    })
}

pub(super) async fn metrics<B: Backend>(State(backend): State<B>) -> RouteResult {
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    Ok(reply::body(
        StatusCode::OK,
        kind,
        metrics::render(&backend.report(Detail::Metrics).await?),
    ))
}

pub(super) async fn proxy_addresses<B: Backend>(State(backend): State<B>) -> Response {
    match backend.proxy_addresses() {
        Some(addresses) => reply::text(addresses.iter().map(|a| format!("{a}\n")).collect::<String>()),
        None => reply::not_found().await,
    }
}

fn template_failed() -> Response {
    reply::error(
        StatusCode::INTERNAL_SERVER_ERROR,
        "error during template execution",
    )
}
