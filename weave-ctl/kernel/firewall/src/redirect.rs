//! Redirects connections within a network namespace by destination NAT. The rules are in an
//! nftables table with an owner (Linux 5.12): the kernel removes the table when the last copy of
//! the owning socket is closed, even by a crash.
//!
//! This module builds the netlink messages itself, because a table owned by the program `nft` would
//! disappear when that program exits.
//!
//! The redirect diverts a container's DNS queries, and [`Redirect`] contains the owning socket. Two
//! more tables have no owner, and so outlast the redirect: they keep resolvers from accepting a
//! wrong NXDOMAIN from the original server while the redirect is down.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::OwnedFd;

use libc::NETLINK_NETFILTER;
use netlink_sys::Socket;
use weave_netlink::nfnetlink::{
    attribute, compare, discard, expression, has_table, kernel, load, message, nested, nfta,
    number, numbers, set, text, transaction,
};
use weave_netlink::{Netns, raw_netlink};

use crate::service::{Protocol, conntrack};

/// Name of the table; each namespace has at most one.
const TABLE: &str = "weave-names";
/// Name of the table that [`Redirect::leave_guard`] makes. It has no owner.
const GUARD: &str = "weave-names-guard";
/// Name of the table that turns the original server's NXDOMAIN into SERVFAIL. The table has no
/// owner, because it is needed after a crash has ended the redirect, when the original server gets
/// queries for names that only weave knows.
const SERVFAIL: &str = "weave-names-servfail";
/// Priority of the filter chains, which run before all NAT.
const RAW: i32 = -300;
/// Maximum number of the guard's rules, so that they fit into one request.
const MAX_GUARDED: usize = 200;
const CHAIN: &str = "output";
/// Priority before the NAT rules of iptables and Docker (-100), because the first NAT rule that
/// matches is final.
const PRIORITY: i32 = -110;

/// What the table [`SERVFAIL`] does with NXDOMAIN. Either way, resolvers report a temporary
/// failure.
#[derive(Clone, Copy)]
enum NxdomainAction {
    Rewrite,
    /// Drops the response. Used for containers in a user namespace, where newer kernels don't allow
    /// rules to modify packets.
    Drop,
}

/// Active redirect. It lasts until [`Redirect::end`], or until all copies of its descriptor are
/// closed.
pub struct Redirect(Socket);

impl From<OwnedFd> for Redirect {
    fn from(socket: OwnedFd) -> Self {
        Self(socket.into())
    }
}

impl From<Redirect> for OwnedFd {
    fn from(redirect: Redirect) -> Self {
        redirect.0.into()
    }
}

impl Redirect {
    /// Redirects packets to `from` that are sent in the calling thread's network namespace to `to`,
    /// except packets from the source address `except`.
    ///
    /// # Errors
    /// If the kernel refuses: `EOPNOTSUPP` before Linux 5.12, `EEXIST` or `EPERM` if the table
    /// exists already.
    pub fn begin(from: SocketAddrV4, to: SocketAddrV4, except: Ipv4Addr) -> io::Result<Self> {
        let socket = match create_tables(from, to, except, NxdomainAction::Rewrite) {
            Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
                create_tables(from, to, except, NxdomainAction::Drop)?
            }
            created => created?,
        };

