//! Verdicts of network policy on a connection.

use std::net::IpAddr;

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict, Side};
use weave_client::within;
use weave_inspect::messages::{Host, Kind, Outcome as Probed, Test};
use weave_policy::workload::Port;

use super::{Cause, Fault, Pair, Trace};
use crate::Failure;
use crate::inspect::TIMEOUT;

impl Trace<'_> {
    pub(super) async fn check(
        &self,
        source: IpAddr,
        target: impl ToString,
        port: Port,
    ) -> Result<ConnectionVerdict, Failure> {
        self.check_here(question(source, target, port)).await
    }

    /// Asks the client's host if the source is on another interface than weave's: no other host knows that address.
    pub(super) async fn check_pair(
        &self,
        host: &Host,
        pair: &Pair,
        source: IpAddr,
        request: CheckConnection,
    ) -> Result<ConnectionVerdict, Fault> {
        let is_this_host = self.view.hosts.first().is_some_and(|this| this.peer == host.peer);
        if is_this_host || pair.client.addresses.contains(&source) {
            return Ok(self.check_here(request).await?);
        }
        let Probed::Checked(verdict) = self.probe(host, source, Test::Check(request)).await? else {
            return Err(failure!("{} gave no verdict", host.name).into());
        };
        crate::policy::warn(&verdict.warnings);
        Ok(*verdict)
    }

    async fn check_here(&self, request: CheckConnection) -> Result<ConnectionVerdict, Failure> {
        let verdict = within(TIMEOUT, self.client.send(&request)).await?;
        crate::policy::warn(&verdict.warnings);
        Ok(verdict)
    }

    pub(super) async fn policy(
        &mut self,
        host: &Host,
        pair: &Pair,
        source: IpAddr,
        target: IpAddr,
    ) -> Result<(), Fault> {
        let server = pair.server.as_ref();
        let names = server.map_or_else(
            || vec![pair.text.clone()],
            |server| server.lookup_names(&pair.text),
        );
        let request = CheckConnection {
            names,
            ..question(source, target, pair.port)
        };
        let mut verdict = self.check_pair(host, pair, source, request).await?;
        if let Some(name) = verdict.looked_up.filter(|_| !verdict.denied)
            && self.resolve(&pair.client, &name).await?.is_empty()
        {
            let what = format!("{} cannot look up {name}", pair.client.end);
            return Err(Fault::new(
                Cause::EgressDenied,
                what,
                ["use a name that its label weave.egress lists"],
            ));
        }
        if let Some(why) = verdict.separation {
            return Err(Fault::new(Cause::OtherNetwork, why, ["see 'weave network ls'"]));
        }
        if verdict.sides.iter().all(|side| side.translated_peer.is_none()) {
            let behind = self.sides_behind_host(pair, source, target).await;
            verdict.sides.extend(behind.unwrap_or_default());
        }
        for side in verdict.sides {
            let near_miss = side.near_miss.as_ref().map(|miss| format!("near miss: {miss}"));
            if side.denied {
                return Err(Fault::of_denial(&side));
            }
            if server.is_some() || side.is_container {
                self.step("policy", side.summary());
            }
            if let Some(near_miss) = near_miss {
                self.step("policy", near_miss);
            }
        }
        Ok(())
    }

    /// Returns the verdicts on the targets of a `weave service`, which only its host knows. A probe can't tell them, because a
    /// relay accepts a connection before it judges it.
    async fn sides_behind_host(&self, pair: &Pair, source: IpAddr, target: IpAddr) -> Option<Vec<Side>> {
        let server = pair
            .server
            .as_ref()
            .filter(|server| server.end.kind == Kind::Host)?;
        let host = self.host_of(server).ok()??;
        let test = Test::Check(question(source, target, pair.port));
        let Ok(Probed::Checked(mut verdict)) = self.probe(host, source, test).await else {
            return None;
        };
        verdict.sides.retain(|side| side.translated_peer.is_some());
        Some(verdict.sides)
    }
}

/// Returns the request for the verdict on a connection.
pub(super) fn question(source: IpAddr, target: impl ToString, port: Port) -> CheckConnection {
    CheckConnection {
        from: source.to_string(),
        to: target.to_string(),
        names: Vec::new(),
        port: port.into(),
    }
}
