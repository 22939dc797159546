//! Marks of congestion (RFC 6040) and the DSCP on each transport between hosts. The underlay plays
//! a router that marks outer packets, and the receiving container sees the result.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::AsRawFd;
use std::time::Duration;

use anyhow::{Result, ensure};
use socket2::SockRef;
use weave_common::ecn::{CE, ECT_0, ECT_1, NOT_ECT};
use weave_tests::endpoints::{Endpoint, attach_all, both_families, first_and_last, wait_all_pings};
use weave_tests::lab::{Host, Lab, Options, Plan, Underlay, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::sleeve;
use weave_tests::traffic::bulk_tcp;

/// DSCP "expedited forwarding", as part of a traffic class.
const EF: u8 = 46 << 2;
const BROADCAST: Ipv4Addr = Ipv4Addr::new(10, 47, 255, 255);
/// Length of the datagrams, in bytes.
const LENGTH: usize = 777;
/// Selects the outer packets of the datagrams, and no heartbeats.
const DATAGRAMS: &str = "meta length 800-1000";
const MARK_CAPABLE: &str = "IP ecn != not-ect IP ecn set ce";

/// Opens a UDP socket at a free port in a container.
fn bind_in(end: &Endpoint, address: IpAddr) -> Result<UdpSocket> {
    netns::inside(end.container.netns(), || Ok(UdpSocket::bind((address, 0))?))
}

/// Sockets in two containers.
struct DatagramFlow {
    sender: UdpSocket,
    receiver: UdpSocket,
    to: SocketAddr,
}

impl DatagramFlow {
    fn new(from: &Endpoint, to: &Endpoint, address: IpAddr) -> Result<Self> {
        let any = match address {
            IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
            IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
        };
        let (sender, receiver) = (bind_in(from, any)?, bind_in(to, any)?);

        sender.set_broadcast(true)?;
        receiver.set_read_timeout(Some(Duration::from_millis(500)))?;
        match address {
            IpAddr::V4(_) => SockRef::from(&receiver).set_recv_tos_v4(true)?,
            IpAddr::V6(_) => SockRef::from(&receiver).set_recv_tclass_v6(true)?,
        }

        let to = SocketAddr::new(address, receiver.local_addr()?.port());
        Ok(Self {
            sender,
            receiver,
            to,
        })
    }

    /// Sends a datagram that contains its own traffic class.
    fn send(&self, class: u8) -> Result<()> {
        match self.to {
            SocketAddr::V4(_) => SockRef::from(&self.sender).set_tos_v4(class.into())?,
            SocketAddr::V6(_) => SockRef::from(&self.sender).set_tclass_v6(class.into())?,
        }
        self.sender.send_to(&[class; LENGTH], self.to)?;
        Ok(())
    }

    /// Returns the traffic class with which a datagram was sent, and that with which it has
    /// arrived.
    fn receive(&self) -> Result<(u8, u8)> {
        // The control message has a header of 16 bytes.
        let (mut sent, mut control) = (0u8, [0u64; 3]);
        let mut vector = libc::iovec {
            iov_base: (&raw mut sent).cast(),
            iov_len: 1,
        };

        // SAFETY: zero is valid for all fields of the header, and its buffers outlive the call.
        let length = unsafe {
            let mut header: libc::msghdr = std::mem::zeroed();
            header.msg_iov = &raw mut vector;
            header.msg_iovlen = 1;
            header.msg_control = control.as_mut_ptr().cast();
            header.msg_controllen = 24;
            libc::recvmsg(self.receiver.as_raw_fd(), &raw mut header, 0)
        };
        ensure!(length == 1, "nothing has arrived at {}", self.to);
        Ok((sent, control[2] as u8))
    }

    /// Sends datagrams of these classes until one arrives, which must be one of the last class,
    /// changed to `expected`.
    fn check(&self, classes: &[u8], expected: u8) -> Result<()> {
        let (sent, arrived) = wait_for("a datagram", LIMIT, || {
            classes.iter().try_for_each(|class| self.send(*class))?;
            self.receive().map(Some)
        })?;
        ensure!(
            Some(&sent) == classes.last() && arrived == expected,
            "of {classes:x?} to {}, {sent:#x} has arrived as {arrived:#x}, not as {expected:#x}",
            self.to
        );
        Ok(())
    }
}

/// Launches all hosts, and waits until each has a connection with this state to the next.
fn launch(lab: &Lab, states: &[&str]) -> Result<Vec<Endpoint>> {
    lab.launch_all(&[])?;
    let ends = attach_all(lab)?;

    for (pair, state) in lab.hosts().windows(2).zip(states) {
        // The name of the peer follows the overlay that is in use.
        let parts = ["established", &format!("{state} 7a:")];
        pair[0].wait_connection_to(&pair[1], &parts)?;
        pair[1].wait_connection_to(&pair[0], &parts)?;
    }

    wait_all_pings(&ends)?;
    Ok(ends)
}

/// Sends by IPv4, IPv6 and broadcast from the first container to the last, while a router applies
/// `rule` on one link.
fn check_rule(
    lab: &Lab,
    ends: &[Endpoint],
    link: &[Host],
    rule: &str,
    classes: &[u8],
    expected: u8,
) -> Result<()> {
    let _router = lab.change_packets(&link[0], &link[1], &format!("{DATAGRAMS} {rule}"))?;
    let (first, last) = first_and_last(ends)?;
    for address in both_families(last.ip).into_iter().chain([BROADCAST.into()]) {
        DatagramFlow::new(first, last, address)?
            .check(classes, expected)
            .map_err(|error| error.context(format!("with `{rule}` behind {}", link[0].name())))?;
    }
    Ok(())
}

/// Checks the marks of a router on each link, and that no DSCP is copied.
fn check_marks(lab: &Lab, states: &[&str]) -> Result<Vec<Endpoint>> {
    let ends = launch(lab, states)?;
    for link in lab.hosts().windows(2) {
        let check =
            |rule, classes: &[u8], expected| check_rule(lab, &ends, link, rule, classes, expected);
        check(MARK_CAPABLE, &[EF | ECT_0], EF | CE)?;
        check(MARK_CAPABLE, &[NOT_ECT], NOT_ECT)?;
        check("IP ecn ect0 IP ecn set ect1", &[ECT_0], ECT_1)?;
        check("IP ecn set ce", &[NOT_ECT, ECT_1], CE)?;
        check("IP ecn set not-ect", &[CE], CE)?;
        check("IP dscp ef IP ecn set ce", &[EF | ECT_0], EF | ECT_0)?;
    }
    Ok(ends)
}

/// Checks the marks between two hosts, their counter of drops, and a TCP connection, whose packets
/// travel in batches.
fn check_pair(lab: &Lab, state: &str) -> Result<()> {
    let ends = check_marks(lab, &[state])?;
    let report = lab.host(2)?.report()?;
    let counters = if state.ends_with("sleeve") {
        report.sleeve.map(|sleeve| sleeve.counters)
    } else {
        report.fast_datapath.map(|fast| fast.counters)
    };
    let dropped = counters.and_then(|counters| counters.get("drop_congested").copied());
    ensure!(dropped >= Some(2), "drop_congested is {dropped:?}");

    let (first, last) = first_and_last(&ends)?;
    let sysctl = "echo 1 > /proc/sys/net/ipv4/tcp_ecn";
    first.container.exec(&["sh", "-ec", sysctl])?.ok()?;
    let rule = format!("numgen inc mod 4 == 0 {MARK_CAPABLE}");
    let _router = lab.change_packets(lab.host(1)?, lab.host(2)?, &rule)?;
    for address in both_families(last.ip) {
        bulk_tcp(
            first.container.netns(),
            last.container.netns(),
            address,
            1 << 20,
        )?;
    }

    let counted = first
        .container
        .exec(&["nstat", "-asz", "TcpExtTCPDeliveredCE"])?
        .ok()?;
    let marked = counted
        .split_whitespace()
        .find_map(|word| word.parse::<u64>().ok());
    ensure!(
        marked > Some(0),
        "the sender has heard of no congestion: {counted}"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn marks_pass_with_stack_bypass() {
    for underlay in [Underlay::Ipv4, Underlay::Ipv6] {
        Plan::mesh(2)
            .trusted()
            .dual_stack()
            .underlay(underlay)
            .test("ecn-bypass", |lab| check_pair(lab, "fastdp"));
    }
}

#[test]
#[ignore = "needs root"]
fn marks_pass_sleeve() {
    let cases = sleeve::cases("ecn-sleeve", Plan::mesh(2).dual_stack()).into_iter();
    for ((name, plan, _), underlay) in cases.zip([Underlay::Ipv6, Underlay::Ipv4]) {
        plan.underlay(underlay)
            .test(&name, |lab| check_pair(lab, "sleeve"));
    }
}

/// Only the relays of an open cluster see the frames that they pass on.
#[test]
#[ignore = "needs root"]
fn marks_pass_a_relay() {
    for xdp in ["--xdp=off", "--xdp=native"] {
        let plan = Plan::line(3)
            .without_keys()
            .dual_stack()
            .options(Options::new().arg(xdp));
        plan.test("ecn-relay", |lab| {
            check_marks(lab, &["fastdp"; 2]).map(drop)
        });
    }
}

#[test]
#[ignore = "needs root"]
fn marks_pass_between_the_overlays() {
    for (host, states) in [(1, ["sleeve", "fastdp"]), (3, ["fastdp", "sleeve"])] {
        let plan = Plan::line(3)
            .without_keys()
            .dual_stack()
            .host_options(host, Options::new().no_fastdp());
        plan.test("ecn-mixed", |lab| check_marks(lab, &states).map(drop));
    }
}

#[test]
#[ignore = "needs root, ESP"]
fn marks_pass_esp() {
    let plan = Plan::mesh(2).dual_stack();
    plan.test("ecn-esp", |lab| {
        check_marks(lab, &["encrypted fastdp"]).map(drop)
    });
}

#[test]
#[ignore = "needs root, Open vSwitch"]
fn marks_pass_open_vswitch() {
    let plan = Plan::mesh(2)
        .trusted()
        .dual_stack()
        .options(Options::new().arg("--datapath=ovs"));
    plan.test("ecn-ovs", |lab| check_marks(lab, &["fastdp"]).map(drop));
}

#[test]
#[ignore = "needs root"]
fn the_dscp_is_copied_on_request() {
    let copying = Options::new().arg("--copy-dscp");
    for (options, state) in [(copying.clone(), "fastdp"), (copying.no_fastdp(), "sleeve")] {
        Plan::mesh(2)
            .trusted()
            .dual_stack()
            .options(options)
            .test("dscp", |lab| {
                let ends = launch(lab, &[state])?;
                check_rule(
                    lab,
                    &ends,
                    lab.hosts(),
                    "IP dscp ef IP ecn set ce",
                    &[EF | ECT_0],
                    EF | CE,
                )?;
                // The network between the hosts does not change the DSCP that containers see.
                check_rule(lab, &ends, lab.hosts(), "IP dscp set cs1", &[EF], EF)
            });
    }
}
