//! Builds the report for `/report`, `/status` and `/metrics`. It starts with the node's report, and
//! each other part of the daemon adds its own state.

use std::sync::Arc;
use std::time::Instant;

use nix::sys::resource::{Resource, getrlimit};
use weave_api_types::{Notice, Report};
use weave_dns_server::server::{PORT, REDIRECTED_PORT};
use weave_node::{ReportDetail, RequestError};
use weave_node_handle::NodeHandle;
use weave_process::problems::{self, Problem};
use weave_reconciler::HostHandle;
use weave_services::Services;

use crate::inventory::InventoryKeeper;
use crate::option_warnings::absent_addresses;
use crate::options::LaunchOptions;

/// Parts that the report describes.
pub(crate) struct Reporter {
    pub(crate) options: LaunchOptions,
    pub(crate) started: Instant,
    /// Number of consecutive starts after a crash.
    pub(crate) restarts: u32,
    pub(crate) standby: crate::standby::StandbyLink,
    pub(crate) watchdog: crate::watchdog::Watchdog,
    pub(crate) port_conflicts: crate::start::PortConflicts,
    pub(crate) node: NodeHandle,
    pub(crate) host: HostHandle,
    pub(crate) inventory: Arc<InventoryKeeper>,
    pub(crate) services: Services,
    pub(crate) endpoints: weave_endpoints::Endpoints,
    pub(crate) docker: weave_docker::service::DockerServiceStatus,
    pub(crate) dns: Option<weave_dns_server::server::DnsServerHandle>,
}

impl Reporter {
    /// Returns why WeaveDNS is not at its preferred port.
    fn dns_port_fallback(&self) -> Option<String> {
        let chosen = self.options.dns.as_ref()?.redirected_port?;
        let address = self
            .dns
            .as_ref()?
            .addresses()
            .into_iter()
            .find(|address| address.port() != REDIRECTED_PORT)?;

        let occupied = if address.port() == PORT {
            chosen
        } else {
            REDIRECTED_PORT
        };
        Some(format!(
            "WeaveDNS has bound {address}, because another process had port {occupied}. Stop that process, and run 'weave restart'"
        ))
    }

    pub(crate) async fn report(&self, detail: ReportDetail) -> Result<Report, RequestError> {
        let mut report = self.host.complete(self.node.report(detail).await?).await?;
        report.services = self.services.status();
        self.docker.fill(&mut report);

        report
            .notices
            .extend(self.inventory.lost().into_iter().map(Notice::Lost));
        let not_isolated = self.endpoints.not_isolated().into_iter();
        report.notices.extend(not_isolated.map(Notice::NotIsolated));

        let problems = problems::all();
        report
            .notices
            .extend(self.endpoints.degraded(&problems).await);

        if let (Some(dns), Some(server), Some(options)) =
            (&mut report.dns, &self.dns, &self.options.dns)
        {
            dns.upstream = server.upstream();
            dns.address = server.address().to_string();
            dns.ttl = options.ttl;
            dns.sockets = server.addresses();
            dns.taken = server.taken_addresses();
            let counts = server.counts().named();
            dns.queries = counts.map(|(how, count)| (how.to_owned(), count)).into();
        }

        let process = report.process.get_or_insert_default();
        process.pid = std::process::id();
        process.restarts = self.restarts;
        process.uptime_seconds = self.started.elapsed().as_secs();
        process.data_dir = self.options.paths.data_dir.display().to_string();
        process.open_files = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
        process.open_files_limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(0, |(soft, _)| soft);

        process.problems.extend(
            absent_addresses(&self.options)
                .iter()
                .map(ToString::to_string),
        );
        process.problems.extend(self.standby.failure());
        process.problems.extend(self.watchdog.failure());
        process.problems.extend(self.dns_port_fallback());
        process.problems.extend(self.port_conflicts.describe());
        process.problems.extend(self.options.file_error.clone());

        for problem in problems {
            match problem {
                Problem::Notice(notice) | Problem::Passing(notice, _) => {
                    report.notices.insert(notice);
                }
                Problem::Failure(text) => process.problems.push(text),
                Problem::Timeout { error, .. } => process.problems.push(error.to_string()),
                Problem::Degraded { .. } => {}
            }
        }

        Ok(report)
    }
}
