//! State file with the next hop to each peer, so that a restarted daemon can keep the kernel's Open
//! vSwitch flows until it has reconnected. Each line has short ID, flags, neighbour, MTU, remote
//! address with port, and local address.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::{fs, io};

use weave_common::{NextHop, host_ip, ip_addr};
use weave_os::file::IfFound as _;

/// Name of the file in the directory for runtime files.
pub(super) const FILE_NAME: &str = "weave-ovs.hops";

/// Replaces the file.
pub(super) fn write(path: &Path, hops: &BTreeMap<u32, NextHop>) -> io::Result<()> {
    let lines = hops.iter().map(|(id, hop)| {
        let remote = SocketAddr::new(ip_addr(hop.remote_ip), hop.port);
        let local = ip_addr(hop.local_ip);
        format!(
            "{id} {} {} {} {remote} {local}\n",
            hop.flags, hop.via, hop.mtu
        )
    });

    weave_os::file::replace(path, lines.collect::<String>())
}

/// Returns the next hops that can be read. Traffic to other peers pauses until they are connected.
pub(super) fn read(path: &Path) -> BTreeMap<u32, NextHop> {
    let text = fs::read_to_string(path).if_found().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the saved next hops");
        None
    });
    text.unwrap_or_default().lines().filter_map(parse).collect()
}

fn parse(line: &str) -> Option<(u32, NextHop)> {
    let [id, flags, via, mtu, remote, local] =
        line.split(' ').collect::<Vec<_>>().try_into().ok()?;
    let remote: SocketAddr = remote.parse().ok()?;

    let hop = NextHop {
        flags: flags.parse().ok()?,
        via: via.parse().ok()?,
        mtu: mtu.parse().ok()?,
        remote_ip: host_ip(remote.ip()),
        port: remote.port(),
        local_ip: host_ip(local.parse().ok()?),
        ..NextHop::default()
    };
    Some((id.parse().ok()?, hop))
}
