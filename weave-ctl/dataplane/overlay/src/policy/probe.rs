//! Test frames for `BPF_PROG_TEST_RUN`. `weave policy check` runs them through the loaded programs
//! to get the kernel's own verdict.

use std::net::{IpAddr, SocketAddr};

use aya::programs::{ProgramError, SchedClassifier, TestRun as _, TestRunOptions};
use weave_common::policy::test_run::{self, Mode};
use weave_common::policy::{FIRST_CLIENT_PORT, ICMP, ICMPV6, TCP, Verdict, mark};
use weave_common::{host_ip, ip_bytes};
use weave_policy::explain::ConnectionProbe;

// Offsets of the fields `priority` and `cb` in `struct __sk_buff`, and size of the output buffer,
// all in words of 32 bits. The kernel demands room for the whole structure.
const PRIORITY: usize = 8;
const CB: usize = 12;
const CONTEXT_WORDS: usize = 128;

/// Frame at a container's port.
pub struct TestFrame {
    /// Interface index of the port.
    pub ifindex: u32,
    /// The frame, from its Ethernet header on.
    pub bytes: Vec<u8>,
    /// Whether a process of this host sends the frame.
    pub is_from_host: bool,
    /// How the program treats the frame.
    pub mode: Mode,
}

impl From<&ConnectionProbe> for TestFrame {
    fn from(probe: &ConnectionProbe) -> Self {
        let source = (probe.source, FIRST_CLIENT_PORT);
        let destination = (probe.destination, probe.port.number);
        Self {
            ifindex: probe.ifindex,
            bytes: first_frame(probe.port.protocol, source.into(), destination.into()),
            is_from_host: probe.is_from_host,
            mode: Mode::Dry,
        }
    }
}

impl TestFrame {
    /// Runs the frame through `program`. An all-zero destination MAC address is replaced by
    /// `host_mac`.
    pub(super) fn run(
        &self,
        program: &SchedClassifier,
        host_mac: [u8; 6],
    ) -> Result<Verdict, ProgramError> {
        let bytes = match self.bytes.strip_prefix(&[0; 6]) {
            Some(rest) => [&host_mac, rest].concat(),
            None => self.bytes.clone(),
        };

        let mut input = [[0; 4]; CB + 5];
        let mut output = [[0; 4]; CONTEXT_WORDS];
        input[PRIORITY] = if self.is_from_host { mark::TRUSTED } else { 0 }.to_ne_bytes();
        input[CB + test_run::PORT] = self.ifindex.to_ne_bytes();
        input[CB + test_run::MODE] = (self.mode as u32).to_ne_bytes();

        program.test_run(TestRunOptions {
            data_in: Some(&bytes),
            ctx_in: Some(input.as_flattened()),
            ctx_out: Some(output.as_flattened_mut()),
            ..TestRunOptions::default()
        })?;

        let [action, rule] =
            [test_run::ACTION, test_run::RULE].map(|at| u32::from_ne_bytes(output[CB + at]));
        Ok(Verdict { action, rule })
    }
}

/// Returns the first frame of a connection: TCP SYN, ICMP echo request, or any packet of another
/// protocol. It has 20 bytes behind the IP header, and neither MAC addresses nor checksums.
#[must_use]
pub fn first_frame(protocol: u8, source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let mut payload = [0; 20];
    payload[..4].copy_from_slice(
        [source.port(), destination.port()]
            .map(u16::to_be_bytes)
            .as_flattened(),
    );
    match protocol {
        TCP => payload[12..14].copy_from_slice(&[0x50, 0x02]),
        ICMP => payload[0] = 8,
        ICMPV6 => payload[0] = 128,
        _ => {}
    }

    frame(protocol, source.ip(), destination.ip(), &payload)
}

/// Returns a TCP segment without data, and with the flag ACK.
pub(super) fn acknowledgement(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let mut frame = first_frame(TCP, source, destination);
    let flags = frame.len() - 20 + 13;
    frame[flags] = 0x10;
    frame
}

/// Returns an Ethernet frame with an IP packet, without MAC addresses and checksum.
#[must_use]
pub fn frame(protocol: u8, source: IpAddr, destination: IpAddr, payload: &[u8]) -> Vec<u8> {
    let [from, to] = [source, destination].map(|ip| ip_bytes(host_ip(ip)));
    let len = |header: usize| ((header + payload.len()) as u16).to_be_bytes();

    let parts: [&[u8]; 5] = match source {
        IpAddr::V4(_) => [
            &[0x08, 0, 0x45, 0],
            &len(20),
            &[0, 0, 0, 0, 64, protocol, 0, 0],
            &from[12..],
            &to[12..],
        ],
        IpAddr::V6(_) => [
            &[0x86, 0xdd, 0x60, 0, 0, 0],
            &len(0),
            &[protocol, 64],
            &from,
            &to,
        ],
    };

    [&[0; 12], parts.concat().as_slice(), payload].concat()
}
