//! The steps of a `ConnectionTrace` that check the container's route, and the path between two
//! hosts.

use std::net::IpAddr;

use weave_inspect::merge::Hop;
use weave_inspect::messages::{Container, Host, Outcome as Probed, PathKind, Test};

use super::{AddressPair, ConnectionTrace, ECHO, PingFault, PingFaultCause};
use crate::inspect::{latency, names};

/// Returns whether a container has an address of the same IP version as `target`.
fn has_family(container: &Container, target: IpAddr) -> bool {
    container
        .addresses
        .iter()
        .any(|own| own.is_ipv4() == target.is_ipv4())
}

/// Returns the fault for a client without a usable route. `elsewhere` is appended to the message,
/// and names the interface that the client would use instead.
fn routing_fault(client: &Container, server: Option<&Container>, elsewhere: &str) -> PingFault {
    let client = &client.end;

    match server {
        Some(server) => PingFault::new(
            PingFaultCause::OtherSubnet,
            format!(
                "{client} is in a different subnet from {}{elsewhere}",
                server.end
            ),
            ["attach both to one subnet: weave attach net:SUBNET CONTAINER"],
        ),
        None => {
            let what = format!("{client} has no route to that address");
            PingFault::new(PingFaultCause::NoRoute, what, None::<&str>)
        }
    }
}

impl<'a> ConnectionTrace<'a> {
    /// Checks the path between two hosts in both directions. This sends no packets, because their
    /// daemons already probe the path continuously.
    pub(super) fn between_hosts(
        &mut self,
        first: &'a Host,
        other: &Container,
    ) -> Result<String, PingFault> {
        let view = self.view;
        let last = self.host_of(other)?;
        let peer = view.names().find(|(_, name)| *name == other.host);
        let (peer, name) = peer.ok_or_else(|| names::unknown(&other.host))?;

        if view.path(first, peer) == PathKind::Idle {
            let what = format!(
                "{} has no path to {name} at present, and has not opened one",
                first.name
            );
            let run = format!("run this command on {}", first.name);
            return Err(PingFault::new(PingFaultCause::NotTried, what, [run]));
        }

        self.hops_both_ways(first, peer, last)?;
        let time = view
            .round_trip(first, peer)
            .map(|micros| format!(" in {}", latency(micros)));

        Ok(format!(
            "{} reaches {name}{}",
            first.name,
            time.unwrap_or_default()
        ))
    }

    /// Returns the first of `targets` for which the client has a route, and the source address to
    /// use.
    pub(super) async fn route(
        &mut self,
        host: &Host,
        client: &Container,
        targets: &[IpAddr],
        server: Option<&Container>,
    ) -> Result<AddressPair, PingFault> {
        let pairs = targets
            .iter()
            .flat_map(|&target| client.addresses.iter().map(move |own| (*own, target)))
            .filter(|(own, target)| {
                // For an outside target, also try an IP family that the client doesn't have on the
                // weave network. One of its other interfaces may have it.
                own.is_ipv4() == target.is_ipv4()
                    || (server.is_none() && !has_family(client, *target))
            });

        let mut routed = None;
        let mut other_exit = None;
        let mut elsewhere = String::new();

        for (own, target) in pairs {
            match self.probe(host, own, Test::Route(target)).await? {
                // Skip this address if the kernel would send from another address of the client,
                // because policy rules see that one.
                Probed::Route { source, .. }
                    if source != own && client.addresses.contains(&source) => {}
                Probed::Route {
                    is_weave, gateway, ..
                } if is_weave => match gateway {
                    None => {
                        return Ok(AddressPair {
                            source: own,
                            target,
                        });
                    }
                    Some(gateway) => routed = routed.or(Some((own, target, gateway))),
                },
                Probed::Route { device, source, .. } if server.is_none() => {
                    other_exit = other_exit.or(Some((own, target, device, source)));
                }
                Probed::Route { device, .. } => elsewhere = format!(", and would send by {device}"),
                _ => {}
            }
        }

        if let Some((own, target, gateway)) = routed {
            let echo = Test::Send {
                to: target,
                port: ECHO,
            };
            if server.is_none()
                || matches!(
                    self.probe(host, own, echo).await,
                    Ok(Probed::Answered { .. })
                )
            {
                self.step("route", format!("through the gateway {gateway}"));
                return Ok(AddressPair {
                    source: own,
                    target,
                });
            }
        }

        if let Some((own, target, device, source)) = other_exit {
            self.step("route", format!("by {device}, outside the weave network"));

            // Use the route's source address only if the host accepts probes from it. It refuses
            // addresses that it doesn't know, such as that of a macvlan interface.
            let is_known = self.probe(host, source, Test::Route(target)).await.is_ok();
            let source = if is_known { source } else { own };
            return Ok(AddressPair { source, target });
        }

        Err(routing_fault(client, server, &elsewhere))
    }

    pub(super) fn hops(&mut self, first: &'a Host, last: &'a str) -> Result<(), PingFault> {
        let view = self.view;
        if first.peer == last {
            self.step("path", format!("within the host {}", first.name));
        }

        if view.path(first, last) == PathKind::Idle {
            self.step("path", "idle; the first packet opens it".to_owned());
            return Ok(());
        }

        if let Some(link) = first
            .links
            .get(last)
            .filter(|link| link.path == PathKind::Relayed)
        {
            let secrecy = if link.encrypted {
                ", encrypted from end to end"
            } else {
                ""
            };
            self.step(
                "path",
                format!(
                    "relayed{secrecy}: {}",
                    link.reason.as_deref().unwrap_or_default()
                ),
            );
        }

        for Hop { host, next, link } in view.route(first, last) {
            let ends = format!("{} -> {}", host.name, view.name_of(next));
            let reason = link.and_then(|link| link.reason.as_deref());
            let Some(link) = link.filter(|link| link.path != PathKind::Down) else {
                let reason = reason.unwrap_or("UDP does not arrive");
                let what = format!("{ends}: no packets of containers pass: {reason}");
                let run = "allow UDP 6783 and 6784 between these hosts, in both directions; 'weave doctor --all' shows all paths";
                return Err(PingFault::new(PingFaultCause::UdpBlocked, what, [run]));
            };

            let mut text = match link.path {
                PathKind::Sleeve | PathKind::Relayed => format!("{ends}: sleeve"),
                _ => format!("{ends}: fast path"),
            };
            text.extend(reason.map(|why| format!(" ({why})")));
            text += if link.encrypted {
                ", encrypted"
            } else {
                ", not encrypted"
            };

            if let Some(mtu) = link.mtu {
                text += &format!(", MTU {mtu}");
                text.extend(
                    link.mtu_limited
                        .iter()
                        .map(|why| format!(" (MTU-limited: {why})")),
                );
            }
            text.extend(
                link.round_trip_micros
                    .map(|time| format!(", {}", latency(time))),
            );

            self.step("hop", text);
        }

        Ok(())
    }

    /// Checks the path to `peer`. If that host has answered the cluster query, `last` describes it,
    /// and the return path is checked too.
    pub(super) fn hops_both_ways(
        &mut self,
        first: &'a Host,
        peer: &'a str,
        last: Option<&'a Host>,
    ) -> Result<(), PingFault> {
        self.hops(first, peer)?;
        if let Some(last) = last
            && last.peer != first.peer
        {
            self.hops(last, &first.peer)?;
        }
        Ok(())
    }
}
