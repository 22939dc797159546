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
use weave_http::reply::{self, wants_json};
use weave_node::{ReportDetail, RequestError};

use super::params::Params;
use super::{RouteResult, bad_request};
use crate::status::{PageLayout, StatusPage};
use crate::template::{self, RenderError};

/// Returns the daemon's report.
pub type ReportSource =
    Arc<dyn Fn(ReportDetail) -> BoxFuture<'static, Result<Report, RequestError>> + Send + Sync>;

/// Source of the routes that only read. Cheap to clone.
#[derive(Clone)]
pub struct StatusSource {
    /// Returns the report.
    pub report: ReportSource,
    /// Whether the daemon has started completely; until then the status pages have code 503.
    pub is_ready: Arc<AtomicBool>,
}

pub(super) fn routes() -> Router<StatusSource> {
    let mut router = Router::new().route("/report", get(report));
    for (path, page) in StatusPage::ALL {
        router =
            router.route(
                path,
                get(
                    move |State(source): State<StatusSource>,
                          headers: HeaderMap,
                          params: Params| async move {
                        status(source, page, &headers, &params).await
                    },
                ),
            );
    }
    router
}

async fn status(
    source: StatusSource,
    page: StatusPage,
    headers: &HeaderMap,
    params: &Params,
) -> RouteResult {
    let report = (source.report)(ReportDetail::All).await?;
    let (kind, text) = if wants_json(headers) {
        let value = page.json(&report).map(|value| format!("{value:#}\n"));
        (reply::JSON, value)
    } else {
        let layout = if params.is_true("aligned") {
            PageLayout::Aligned
        } else {
            PageLayout::Fixed
        };
        (reply::TEXT, page.render(&report, layout))
    };
    let Some(text) = text else {
        return Ok(template_failed());
    };

    let code = if source.is_ready.load(Ordering::Acquire) {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    Ok(reply::body(code, kind, text))
}

async fn report(
    State(source): State<StatusSource>,
    headers: HeaderMap,
    params: Params,
) -> RouteResult {
    if wants_json(&headers) {
        let json = (source.report)(ReportDetail::All).await?.to_json();
        return Ok(reply::json(json.map_err(RequestError::internal)?));
    }

    let [format] = &params.all("format")[..] else {
        return Err(bad_request("error: must supply one format parameter").into());
    };
    let format = format.clone();
    let report = (source.report)(ReportDetail::All).await?;

    // A template may take long to render, and must not block the threads that run the mesh.
    let rendering = tokio::task::spawn_blocking(move || {
        report
            .to_json()
            .map(|json| template::render(&format, &json))
    });
    let Ok(Ok(rendered)) = rendering.await else {
        return Ok(template_failed());
    };

    Ok(match rendered {
        Ok(text) => reply::text(text),
        Err(e @ RenderError::Syntax { .. }) => reply::bad_request(e),
        Err(error) => {
            tracing::debug!(%error, "cannot render the report template");
            template_failed()
        }
    })
}

pub(super) async fn metrics(source: StatusSource, render: fn(&Report) -> String) -> RouteResult {
    let kind = HeaderValue::from_static("text/plain; version=0.0.4; charset=utf-8");
    let report = (source.report)(ReportDetail::Metrics).await?;
    Ok(reply::body(StatusCode::OK, kind, render(&report)))
}

pub(super) async fn proxy_addresses(State(source): State<StatusSource>) -> RouteResult {
    let proxy = (source.report)(ReportDetail::Metrics).await?.proxy;
    let lines = proxy.map(|proxy| {
        proxy
            .addresses
            .iter()
            .map(|address| format!("{address}\n"))
            .collect::<String>()
    });
    Ok(reply::optional(lines))
}

fn template_failed() -> Response {
    let text = "error during template execution";
    reply::error(StatusCode::INTERNAL_SERVER_ERROR, text)
}