        forget_udp_flows(from);
        Ok(Self(socket))
    }

    /// Ends the redirect of packets to `from`, even if other processes have copies of its
    /// descriptor. Blocks for some milliseconds.
    ///
    /// # Errors
    /// If the network namespace cannot be entered.
    pub fn end(&self, from: SocketAddrV4) -> io::Result<()> {
        self.delete_table(SERVFAIL);
        self.delete_table(TABLE);

        let ns = Netns::of_socket(&self.0).map_err(io::Error::other)?;
        let thread = std::thread::Builder::new().spawn(move || {
            nix::sched::setns(&ns, nix::sched::CloneFlags::CLONE_NEWNET)?;
            forget_udp_flows(from);
            Ok(())
        })?;

        thread
            .join()
            .map_err(|_| io::Error::other("the thread panicked"))?
    }

    /// Undoes [`Redirect::leave_guard`].
    pub fn remove_guard(&self) {
        self.delete_table(GUARD);
    }

    fn delete_table(&self, name: &str) {
        // Check first, because deleting a missing table aborts the transaction, which takes the
        // kernel about 10 ms.
        if matches!(has_table(&self.0, kernel::IPV4, name), Ok(false)) {
            return;
        }

        let delete = command(
            kernel::DELETE_TABLE,
            libc::NLM_F_ACK as u16,
            &[text(nfta::TABLE, name)],
        );
        #[expect(
            clippy::let_underscore_must_use,
            reason = "this fails only if the namespace is gone"
        )]
        let _ = raw_netlink::exchange(&self.0, &transaction(&[delete]), |_| {});
    }

    /// Drops UDP queries to `server` for these names, which are in DNS wire format, until the next
    /// [`Redirect::remove_guard`] in this namespace. Resolvers then retry, instead of accepting a
    /// wrong answer from `server`.
    ///
    /// # Errors
    /// If the kernel refuses.
    pub fn leave_guard(&self, server: SocketAddrV4, names: &[Vec<u8>]) -> io::Result<()> {
        /// Offset of the queried name from the start of the UDP header, in bytes.
        const NAME_OFFSET: u32 = 20;
        /// Size of an nftables register in bytes. Longer names are compared in several parts.
        const REGISTER_SIZE: usize = 16;

        let create = libc::NLM_F_CREATE as u16;
        let mut all = vec![
            command(kernel::NEW_TABLE, create, &[text(nfta::TABLE, GUARD)]),
            command(kernel::NEW_CHAIN, create, &chain(GUARD, "filter", RAW)),
        ];

        for (position, name) in names.iter().take(MAX_GUARDED).enumerate().rev() {
            let mut expressions = Vec::from(is_for(server));
            for (offset, part) in (NAME_OFFSET..)
                .step_by(REGISTER_SIZE)
                .zip(name.chunks(REGISTER_SIZE))
            {
                expressions.extend([
                    load(kernel::TRANSPORT_HEADER, offset, part.len() as u32),
                    compare(kernel::EQUAL, part),
                ]);
            }
            expressions.push(discard());

            let ack = if position == 0 {
                libc::NLM_F_ACK as u16
            } else {
                0
            };
            let flags = create | ack;
            all.push(command(kernel::NEW_RULE, flags, &rule(GUARD, &expressions)));
        }

        match names {
            [] => Ok(()),
            _ => raw_netlink::exchange(&self.0, &transaction(&all), |_| {}),
        }
    }
}

/// Creates the tables of a redirect, and returns the socket that owns its NAT table.
fn create_tables(
    from: SocketAddrV4,
    to: SocketAddrV4,
    except: Ipv4Addr,
    nxdomain: NxdomainAction,
) -> io::Result<Socket> {
    // The kernel has already answered when `send` returns, so the socket can be non-blocking.
    let socket = raw_netlink::subscribe(NETLINK_NETFILTER, &[])?;
    raw_netlink::exchange(&socket, &batch(from, to, except, nxdomain), |_| {})?;
    Ok(socket)
}

/// Makes the UDP flows to `server` pass the NAT rules again. A client that keeps its socket, as
/// nginx does, would otherwise stay with its first destination for ever.
fn forget_udp_flows(server: SocketAddrV4) {
    if let Err(error) = conntrack::sweep(|flow| flow.frontend == (server.into(), Protocol::Udp)) {
        tracing::warn!(%error, "cannot reset the tracked DNS flows of a container");
    }
}

