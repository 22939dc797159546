//! Options and connection states for tests of sleeve.

use std::net::UdpSocket;

use anyhow::Result;
use socket2::{Domain, Protocol, Socket, Type};

use crate::lab::firewall::SLEEVE_PORT;
use crate::lab::{Host, Options, Plan, netns};
use crate::process::{LIMIT, wait_for_without_backoff};

/// Password for clusters without host keys.
pub const PASSWORD: &str = "correct horse battery staple";
/// State of a connection within trusted subnets in `status connections`.
pub const UNENCRYPTED: &str = "established unencrypted sleeve";
/// State of a connection of an open cluster in `status connections`.
pub const OPEN: &str = "established sleeve";
/// State of an encrypted connection in `status connections`.
pub const ENCRYPTED: &str = "established encrypted sleeve";

/// Returns the start of the next sleeve packet that a host receives: the session ID, or without
/// encryption the sender's peer name.
///
/// # Errors
/// If no packet arrives in time.
pub fn next_sender_id(host: &Host) -> Result<[u8; 6]> {
    let domain = Domain::for_address((host.address(), 0).into());
    // Raw sockets deliver the IP header only for IPv4.
    let ip_header = if domain == Domain::IPV4 { 20 } else { 0 };
    let raw = netns::inside(host.netns(), || {
        Ok(Socket::new(
            domain,
            Type::from(libc::SOCK_RAW),
            Some(Protocol::UDP),
        )?)
    })?;
    let socket = UdpSocket::from(raw);
    socket.set_read_timeout(Some(LIMIT))?;

    wait_for_without_backoff("a packet of sleeve", LIMIT, || {
        let mut packet = [0; 64];
        let length = socket.recv(&mut packet)?;
        let udp = packet.get(ip_header..length).unwrap_or_default();
        if udp.get(2..4) != Some(SLEEVE_PORT.to_be_bytes().as_slice()) {
            return Ok(None);
        }
        Ok(udp.get(8..).and_then(<[u8]>::first_chunk::<6>).copied())
    })
}

/// Returns two cases of `plan` on sleeve, without and with encryption: name of the lab, its plan,
/// and the state in `status connections`.
pub fn cases(name: &str, plan: Plan) -> [(String, Plan, &'static str); 2] {
    let plan = plan.options(Options::new().no_fastdp());
    [
        (name.to_owned(), plan.clone().trusted(), UNENCRYPTED),
        (format!("{name}-sealed"), plan, ENCRYPTED),
    ]
}
