//! NAT rules of all services, in the nftables table `inet weave-services`.
//!
//! Services that listen at the same addresses and for the same clients form a `PortGroup`. A group
//! has a fixed number of rules, and its ports are elements of sets and maps.
//!
//! The rules see only the first packet of a connection; connection tracking translates the rest.
//! Clients' packets get a special priority, which tells [`crate::gateway`] to accept them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use weave_common::policy::mark::{MarkText, SERVICE};
use weave_types::nft_table::TableContent;
use weave_types::text::Append as _;

use super::Protocol;
use crate::managed::NftTables;
use crate::nft;

/// The table `inet weave-services`.
pub const TABLES: NftTables = NftTables::new(&[("inet", "weave-services")]);

/// Address of this host and protocol at which a service accepts clients.
pub type Frontend = (SocketAddr, Protocol);

/// The frontends of a service for one address family and protocol.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Listener {
    /// Addresses of this host, of one family; at least one.
    pub addresses: BTreeSet<IpAddr>,
    /// Port to which clients connect.
    pub port: u16,
    /// TCP or UDP.
    pub protocol: Protocol,
}

impl Listener {
    /// Returns whether the addresses are IPv6 addresses.
    #[must_use]
    pub fn is_ipv6(&self) -> bool {
        self.addresses.first().is_some_and(IpAddr::is_ipv6)
    }
}

/// Destination to which the kernel forwards connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NatDestination {
    /// Address and port of the server.
    pub address: SocketAddr,
    /// Whether the server sees the client's own address. That is possible if its replies to other
    /// machines return through this host.
    pub keeps_client: bool,
}

/// The clients from outside this host that a service admits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Audience {
    /// Interfaces whose clients the kernel forwards, as it does those on this host.
    pub interfaces: BTreeSet<String>,
    /// Whether clients at other interfaces are served too, by the relay.
    pub is_public: bool,
    /// Interfaces whose clients are not served even if `is_public` is set.
    pub shut_interfaces: BTreeSet<String>,
}

/// Forwarding rule for the new connections to one listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortForward {
    /// Addresses, port and protocol to which clients connect.
    pub listener: Listener,
    /// Clients that may connect.
    pub audience: Audience,
    /// Destinations, used in turn. If there is none, all clients go to the relay, as do those that
    /// connect to a loopback address.
    pub destinations: Vec<NatDestination>,
    /// Port at which the daemon passes on the connections that the kernel cannot forward.
    pub relay_port: u16,
    /// Whether clients are refused, because the service has no target.
    pub refuses: bool,
}

/// Writes the rules for these forwards.
pub fn write(content: &mut TableContent, forwards: &[PortForward]) {
    let mut groups = BTreeMap::<_, Vec<&PortForward>>::new();
    for forward in forwards {
        let Listener {
            addresses,
            protocol,
            ..
        } = &forward.listener;
        let key = (addresses, *protocol, &forward.audience);
        groups.entry(key).or_default().push(forward);
    }

    let mut rules = HookRules::default();
    for (key @ (addresses, protocol, audience), forwards) in groups {
        let addresses: Vec<_> = addresses.iter().map(IpAddr::to_string).collect();
        let group = PortGroup {
            name: content.name("group", key),
            ip: nft::family(forwards.iter().any(|forward| forward.listener.is_ipv6())),
            addresses: format!("{{ {} }}", addresses.join(", ")),
            protocol,
            audience,
            forwards,
        };

        group.translate_destinations(content, &mut rules);
        group.handle_translated(content, &mut rules);
        group.protect_relays(content, &mut rules);
    }

    rules.write(content);
}

/// Forwards that differ only in their ports and destinations.
struct PortGroup<'a> {
    /// Prefix of the names of its sets and maps.
    name: String,
    /// Name of the address family in nftables.
    ip: &'static str,
    /// Set of the addresses to which clients connect.
    addresses: String,
    protocol: Protocol,
    audience: &'a Audience,
    forwards: Vec<&'a PortForward>,
}