/// Returns the messages of one transaction that creates the table, the chain and the rule.
fn batch(
    from: SocketAddrV4,
    to: SocketAddrV4,
    except: Ipv4Addr,
    nxdomain: NxdomainAction,
) -> Vec<u8> {
    use kernel::{DESTINATION_NAT, IPV4, NETWORK_HEADER, NOT_EQUAL, TABLE_OWNER};

    let create = (libc::NLM_F_CREATE | libc::NLM_F_EXCL) as u16;
    // The first argument of each attribute is its type in `nf_tables.h`: `NFTA_TABLE_*`,
    // `NFTA_HOOK_*` and so on.
    let table = [
        text(nfta::TABLE, TABLE),
        number(nfta::TABLE_FLAGS, TABLE_OWNER),
    ];

    // Matches source address, destination address and destination port, given by offset and length
    // in bytes. NAT then takes the new address from register 1 and the new port from register 2.
    let expressions = [
        load(NETWORK_HEADER, 12, 4),
        compare(NOT_EQUAL, &except.octets()),
        set(1, &to.ip().octets()),
        set(2, &to.port().to_be_bytes()),
        expression(
            "nat",
            &numbers(&[
                (nfta::NAT_TYPE, DESTINATION_NAT),
                (nfta::NAT_FAMILY, IPV4.into()),
                (nfta::NAT_REG_ADDR, 1),
                (nfta::NAT_REG_PORT, 2),
            ]),
        ),
    ];
    let rule = rule(TABLE, &[&is_for(from)[..], &expressions].concat());

    let last = (libc::NLM_F_CREATE | libc::NLM_F_APPEND | libc::NLM_F_ACK) as u16;
    transaction(&[
        command(kernel::NEW_TABLE, create, &table),
        servfail_table(*from.ip(), except, nxdomain),
        command(kernel::NEW_CHAIN, create, &chain(TABLE, "nat", PRIORITY)),
        command(kernel::NEW_RULE, last, &rule),
    ])
}

/// Returns the messages that create or replace the table [`SERVFAIL`]. Responses to `except` stay
/// as they are.
fn servfail_table(server: Ipv4Addr, except: Ipv4Addr, nxdomain: NxdomainAction) -> Vec<u8> {
    use kernel::{EQUAL, TRANSPORT_HEADER};

    let create = libc::NLM_F_CREATE as u16;

    let mut all = vec![
        command(kernel::NEW_TABLE, create, &[text(nfta::TABLE, SERVFAIL)]),
        command(kernel::NEW_CHAIN, create, &chain(SERVFAIL, "filter", RAW)),
        command(
            kernel::DELETE_RULE,
            0,
            &[text(nfta::TABLE, SERVFAIL), text(nfta::RULE_CHAIN, CHAIN)],
        ),
        response_rule(
            server,
            except,
            libc::IPPROTO_UDP,
            &replace_nxdomain(8, nxdomain),
        ),
    ];

    // Docker sends each TCP response with one write, after a two-byte length. Linux 5.12 can't
    // match at an offset from the start of the TCP payload, so add a rule for each possible header
    // length.
    for words in 5..=15_u8 {
        let start = u32::from(words) * 4 + 2;
        let mut expressions = vec![
            load(TRANSPORT_HEADER, 12, 1),
            mask(0xf0),
            compare(EQUAL, &[words << 4]),
            // Require a question count of 1, to distinguish a DNS header from a later segment of a
            // long response.
            load(TRANSPORT_HEADER, start + 4, 2),
            compare(EQUAL, &[0, 1]),
        ];
        expressions.extend(replace_nxdomain(start, nxdomain));
        all.push(response_rule(
            server,
            except,
            libc::IPPROTO_TCP,
            &expressions,
        ));
    }

    all.concat()
}

/// Encodes a rule of the table `SERVFAIL` that applies `rest` to the packets of this protocol from
/// `server`, unless they go to `except`.
fn response_rule(server: Ipv4Addr, except: Ipv4Addr, protocol: i32, rest: &[Vec<u8>]) -> Vec<u8> {
    use kernel::{EQUAL, NETWORK_HEADER, NOT_EQUAL};

    let is_response = [
        load(NETWORK_HEADER, 12, 4),
        compare(EQUAL, &server.octets()),
        load(NETWORK_HEADER, 16, 4),
        compare(NOT_EQUAL, &except.octets()),
        load(NETWORK_HEADER, 9, 1),
        compare(EQUAL, &[protocol as u8]),
    ];
    let expressions = [&is_response[..], rest].concat();

    command(
        kernel::NEW_RULE,
        libc::NLM_F_CREATE as u16,
        &rule(SERVFAIL, &expressions),
    )
}

