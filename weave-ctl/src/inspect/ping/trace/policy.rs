//! Verdicts of network policy on a connection.

use std::net::IpAddr;

use weave_api_types::v1::policy::{CheckConnection, ConnectionVerdict};
use weave_client::within;
use weave_inspect::messages::{Host, Kind};
use weave_policy::workload::Port;

use super::{AddressPair, ConnectionTrace, PingFault, PingFaultCause, PingPair};
use crate::Failure;
use crate::inspect::TIMEOUT;

impl ConnectionTrace<'_> {
    pub(super) async fn check(
        &self,
        request: CheckConnection,
    ) -> Result<ConnectionVerdict, Failure> {
        let verdict = within(TIMEOUT, self.client.send(&request)).await?;
        crate::policy::warn(&verdict.warnings);
        Ok(verdict)
    }

    pub(super) async fn policy(
        &mut self,
        host: &Host,
        pair: &PingPair,
        addresses: AddressPair,
    ) -> Result<(), PingFault> {
        let server = pair.server.as_ref();
        let names = server.map_or_else(
            || vec![pair.text.clone()],
            |server| server.lookup_names(&pair.text),
        );
        let exposed = server.filter(|server| server.end.kind == Kind::Host);
        let request = CheckConnection {
            names,
            to_host: exposed.and_then(|server| Some(self.host_of(server).ok()??.peer.clone())),
            ..question_of_pair(host, pair, addresses, pair.port)
        };

        let verdict = self.check(request).await?;
        if let Some(name) = verdict.looked_up
            && !verdict.denied
            && self.resolve(&pair.client, &name).await?.is_empty()
        {
            let what = format!("{} cannot look up {name}", pair.client.end);
            return Err(PingFault::new(
                PingFaultCause::EgressDenied,
                what,
                ["use a name that its label weave.egress lists"],
            ));
        }

        if let Some(why) = verdict.separation {
            return Err(PingFault::new(
                PingFaultCause::OtherNetwork,
                why,
                ["see 'weave network ls'"],
            ));
        }

        for side in verdict.sides {
            let near_miss = side
                .near_miss
                .as_ref()
                .map(|miss| format!("near miss: {miss}"));

            if side.denied {
                return Err(PingFault::of_denial(&side));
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
}

/// Returns the request for the verdict on a connection.
pub(super) fn question(source: IpAddr, target: impl ToString, port: Port) -> CheckConnection {
    CheckConnection::new(source.to_string(), target.to_string(), port.into())
}

/// Like [`question`], but also names the client's `host` if the source address isn't one of the
/// client's weave addresses.
pub(super) fn question_of_pair(
    host: &Host,
    pair: &PingPair,
    addresses: AddressPair,
    port: Port,
) -> CheckConnection {
    let AddressPair { source, target } = addresses;

    CheckConnection {
        from_host: (!pair.client.addresses.contains(&source)).then(|| host.peer.clone()),
        ..question(source, target, port)
    }
}
