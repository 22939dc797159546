//! What must hold in a simulation of containers.

use anyhow::{Context as _, Result, ensure};
use weave_names::containers::DnsClient;
use weave_names::entry::NameScope;
use weave_names::resolve::{LookupOutcome, OutsideRival, WantedName};

use super::Host;
use super::engine::{Attachment, Container, ContainerRun, EngineGeneration, Port};

/// The query that each container sends all the time.
const QUERY: WantedName<'static> = WantedName {
    head: b"\x02db",
    domain: b"\x05weave\x05local\0",
    is_inside: false,
    beside_docker: true,
    rival: OutsideRival::None,
};

impl Host {
    /// Checks each open port, and each container that can send packets. Runs after every happening.
    pub(super) fn check_always(&self) -> Result<()> {
        for container in &self.containers {
            if let Some(port) = container.port().filter(|port| port.is_up) {
                ensure!(
                    port.has_source_check
                        && port.has_isolation
                        && port.has_bandwidth_limit
                        && (port.has_filter || !self.has_rules()),
                    "the port of {} is up without its rules",
                    container.id
                );
                ensure!(
                    !self.must_ports_be_closed(),
                    "the port of {} is up without a lease",
                    container.id
                );
            }

            if let Some(run) = container.live_run()
                && let Some(port) = &run.port
            {
                self.check_interfaces(container, run, port)
                    .and_then(|()| self.check_names(container, run))
                    .with_context(|| format!("container {}", container.id))?;
            }
        }

        Ok(())
    }

    fn check_interfaces(
        &self,
        container: &Container,
        run: &ContainerRun,
        port: &Port,
    ) -> Result<()> {
        ensure!(
            port.is_labelled || !port.is_up || !container.is_sandbox,
            "a sandbox runs without its rules"
        );

        ensure!(
            container.obstacle().is_none(),
            "a sandbox with raw sockets was not refused"
        );

        // On a bridge, Docker's DNS server would send its queries from the host.
        ensure!(
            run.has_guard || !container.is_sandbox,
            "a sandbox runs without its guard"
        );

        let is_other_open = !run.has_guard && !run.is_other_filtered;
        ensure!(
            !(run.needs_protection && is_other_open),
            "a restricted or unknown container has an open interface"
        );

        let is_port_closed = port.is_up && !port.is_labelled && self.has_rules();
        ensure!(
            run.is_disturbed || !is_port_closed,
            "the rules of other containers have closed its port"
        );

        Ok(())
    }

    /// Checks that the name `db` never leads to another project.
    fn check_names(&self, container: &Container, run: &ContainerRun) -> Result<()> {
        // On a named network, Docker's server knows only containers that the client may reach by
        // name.
        let is_named = run.attachment == Attachment::Bridge;

        if !run.has_dns_redirect {
            let may_be_late = is_named && self.generation == EngineGeneration::Docker20;
            ensure!(
                run.is_disturbed || may_be_late,
                "Docker's DNS server, which knows no projects, gets its queries"
            );
            return Ok(());
        }

        match self.resolve(container, run) {
            Some((LookupOutcome::Missing, _)) => {
                let is_foreign = |other: &Container| {
                    other.project != container.project
                        && other
                            .live_run()
                            .is_some_and(|run| run.attachment == Attachment::Plugin)
                };

                ensure!(
                    is_named || !self.containers.iter().any(is_foreign),
                    "its query goes to Docker's DNS server, which has the name in another project"
                );
            }
            Some((_, scopes)) => {
                let own = NameScope::of(container.project);

                ensure!(
                    scopes.iter().all(|scope| *scope == own),
                    "its query leads to another project"
                );
            }
            None => {}
        }

        Ok(())
    }

    /// Returns the outcome of a container's query, with the projects of the answers; `None` while
    /// the query waits.
    fn resolve(
        &self,
        container: &Container,
        run: &ContainerRun,
    ) -> Option<(LookupOutcome, Vec<NameScope>)> {
        let daemon = self.daemon.as_ref()?;
        let client = if daemon.identified_servers.contains(&run.pid) {
            DnsClient::container(container.id.as_str())
        } else {
            DnsClient::Unknown
        };

        let mut answers = Vec::new();
        let outcome = daemon.zone.resolve(QUERY, client, &mut answers);
        let scopes = answers.into_iter().map(|answer| answer.scope).collect();

        (outcome != LookupOutcome::Undecided).then_some((outcome, scopes))
    }

    /// Checks that each container works, and that nobody waits any more.
    pub(super) fn check_settled(&self) -> Result<()> {
        let daemon = self.daemon.as_ref().context("the daemon is down")?;
        ensure!(
            daemon.calls.is_empty(),
            "calls without an answer: {:?}",
            daemon.calls
        );
        ensure!(
            daemon.shown_failures.is_empty(),
            "failures: {:?}",
            daemon.shown_failures
        );

        for container in &self.containers {
            let id = &container.id;
            ensure!(!container.is_locked(), "the start of {id} hangs");

            let Some(run) = container.live_run() else {
                continue;
            };

            ensure!(
                container.obstacle().is_none(),
                "the sandbox {id} runs with raw sockets"
            );

            match run.attachment {
                Attachment::Plugin | Attachment::Bridge => {
                    let outcome = self.resolve(container, run).map(|(outcome, _)| outcome);

                    ensure!(
                        container
                            .port()
                            .is_some_and(|port| port.is_up && !port.is_unfinished),
                        "the port of {id} is not open"
                    );
                    ensure!(
                        container.port().is_some_and(|port| port.has_name),
                        "{id} has no name"
                    );
                    ensure!(
                        outcome == Some(LookupOutcome::Found),
                        "{id} cannot resolve its own name"
                    );
                }
                Attachment::Proxy => ensure!(run.is_attached, "{id} still waits for its interface"),
                Attachment::None => ensure!(
                    run.has_guard || !container.is_sandbox,
                    "the sandbox {id} has got out by a start without weave"
                ),
            }
        }

        Ok(())
    }

    /// Checks that nothing is left of any container.
    pub(super) fn check_empty(&self) -> Result<()> {
        let daemon = self.daemon.as_ref().context("the daemon is down")?;

        ensure!(daemon.tracker.is_empty(), "the tracker still has state");
        ensure!(self.disk.is_empty(), "saved: {:?}", self.disk.keys());
        ensure!(
            daemon.dns_clients.is_empty(),
            "DNS clients: {:?}",
            daemon.dns_clients
        );
        ensure!(
            daemon.shown_problems.is_empty(),
            "problems: {:?}",
            daemon.shown_problems
        );
        ensure!(
            daemon.shown_failures.is_empty(),
            "failures: {:?}",
            daemon.shown_failures
        );
        ensure!(
            daemon.calls.is_empty(),
            "calls without an answer: {:?}",
            daemon.calls
        );
        ensure!(
            daemon.leases.is_empty() && daemon.inspected.is_empty(),
            "a start or an update has not ended"
        );

        Ok(())
    }
}
