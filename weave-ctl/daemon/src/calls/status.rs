//! API calls for status pages, the report and metrics.

use std::sync::atomic::Ordering;

use weave_api::backend::BackendError;
use weave_api::http::status::{Detail, StatusCalls};
use weave_report::Report;

use super::send;
use crate::event::CallPhase;
use crate::handle::Handle;

impl StatusCalls for Handle {
    async fn report(&self, detail: Detail) -> Result<Report, BackendError> {
        let response = self.ask_at(CallPhase::AtOnce, move |daemon, answer| {
            send(answer, Ok(daemon.report(detail)))
        });
        let policy = self.policy_report().await?;
        let mut report = response.await?;
        self.docker_status.fill(&mut report);
        Ok(Report {
            policy,
            services: self.services.status(),
            ..report
        })
    }

    fn proxy_addresses(&self) -> Option<Vec<String>> {
        self.docker_status.proxy_addresses()
    }

    fn ready(&self) -> bool {
        self.ready.load(Ordering::Acquire)
    }
}