/// Encodes the expressions that rewrite or drop NXDOMAIN in a DNS message, which begins `start`
/// bytes after the start of the transport header.
fn replace_nxdomain(start: u32, nxdomain: NxdomainAction) -> Vec<Vec<u8>> {
    use kernel::{EQUAL, TRANSPORT_HEADER};
    const NXDOMAIN: u8 = 3;
    /// Response code SERVFAIL (2), combined with the flag "recursion available" in the same byte.
    const SERVER_FAILURE: u8 = 0x82;

    // The response code is in the fourth byte of the DNS header (RFC 1035, 4.1.1).
    let rcode = start + 3;
    let mut expressions = vec![
        load(TRANSPORT_HEADER, rcode, 1),
        mask(0x0f),
        compare(EQUAL, &[NXDOMAIN]),
    ];

    // Write register 1 into the packet. The checksum needs no update, because the loopback
    // interface neither computes nor checks it.
    let store = numbers(&[
        (nfta::PAYLOAD_SREG, 1),
        (nfta::PAYLOAD_BASE, TRANSPORT_HEADER),
        (nfta::PAYLOAD_OFFSET, rcode),
        (nfta::PAYLOAD_LEN, 1),
    ]);

    match nxdomain {
        NxdomainAction::Rewrite => {
            expressions.extend([set(1, &[SERVER_FAILURE]), expression("payload", &store)])
        }
        NxdomainAction::Drop => expressions.push(discard()),
    }

    expressions
}

/// Encodes an expression that keeps only these bits of the byte in register 1.
fn mask(bits: u8) -> Vec<u8> {
    let mut attributes = numbers(&[
        (nfta::BITWISE_SREG, 1),
        (nfta::BITWISE_DREG, 1),
        (nfta::BITWISE_LEN, 1),
    ]);

    attributes.push(nested(
        nfta::BITWISE_MASK,
        &[attribute(nfta::DATA_VALUE, &[bits])],
    ));
    attributes.push(nested(
        nfta::BITWISE_XOR,
        &[attribute(nfta::DATA_VALUE, &[0])],
    ));

    expression("bitwise", &attributes)
}

/// Encodes a message about an object of the family IPv4.
fn command(kind: u16, flags: u16, attributes: &[Vec<u8>]) -> Vec<u8> {
    message(kind, flags, kernel::IPV4, 0, attributes)
}

/// Returns the attributes of a table's chain for outgoing packets.
fn chain(table: &str, kind: &str, priority: i32) -> [Vec<u8>; 4] {
    let hook = [
        number(nfta::HOOK_NUMBER, kernel::HOOK_OUTPUT),
        number(nfta::HOOK_PRIORITY, priority.cast_unsigned()),
    ];

    [
        text(nfta::TABLE, table),
        text(nfta::CHAIN_NAME, CHAIN),
        nested(nfta::CHAIN_HOOK, &hook),
        text(nfta::CHAIN_TYPE, kind),
    ]
}

/// Returns the attributes of a rule in a table's chain for outgoing packets.
fn rule(table: &str, expressions: &[Vec<u8>]) -> [Vec<u8>; 3] {
    [
        text(nfta::TABLE, table),
        text(nfta::RULE_CHAIN, CHAIN),
        nested(nfta::RULE_EXPRESSIONS, expressions),
    ]
}

