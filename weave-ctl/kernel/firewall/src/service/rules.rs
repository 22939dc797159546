//! NAT rules of all services, in the nftables table `inet weave-services`, which is replaced in one
//! transaction. The rules see only the first packet of a connection; connection tracking translates
//! the others. The packets of clients get a priority mark, by which [`crate::gateway`] admits them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;

use weave_common::policy::mark::{MarkText, SERVICE};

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
    /// Whether replies to other machines return through this host, so that their address need not
    /// be replaced.
    pub keeps_client: bool,
}

/// Treatment of new connections to one frontend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PortForward {
    /// Address, port and protocol to which clients connect.
    pub frontend: Frontend,
    /// Interfaces whose clients go to `destinations`, as do clients on this host.
    pub interfaces: BTreeSet<String>,
    /// Whether clients at other interfaces are served too, by the relay.
    pub is_public: bool,
    /// Exceptions from `is_public`.
    pub shut_interfaces: BTreeSet<String>,
    /// Destinations, used in turn. If there is none, all clients go to the relay.
    pub destinations: Vec<NatDestination>,
    /// Socket of the daemon that passes on the connections that the kernel cannot forward.
    pub relay: SocketAddr,
    /// Whether clients are refused, because the service has no target.
    pub refuses: bool,
}

/// Rules of the base chains, and the chains that they jump to.
#[derive(Default)]
struct ServiceChains {
    prerouting: String,
    output: String,
    input: String,
    postrouting: String,
    balancers: String,
    marks: String,
    sent: String,
}

impl ServiceChains {
    fn add(&mut self, number: usize, forward: &PortForward) {
        let PortForward {
            frontend: (address, protocol),
            relay,
            ..
        } = forward;
        let ip = nft::family(address.is_ipv6());
        let to_frontend = match_destination(address, *protocol, ip);
        let to_relay = format!("dnat {ip} to {relay}");
        let translated = format!(
            "meta l4proto {protocol} ct status dnat ct original {ip} daddr {} ct original proto-dst {}",
            address.ip(),
            address.port()
        );

        let _ = writeln!(
            self.marks,
            "{translated} meta priority set {} return",
            MarkText(SERVICE)
        );

        let _ = writeln!(self.balancers, "chain frontend{number} {{");
        for (done, destination) in forward.destinations.iter().enumerate() {
            // Each rule takes its share of the connections that the rules before it have left.
            let left = forward.destinations.len() - done;
            let _ = writeln!(
                self.balancers,
                "meta l4proto {protocol} numgen inc mod {left} 0 dnat {ip} to {}",
                destination.address
            );
            if destination.keeps_client {
                // A translation to the same address keeps later chains from masquerading the
                // connection.
                let _ = writeln!(
                    self.postrouting,
                    "{translated} {ip} daddr {} ct reply proto-src {} fib saddr type != local snat {ip} to {ip} saddr",
                    destination.address.ip(),
                    destination.address.port()
                );
            }
        }

        let _ = writeln!(self.balancers, "meta l4proto {protocol} {to_relay}\n}}");
        let _ = writeln!(
            self.postrouting,
            "{translated} {ip} daddr != {} masquerade",
            relay.ip()
        );

        let names: Vec<String> = forward
            .interfaces
            .iter()
            .filter(|name| nft::is_safe_name(name))
            .map(|name| format!("\"{name}\""))
            .collect();
        if !names.is_empty() {
            let _ = writeln!(
                self.prerouting,
                "{to_frontend} iifname {{ {} }} goto frontend{number}",
                names.join(", ")
            );
        }

        if forward.is_public {
            let others: String = forward
                .shut_interfaces
                .iter()
                .filter(|name| nft::is_safe_name(name))
                .map(|name| format!("iifname != \"{name}\" "))
                .collect();
            let _ = writeln!(self.prerouting, "{to_frontend} {others}{to_relay}");
        }

        // While no daemon runs, any user can bind the relay's port. Only root's socket may answer
        // the clients.
        let _ = writeln!(
            self.sent,
            "{ip} saddr {} {protocol} sport {} ct status dnat ct direction reply meta skuid != 0 drop",
            relay.ip(),
            relay.port()
        );
        let _ = writeln!(self.output, "{to_frontend} goto frontend{number}");

        // Direct connections to the relay's port are rejected, because they would bypass the choice
        // of interfaces.
        let condition = if forward.refuses {
            ""
        } else {
            "ct status & dnat == 0"
        };
        let reset = if *protocol == Protocol::Tcp {
            "with tcp reset"
        } else {
            ""
        };
        let _ = writeln!(
            self.input,
            "{} ct state new {condition} reject {reset}",
            match_destination(relay, *protocol, ip)
        );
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

/// The table.
pub const TABLES: NftTables = NftTables::new(&[(FAMILY, TABLE)]);

/// Returns the script that replaces the rules.
#[must_use]
pub fn script(forwards: &[PortForward]) -> String {
    let mut chains = ServiceChains::default();
    for (number, forward) in forwards.iter().enumerate() {
        chains.add(number, forward);
    }

    let mut script = nft::delete_table(FAMILY, TABLE);
    let _ = write!(
        script,
        "table {FAMILY} {TABLE} {{\n{}chain priority_mark {{\n{}}}\n",
        chains.balancers, chains.marks
    );

    let mark = "ct status dnat ct direction original jump priority_mark\n".to_owned();
    let service = MarkText(SERVICE);
    // The relay treats a client with one of this host's addresses as a local process, so drop such
    // packets if they come from outside.
    let borrowed = format!("meta priority {service} iifname != \"lo\" fib saddr type local drop\n");
    // IP_FREEBIND lets any user send from the IPv6 address of a container, so allow only root to
    // use a foreign source address.
    let forged = format!("meta priority {service} meta skuid != 0 fib saddr type != local drop\n");

    // The first chain that translates a connection decides. These run just before those of iptables
    // and `weave expose`.
    let input = format!("{mark}{borrowed}{}", chains.input);
    let sent = format!("{mark}{forged}{}", chains.sent);
    for (name, kind, hook, priority, rules) in [
        ("prerouting", "nat", "prerouting", -101, chains.prerouting),
        ("output", "nat", "output", -101, chains.output),
        ("postrouting", "nat", "postrouting", 99, chains.postrouting),
        ("input", "filter", "input", -2, input),
        ("forward", "filter", "forward", -2, mark.clone()),
        ("sent", "filter", "output", -2, sent),
    ] {
        let _ = writeln!(
            script,
            "chain {name} {{\ntype {kind} hook {hook} priority {priority}; policy accept;\n{rules}}}"
        );
    }

    script + "}\n"
}
