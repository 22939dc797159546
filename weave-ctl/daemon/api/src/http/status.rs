//! Routes that only read: status pages, the report and metrics (control.md 3.2).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, StatusCode};
use axum::response::Response;
use axum::routing::get;
use futures_util::future::BoxFuture;
use weave_api_types::Report;
use weave_node::{Detail, RequestError};

use super::params::{Params, wants_json};
use super::reply;
use super::routes::{RouteResult, bad_request};
use crate::metrics;
use crate::status::Page;
use crate::template::{self, TemplateError};

/// Source of the routes that only read. Cheap to clone.
#[derive(Clone)]
pub struct Status {
    /// Returns the report.
    pub report: Arc<dyn Fn(Detail) -> BoxFuture<'static, Result<Report, RequestError>> + Send + Sync>,
    /// Whether the daemon has started completely; until then the status pages have code 503.
    pub is_ready: Arc<AtomicBool>,
    /// Whether a Kubernetes node has its address and has reached the others.
    pub joined: tokio::sync::watch::Receiver<Readiness>,
}

/// Success, or the reason why the host is not ready for containers.
pub type Readiness = Result<(), String>;

/// Answers the readiness probe: whether this host can attach a container now.
async fn ready(State(source): State<Status>) -> RouteResult {
    let report = (source.report)(Detail::Metrics).await?;
    let cannot_allocate = report
        .ipam
        .is_some_and(|ipam| ipam.withheld || ipam.entries.is_empty());
    let reasons = [
        (!source.is_ready.load(Ordering::Acquire)).then(|| "weave is starting".to_owned()),
        source.joined.borrow().clone().err(),
        report.process.and_then(|process| process.disk_failure()),
        report.policy.and_then(|policy| policy.trouble),
        cannot_allocate
            .then(|| "this host cannot allocate addresses yet: see 'weave status ipam'".to_owned()),
    ];
    Ok(match reasons.into_iter().flatten().next() {
        Some(why) => reply::body(StatusCode::SERVICE_UNAVAILABLE, reply::TEXT, why + "\n"),
        None => reply::text("ready\n"),
    })
}

pub(super) fn routes() -> Router<Status> {
    let mut router = Router::new()
        .route("/ready", get(ready))
        .route("/report", get(report))
        .route("/metrics", get(metrics));
    for (path, page) in Page::ALL {
        let answer = move |State(source): State<Status>, headers: HeaderMap, params: Params| async move {
            status(source, page, wants_json(&headers), params.is_true("aligned")).await
        };
        router = router.route(path, get(answer));
    }
    router
}

async fn status(source: Status, page: Page, json: bool, aligned: bool) -> RouteResult {
    let report = (source.report)(Detail::All).await?;
    let (kind, text) = if json {
        let value = page.json(&report).map(|value| format!("{value:#}\n"));
        (reply::JSON, value)
    } else {
        (reply::TEXT, page.render(&report, aligned))
    };
    let Some(text) = text else {
        return Ok(template_failed());
    };
    let code = match source.is_ready.load(Ordering::Acquire) {
        true => StatusCode::OK,
        false => StatusCode::SERVICE_UNAVAILABLE,
    };
    Ok(reply::body(code, kind, text))
}

async fn report(State(source): State<Status>, headers: HeaderMap, params: Params) -> RouteResult {
    if wants_json(&headers) {
        let json = (source.report)(Detail::All).await?.to_json();
        return Ok(reply::json(json.map_err(RequestError::internal)?));
    }
    let [format] = &params.all("format")[..] else {
        return Err(bad_request("error: must supply one format parameter").into());
    };
    let (format, report) = (format.to_string(), (source.report)(Detail::All).await?);
    // A template may take long to render, and must not block the threads that run the mesh.
    let render = move || report.to_json().map(|json| template::render(&format, &json));
    let Ok(Ok(rendered)) = tokio::task::spawn_blocking(render).await else {
        return Ok(template_failed());
    };
    Ok(match rendered {
        Ok(text) => reply::text(text),
        Err(e @ (TemplateError::Parse { .. } | TemplateError::Lex { .. })) => reply::bad_request(e),
        Err(e) => {
            tracing::debug!("cannot render the report template: {e}");
            template_failed()
        }
    })
}

pub(super) async fn metrics(State(source): State<Status>) -> RouteResult {
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    let report = (source.report)(Detail::Metrics).await?;
    Ok(reply::body(StatusCode::OK, kind, metrics::render(&report)))
}

pub(super) async fn proxy_addresses(State(source): State<Status>) -> RouteResult {
    let proxy = (source.report)(Detail::Metrics).await?.proxy;
    let lines = proxy.map(|proxy| String::from_iter(proxy.addresses.iter().map(|a| format!("{a}\n"))));
    Ok(reply::optional(lines))
}

fn template_failed() -> Response {
    let text = "error during template execution";
    reply::error(StatusCode::INTERNAL_SERVER_ERROR, text)
}
