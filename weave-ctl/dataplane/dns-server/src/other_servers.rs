//! Other DNS servers on this host, which take precedence over a server that has not bound port 53
//! itself.

use std::io;
use std::net::Ipv4Addr;

use weave_os::socket_table;

use crate::server::PORT;

/// Returns whether any socket is bound to UDP port 53 of this address. This reads the socket tables
/// in `/proc`, because binding the port as a test could make another server fail as it starts.
pub(crate) fn listen_at(ip: Ipv4Addr) -> io::Result<bool> {
    let mut bound = socket_table::udp()?
        .into_iter()
        .map(|socket| socket.address);
    Ok(bound.any(|address| {
        address.port() == PORT && (address.ip() == ip || address.ip().is_unspecified())
    }))
}
