//! Read-only routes, which are also served on the status listener.

use std::sync::atomic::Ordering;

use tokio::sync::watch;
use weave_api_types::v1::paths::{ListPaths, PathList};
use weave_api_types::v1::services::{ListServices, ServiceList};
use weave_api_types::v1::{CheckReady, Done, Error, ErrorCode};
use weave_compat::http::StatusSource;
use weave_node::ReportDetail;

use super::{ApiRoutes, openapi};

/// Success, or the reason why the host is not ready for containers.
pub type Readiness = Result<(), String>;

/// State of the routes that only read. Cheap to clone.
#[derive(Clone)]
pub struct HealthState {
    pub status: StatusSource,
    /// Whether a Kubernetes node has its address and has reached the others.
    pub joined: watch::Receiver<Readiness>,
}

pub(crate) fn routes() -> ApiRoutes<HealthState> {
    ApiRoutes::new()
        .with(ready)
        .with(paths)
        .with(services)
        .with_raw(openapi::ROUTE, openapi::describe, openapi::serve)
}

async fn ready(health: HealthState, _: CheckReady) -> Result<Done, Error> {
    let report = (health.status.report)(ReportDetail::Metrics).await?;
    let is_starting = !health.status.is_ready.load(Ordering::Acquire);
    let restoring = report.restore().map(ToString::to_string);
    let cannot_allocate = report
        .ipam
        .is_some_and(|ipam| ipam.withheld || (ipam.entries.is_empty() && !ipam.can_create_ring));

    let reasons = [
        is_starting.then(|| "weave is starting".to_owned()),
        restoring,
        health.joined.borrow().clone().err(),
        report.process.and_then(|process| process.disk_failure()),
        report.policy.and_then(|policy| policy.failure),
        cannot_allocate.then(|| {
            "this host cannot allocate addresses yet: it waits for other hosts; see 'weave status'".to_owned()
        }),
    ];
    match reasons.into_iter().flatten().next() {
        Some(why) => Err(ErrorCode::NotReady.error(why)),
        None => Ok(Done {}),
    }
}

async fn paths(health: HealthState, _: ListPaths) -> Result<PathList, Error> {
    let hosts = (health.status.report)(ReportDetail::Metrics)
        .await?
        .router
        .paths;
    Ok(PathList { hosts })
}

async fn services(health: HealthState, _: ListServices) -> Result<ServiceList, Error> {
    let services = (health.status.report)(ReportDetail::All).await?.services;
    Ok(ServiceList { services })
}
