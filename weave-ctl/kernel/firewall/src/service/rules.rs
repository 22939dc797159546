//! NAT rules of all services, in the nftables table `inet weave-services`, which is replaced in one
//! transaction. [`script`] generates the table from a [`PortForward`] for each address and port.
//!
//! The rules see only the first packet of a connection; connection tracking translates the rest.
//! Clients' packets get a special priority, which tells [`crate::gateway`] to accept them.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use weave_common::policy::mark::{MarkText, SERVICE};
use weave_types::text::Append as _;

use super::Protocol;
use crate::managed::NftTables;
use crate::nft;

const FAMILY: &str = "inet";
const TABLE: &str = "weave-services";

/// Address of this host and protocol at which a service accepts clients.
pub type Frontend = (SocketAddr, Protocol);

/// Destination to which the kernel forwards connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NatDestination {
    /// Address and port of the server.
    pub address: SocketAddr,
    /// Whether the server sees the client's own address. That is possible if its replies to other
    /// machines return through this host.
    pub keeps_client: bool,
}

/// How new connections to one frontend are forwarded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortForward {
    /// Address, port and protocol to which clients connect.
    pub frontend: Frontend,
    /// Interfaces whose clients go to `destinations`, as do clients on this host.
    pub interfaces: BTreeSet<String>,
    /// Whether clients at other interfaces are served too, by the relay.
    pub is_public: bool,
    /// Interfaces whose clients are not served even if `is_public` is set.
    pub shut_interfaces: BTreeSet<String>,
    /// Destinations, used in turn. If there is none, all clients go to the relay.
    pub destinations: Vec<NatDestination>,
    /// Socket of the daemon that passes on the connections that the kernel cannot forward.
    pub relay: SocketAddr,
    /// Whether clients are refused, because the service has no target.
    pub refuses: bool,
}