impl PortGroup<'_> {
    /// Writes the rules that send clients to a balancer chain or to the relay, depending on their
    /// incoming interface.
    fn translate_destinations(&self, content: &mut TableContent, rules: &mut HookRules) {
        let Self {
            name,
            ip,
            addresses,
            protocol,
            ..
        } = self;

        let forwards = self.forwards.iter();
        let relays = forwards
            .clone()
            .map(|one| (one.listener.port, one.relay_port));
        let relays = content.map(
            &format!("{name}_relays"),
            "inet_service : inet_service",
            relays,
        );
        let balancers: Vec<_> = forwards
            .filter(|one| !one.destinations.is_empty())
            .map(|one| {
                (
                    one.listener.port,
                    format!("goto {}", self.balancer(content, one)),
                )
            })
            .collect();
        let balancers = content.map(
            &format!("{name}_targets"),
            "inet_service : verdict",
            balancers,
        );

        let loopback = if *ip == "ip" { "127.0.0.0/8" } else { "::1" };
        let to_relay = format!(
            "meta l4proto {protocol} dnat {ip} to {ip} daddr : {protocol} dport map {relays}"
        );
        let chain =
            format!("{ip} daddr != {loopback} {protocol} dport vmap {balancers}\n{to_relay}");
        content.chain(name, chain);

        let to_group = format!("{ip} daddr {addresses}");
        writeln!(rules.local_clients, "{to_group} jump {name}");

        let served = quoted(&self.audience.interfaces)
            .collect::<Vec<_>>()
            .join(", ");
        if !served.is_empty() {
            writeln!(
                rules.remote_clients,
                "{to_group} iifname {{ {served} }} jump {name}"
            );
        }
        if self.audience.is_public {
            let shut = quoted(&self.audience.shut_interfaces);
            let not_shut: String = shut.map(|name| format!("iifname != {name} ")).collect();
            writeln!(rules.remote_clients, "{to_group} {not_shut}{to_relay}");
        }
    }

    /// Adds the chain that distributes connections over the destinations in turn, and returns its
    /// name.
    fn balancer(&self, content: &mut TableContent, forward: &PortForward) -> String {
        let Self { ip, protocol, .. } = self;

        let mut rules = String::new();
        for (done, destination) in forward.destinations.iter().enumerate() {
            // With n destinations left, a rule takes every nth connection that reaches it, which
            // gives all destinations an equal share.
            write!(rules, "meta l4proto {protocol} ");
            if let left @ 2.. = forward.destinations.len() - done {
                write!(rules, "numgen inc mod {left} 0 ");
            }
            writeln!(rules, "dnat {ip} to {}", destination.address);
        }

        // Only services with one destination share a chain, because the others each need a turn.
        let port = (forward.destinations.len() > 1).then_some(forward.listener.port);
        let name = content.name("targets", (port, &rules));
        content.chain(&name, rules);
        name
    }

    /// Writes the rules that mark the packets of clients, and masquerade their connections except
    /// where the destination can see the client's own address.
    fn handle_translated(&self, content: &mut TableContent, rules: &mut HookRules) {
        let Self {
            name,
            ip,
            addresses,
            protocol,
            ..
        } = self;

        let ports = self.forwards.iter().map(|forward| forward.listener.port);
        let ports = content.set(&format!("{name}_ports"), "inet_service", ports);
        let translated = format!(
            "meta l4proto {protocol} ct original {ip} daddr {addresses} ct original proto-dst {ports}"
        );
        let service = MarkText(SERVICE);
        writeln!(
            rules.mark_clients,
            "{translated} meta priority set {service} return"
        );

        let unmasked = self.forwards.iter().flat_map(|forward| {
            let keeping = forward.destinations.iter().filter(|to| to.keeps_client);
            let port = forward.listener.port;
            keeping.map(move |to| format!("{port} . {} . {}", to.address.ip(), to.address.port()))
        });
        let address_type = if *ip == "ip" {
            "ipv4_addr"
        } else {
            "ipv6_addr"
        };
        let key_type = format!("inet_service . {address_type} . inet_service");
        let unmasked = content.set(&format!("{name}_unmasked"), &key_type, unmasked);

        // A translation to the same address keeps later chains from masquerading the connection.
        writeln!(
            rules.masquerade,
            "{translated} ct original proto-dst . {ip} daddr . ct reply proto-src {unmasked} \
             fib saddr type != local snat {ip} to {ip} saddr
            {translated} {ip} daddr != {addresses} masquerade"
        );
    }

    /// Writes the rules that reject direct connections to a relay, which would bypass the choice of
    /// interfaces, and all connections to that of a service without a target. Only root's sockets
    /// may reply from a relay's port, because any user can bind it while no daemon runs.
    fn protect_relays(&self, content: &mut TableContent, rules: &mut HookRules) {
        let Self {
            name,
            ip,
            addresses,
            protocol,
            ..
        } = self;

        let all = self.forwards.iter();
        let refusing = all
            .clone()
            .filter(|one| one.refuses)
            .map(|one| one.relay_port);
        let refusing = content.set(&format!("{name}_refusing"), "inet_service", refusing);
        let all = all.map(|forward| forward.relay_port);
        let all = content.set(&format!("{name}_relay_ports"), "inet_service", all);

        let family = if *ip == "ip" { "ipv4" } else { "ipv6" };
        let to_relay = format!("meta nfproto {family} {protocol} dport");
        let reject = match protocol {
            Protocol::Tcp => "reject with tcp reset",
            Protocol::Udp => "reject",
        };
        writeln!(
            rules.reject_at_relays,
            "{to_relay} {all} ct status & dnat == 0 {reject}
            {to_relay} {refusing} {reject}"
        );
        writeln!(
            rules.check_relay_replies,
            "{ip} saddr {addresses} {protocol} sport {all} meta skuid != 0 drop"
        );
    }
}

