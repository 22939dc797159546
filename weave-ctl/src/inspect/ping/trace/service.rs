//! Calls to Kubernetes Services.

use std::net::IpAddr;
use std::sync::Arc;

use weave_inspect::messages::{Container, Outcome as Probed, Test};
use weave_inspect::services::ServiceCall;
use weave_policy::workload::Port;

use super::{ConnectionTrace, PingFault, PingFaultCause, PingPair, UDP};

const DNS: Port = Port {
    protocol: UDP,
    number: 53,
};

fn first_of_family(addresses: &[IpAddr], is_ipv4: bool) -> Option<IpAddr> {
    addresses
        .iter()
        .copied()
        .find(|address| address.is_ipv4() == is_ipv4)
}

impl ConnectionTrace<'_> {
    /// As [`Self::pairs`], for the backends of a Service.
    pub(super) fn pairs_with_backends(
        &self,
        clients: &[Container],
        call: &Arc<ServiceCall>,
        port: Port,
    ) -> Result<Vec<PingPair>, PingFault> {
        let mut pairs = Vec::new();

        for client in clients {
            let mut backends = self.view.backends_for(call, client)?;
            if !pairs.is_empty() {
                backends.truncate(1);
            }

            for backend in backends {
                let target = Port {
                    number: backend.port(),
                    ..port
                };
                pairs.push(PingPair {
                    call: Some((Arc::clone(call), port)),
                    ..PingPair::new(
                        client,
                        self.view.owner(backend.ip()),
                        vec![backend.ip()],
                        target,
                    )
                });
            }
        }

        Ok(pairs)
    }

    /// Tests a backend directly, which pinpoints any fault, and then tests the ClusterIP that the
    /// client would really use.
    pub(super) async fn follow_call(
        &mut self,
        pair: &PingPair,
        call: &ServiceCall,
        port: Port,
    ) -> Result<String, PingFault> {
        let service = &call.service;
        self.step(
            "service",
            format!("{service} {port} leads to {} of this endpoint", pair.port),
        );

        let summary = self.follow(pair).await?;
        if call.is_by_name
            && let Some((cause, denial)) = self.dns_denial(&pair.client).await
        {
            let what = format!(
                "{summary}, but {} cannot look up its name: {denial}",
                pair.client.end
            );
            return Err(PingFault::new(
                cause,
                what,
                ["allow 53/udp and 53/tcp to the pods of kube-system/kube-dns"],
            ));
        }

        let is_ipv4 = pair.targets.first().is_some_and(IpAddr::is_ipv4);
        let ends = first_of_family(&pair.client.addresses, is_ipv4)
            .zip(first_of_family(&call.frontends, is_ipv4));
        let (Some(host), Some((source, to))) = (self.host_of(&pair.client)?, ends) else {
            return Ok(summary);
        };

        match self.probe(host, source, Test::Send { to, port }).await? {
            Probed::Answered { .. } => self.step("service", format!("its ClusterIP {to} answers")),
            Probed::Silence { .. } if port.protocol == UDP => {}
            _ => {
                let what = format!(
                    "{summary}, but the ClusterIP {to} of {service} does not answer on {port}"
                );
                let run = format!(
                    "check the other endpoints of the Service, and kube-proxy on {}",
                    host.name
                );
                return Err(PingFault::new(PingFaultCause::BrokenService, what, [run]));
            }
        }

        Ok(summary)
    }

    /// Returns the policy denial, if any, that blocks a pod from reaching the cluster's DNS, and
    /// thus from resolving Services by name.
    async fn dns_denial(&self, client: &Container) -> Option<(PingFaultCause, String)> {
        let dns = self
            .view
            .kubernetes
            .as_ref()?
            .service("kube-system", "kube-dns")?;
        let source = *client.addresses.first()?;
        let server = first_of_family(&dns.addresses, source.is_ipv4())?;

        let verdict = self
            .check(super::question(source, server, DNS))
            .await
            .ok()?;
        let side = verdict.sides.iter().find(|side| side.denied)?;

        Some((PingFaultCause::of_denial(side), side.summary()))
    }
}