impl PortForward {
    /// Returns the frontend's address family in nftables: `ip` or `ip6`.
    fn family(&self) -> &'static str {
        let (address, _) = self.frontend;
        nft::family(address.is_ipv6())
    }

    /// Returns the expression that matches packets to the frontend before their translation.
    fn match_frontend(&self) -> String {
        let (address, protocol) = self.frontend;
        match_destination(&address, protocol, self.family())
    }

    /// Returns the expression that matches the frontend's connections after their translation.
    fn match_translated(&self) -> String {
        let (address, protocol) = self.frontend;
        let ip = self.family();

        format!(
            "meta l4proto {protocol} ct status dnat ct original {ip} daddr {} ct original proto-dst {}",
            address.ip(),
            address.port()
        )
    }

    /// Returns the chain that distributes connections over the destinations in turn, or sends them
    /// to the relay if there are no destinations.
    fn balancer_chain(&self, number: usize) -> String {
        let (_, protocol) = self.frontend;
        let ip = self.family();
        let relay = self.relay;

        let mut to_destinations = String::new();
        for (done, destination) in self.destinations.iter().enumerate() {
            // With n destinations left, a rule takes every nth connection that reaches it, which
            // gives all destinations an equal share.
            let left = self.destinations.len() - done;
            writeln!(
                to_destinations,
                "meta l4proto {protocol} numgen inc mod {left} 0 dnat {ip} to {}",
                destination.address
            );
        }

        format!(
            r#"
            chain frontend{number} {{
                {to_destinations}
                meta l4proto {protocol} dnat {ip} to {relay}
            }}
            "#
        )
    }

    /// Returns the rule that marks a packet as coming from a client of this service.
    fn mark_rule(&self) -> String {
        let translated = self.match_translated();
        let service = MarkText(SERVICE);
        format!("{translated} meta priority set {service} return")
    }

    /// Returns the rules that send clients from outside this host to the balancer chain or to the
    /// relay, depending on their incoming interface.
    fn prerouting_rules(&self, number: usize) -> String {
        let to_frontend = self.match_frontend();
        let ip = self.family();
        let relay = self.relay;
        let mut rules = String::new();

        let names: Vec<String> = self
            .interfaces
            .iter()
            .filter(|name| nft::is_safe_name(name))
            .map(|name| format!(r#""{name}""#))
            .collect();
        if !names.is_empty() {
            let names = names.join(", ");
            writeln!(
                rules,
                "{to_frontend} iifname {{ {names} }} goto frontend{number}"
            );
        }

        if self.is_public {
            let not_shut: String = self
                .shut_interfaces
                .iter()
                .filter(|name| nft::is_safe_name(name))
                .map(|name| format!(r#"iifname != "{name}" "#))
                .collect();
            writeln!(rules, "{to_frontend} {not_shut}dnat {ip} to {relay}");
        }

        rules
    }

    /// Returns the rule that sends clients on this host to the balancer chain.
    fn output_rule(&self, number: usize) -> String {
        format!("{} goto frontend{number}", self.match_frontend())
    }

    /// Returns the rules that masquerade forwarded connections, except where the destination can
    /// see the client's own address.
    fn postrouting_rules(&self) -> String {
        let translated = self.match_translated();
        let ip = self.family();

        let mut rules = String::new();
        for destination in &self.destinations {
            if destination.keeps_client {
                // A translation to the same address keeps later chains from masquerading the
                // connection.
                writeln!(
                    rules,
                    "{translated} {ip} daddr {} ct reply proto-src {} fib saddr type != local snat {ip} to {ip} saddr",
                    destination.address.ip(),
                    destination.address.port()
                );
            }
        }
        writeln!(
            rules,
            "{translated} {ip} daddr != {} masquerade",
            self.relay.ip()
        );

        rules
    }

    /// Returns the rule that rejects direct connections to the relay's port, which would bypass the
    /// choice of interfaces. If the service has no target, it rejects translated connections too.
    fn reject_rule(&self) -> String {
        let (_, protocol) = self.frontend;
        let to_relay = match_destination(&self.relay, protocol, self.family());
        let condition = if self.refuses {
            ""
        } else {
            "ct status & dnat == 0"
        };
        let reset = if protocol == Protocol::Tcp {
            "with tcp reset"
        } else {
            ""
        };

        format!("{to_relay} ct state new {condition} reject {reset}")
    }

    /// Returns the rule that lets only root's sockets reply from the relay's port, because any user
    /// can bind that port while no daemon runs.
    fn relay_reply_rule(&self) -> String {
        let (_, protocol) = self.frontend;
        let ip = self.family();

        format!(
            "{ip} saddr {} {protocol} sport {} ct status dnat ct direction reply meta skuid != 0 drop",
            self.relay.ip(),
            self.relay.port()
        )
    }
}

/// Returns the expression that matches packets to this address and port. `ip` is the name of the
/// address family in nftables.
fn match_destination(address: &SocketAddr, protocol: Protocol, ip: &str) -> String {
    format!(
        "{ip} daddr {} {protocol} dport {}",
        address.ip(),
        address.port()
    )
}

/// The table `inet weave-services`.
pub const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Returns the script that replaces the rules.
#[must_use]
pub fn script(forwards: &[PortForward]) -> String {
    let chains = [
        for_each(forwards, |number, forward| forward.balancer_chain(number)),
        mark_chain(forwards),
        nat_chains(forwards),
        filter_chains(forwards),
    ];
    nft::replace_table(FAMILY, TABLE, &chains.concat())
}

/// Joins the text that `rules` returns for each forward and its index, with a newline after each.
fn for_each(forwards: &[PortForward], rules: impl Fn(usize, &PortForward) -> String) -> String {
    forwards
        .iter()
        .enumerate()
        .map(|(number, forward)| rules(number, forward) + "\n")
        .collect()
}

/// Returns the chain that marks the packets of the services' clients.
fn mark_chain(forwards: &[PortForward]) -> String {
    let mark_clients = for_each(forwards, |_, forward| forward.mark_rule());

    format!(
        r#"
        chain priority_mark {{
            {mark_clients}
        }}
        "#
    )
}

/// Returns the base chains that translate connections. The first chain that translates a connection
/// wins, so these run just before those of iptables and `weave expose`.
fn nat_chains(forwards: &[PortForward]) -> String {
    let remote_clients = for_each(forwards, |number, forward| forward.prerouting_rules(number));
    let local_clients = for_each(forwards, |number, forward| forward.output_rule(number));
    let masquerade = for_each(forwards, |_, forward| forward.postrouting_rules());

    format!(
        r#"
        chain prerouting {{
            type nat hook prerouting priority -101; policy accept;
            {remote_clients}
        }}
        chain output {{
            type nat hook output priority -101; policy accept;
            {local_clients}
        }}
        chain postrouting {{
            type nat hook postrouting priority 99; policy accept;
            {masquerade}
        }}
        "#
    )
}

/// Returns the base chains that mark clients' packets, and drop those with a forged source.
///
/// The relay treats a client with one of this host's addresses as a local process, so `input` drops
/// such packets if they come from outside. `IP_FREEBIND` lets any user send from the IPv6 address
/// of a container, so `sent` allows only root to use a source address that is not local.
fn filter_chains(forwards: &[PortForward]) -> String {
    let service = MarkText(SERVICE);
    let reject_at_relays = for_each(forwards, |_, forward| forward.reject_rule());
    let check_relay_replies = for_each(forwards, |_, forward| forward.relay_reply_rule());

    format!(
        r#"
        chain input {{
            type filter hook input priority -2; policy accept;
            ct status dnat ct direction original jump priority_mark
            meta priority {service} iifname != "lo" fib saddr type local drop
            {reject_at_relays}
        }}
        chain forward {{
            type filter hook forward priority -2; policy accept;
            ct status dnat ct direction original jump priority_mark
        }}
        chain sent {{
            type filter hook output priority -2; policy accept;
            ct status dnat ct direction original jump priority_mark
            meta priority {service} meta skuid != 0 fib saddr type != local drop
            {check_relay_replies}
        }}
        "#
    )
}