fn quoted(interfaces: &BTreeSet<String>) -> impl Iterator<Item = String> {
    let safe = interfaces.iter().filter(|name| nft::is_safe_name(name));
    safe.map(|name| format!(r#""{name}""#))
}

/// The rules of all groups, by the place at which they run.
#[derive(Default)]
struct HookRules {
    remote_clients: String,
    local_clients: String,
    masquerade: String,
    mark_clients: String,
    reject_at_relays: String,
    check_relay_replies: String,
}

impl HookRules {
    fn write(self, content: &mut TableContent) {
        // The first chain that translates a connection wins, so these run just before those of
        // iptables and `weave expose`.
        content.base_chain(
            "prerouting",
            ("nat", "prerouting", -101),
            self.remote_clients,
        );
        content.base_chain("output", ("nat", "output", -101), self.local_clients);
        content.base_chain(
            "postrouting",
            ("nat", "postrouting", 99),
            "ct status dnat jump sources",
        );
        content.chain("sources", self.masquerade);

        content.chain("priority_mark", self.mark_clients);
        content.chain("relay_requests", self.reject_at_relays);
        content.chain("relay_replies", self.check_relay_replies);

        let service = MarkText(SERVICE);
        let mark = "ct status dnat ct direction original jump priority_mark";
        content.base_chain("forward", ("filter", "forward", -2), mark);

        // The relay treats a client with one of this host's addresses as a local process, so such
        // packets must not come from outside.
        let input = format!(
            r#"{mark}
            meta priority {service} iifname != "lo" fib saddr type local drop
            ct state new jump relay_requests"#
        );
        content.base_chain("input", ("filter", "input", -2), input);

        // `IP_FREEBIND` lets any user send from the IPv6 address of a container.
        let sent = format!(
            "{mark}
            meta priority {service} meta skuid != 0 fib saddr type != local drop
            ct status dnat ct direction reply jump relay_replies"
        );
        content.base_chain("sent", ("filter", "output", -2), sent);
    }
}