/// Encodes the expressions that match a destination address and port.
fn is_for(to: SocketAddrV4) -> [Vec<u8>; 4] {
    [
        load(kernel::NETWORK_HEADER, 16, 4),
        compare(kernel::EQUAL, &to.ip().octets()),
        load(kernel::TRANSPORT_HEADER, 2, 2),
        compare(kernel::EQUAL, &to.port().to_be_bytes()),
    ]
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use super::*;
    use weave_net_testkit::{ip, new_netns};

    /// Sends a request from `source` to `to` and returns the reply, which is the name of the
    /// server.
    fn query(source: &str, to: SocketAddrV4) -> String {
        let socket = UdpSocket::bind((source, 0)).unwrap();
        socket
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();
        socket.connect(to).unwrap();
        socket.send(b"who?").unwrap();

        let mut answer = [0; 16];
        let length = socket.recv(&mut answer).unwrap();
        String::from_utf8_lossy(&answer[..length]).into_owned()
    }

    fn spawn_server(at: SocketAddrV4, name: &'static str) -> SocketAddrV4 {
        let socket = UdpSocket::bind(at).unwrap();
        let address = SocketAddrV4::new(*at.ip(), socket.local_addr().unwrap().port());

        std::thread::spawn(move || {
            let mut request = [0; 16];
            while let Ok((_, from)) = socket.recv_from(&mut request) {
                socket.send_to(name.as_bytes(), from).unwrap();
            }
        });
        address
    }

    /// Sends a DNS header with this response code from `server` over TCP, and returns the code that
    /// arrives.
    fn code_over_tcp(server: SocketAddrV4, code: u8) -> u8 {
        let listener = TcpListener::bind(server).unwrap();
        let mut client = TcpStream::connect(server).unwrap();
        client
            .set_read_timeout(Some(Duration::from_secs(10)))
            .unwrap();

        let mut frame = [0, 12, 0, 7, 0x81, 0x80 | code, 0, 1, 0, 0, 0, 0, 0, 0];
        listener.accept().unwrap().0.write_all(&frame).unwrap();
        client.read_exact(&mut frame).unwrap();
        frame[5] & 0x0f
    }

    /// The test servers reply with their names. A name's fourth byte is where DNS has the response
    /// code, and the low bits of a `c` are 3, which is NXDOMAIN.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn nxdomain_becomes_servfail_after_a_crash_but_not_after_the_end() {
        let ns = new_netns();
        ip(&ns, "link set lo up").await;

        ns.run(|| {
            let theirs = spawn_server("127.0.0.11:53".parse().unwrap(), "...c");
            let ours = spawn_server("127.0.0.12:0".parse().unwrap(), "ourc");
            let begin = || Redirect::begin(theirs, ours, *ours.ip()).unwrap();

            drop(begin());
            assert_eq!(
                query("127.0.0.1", theirs),
                String::from_utf8_lossy(b"...\x82")
            );

            for timestamps in ["1", "0"] {
                std::fs::write("/proc/sys/net/ipv4/tcp_timestamps", timestamps).unwrap();
                assert_eq!(code_over_tcp(theirs, 3), 2);
                assert_eq!(code_over_tcp(theirs, 0), 0);
            }

            let redirect = begin();
            assert_eq!(query("127.0.0.1", theirs), "ourc");
            assert_eq!(query("127.0.0.12", theirs), "...c");

            redirect.end(theirs).unwrap();
            assert_eq!(code_over_tcp(theirs, 3), 3);
            assert_eq!(query("127.0.0.1", theirs), "...c");
        })
        .await
        .unwrap();
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn redirect_ends_with_its_owner() {
        let ns = new_netns();
        ip(&ns, "link set lo up").await;

        ns.run(|| {
            let theirs = spawn_server("127.0.0.11:53".parse().unwrap(), "theirs");
            let ours = spawn_server("127.0.0.12:0".parse().unwrap(), "ours");
            assert_eq!(query("127.0.0.1", theirs), "theirs");

            let redirect = match Redirect::begin(theirs, ours, *ours.ip()) {
                Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => return,
                result => result.unwrap(),
            };
            assert_eq!(query("127.0.0.1", theirs), "ours");
            assert_eq!(query("127.0.0.12", theirs), "theirs", "the exception");

            assert!(Redirect::begin(theirs, ours, *ours.ip()).is_err(), "twice");
            assert_eq!(query("127.0.0.1", theirs), "ours");

            drop(redirect);
            assert_eq!(query("127.0.0.1", theirs), "theirs");
        })
        .await
        .unwrap();
    }

    /// Docker's option `userns-remap` puts containers into such a namespace.
    #[tokio::test]
    #[ignore = "needs root"]
    async fn redirect_works_in_a_user_namespace() {
        let mut owner = Command::new("unshare")
            .args(["--user", "--net", "sh", "-c", "echo; read line"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        owner.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let ns = Netns::of_pid(owner.id()).unwrap();
        owner.wait().unwrap();
        ip(&ns, "link set lo up").await;

        ns.run(|| {
            let theirs = spawn_server("127.0.0.11:53".parse().unwrap(), "theirs");
            let ours = spawn_server("127.0.0.12:0".parse().unwrap(), "ours");
            let _redirect = Redirect::begin(theirs, ours, *ours.ip()).unwrap();
            assert_eq!(query("127.0.0.1", theirs), "ours");
        })
        .await
        .unwrap();
    }
}
