//! Processes that listen on a port, from `/proc`.

use std::collections::BTreeSet;

use procfs::process::{FDTarget, Process, all_processes};
use weave_doctor::facts::PortUser;
use weave_os::socket_table::BoundSocket;

/// Returns which of `ports` have a listener among the `sockets` of `protocol` (`TCP` or `UDP`), each
/// with the owning process if that can be determined. Sockets of the `standby` process are ignored,
/// because it keeps them open on the daemon's behalf.
pub(super) fn users(
    protocol: &str,
    sockets: &[BoundSocket],
    ports: impl IntoIterator<Item = u16>,
    standby: Option<i32>,
) -> Vec<PortUser> {
    let standby = standby.and_then(|pid| Process::new(pid).ok());

    let mut users = Vec::new();
    for port in ports.into_iter().collect::<BTreeSet<_>>() {
        let mut listeners = sockets.iter().filter(|socket| socket.is_listening);
        if let Some(socket) = listeners.rfind(|socket| socket.address.port() == port)
            && !standby
                .as_ref()
                .is_some_and(|standby| has_socket(standby, socket))
        {
            users.push(PortUser {
                port: format!("{protocol} port {port}"),
                who: owner(socket),
            });
        }
    }
    users
}

fn owner(socket: &BoundSocket) -> Option<String> {
    let mut processes = all_processes().ok()?.flatten();
    let stat = processes
        .find(|process| has_socket(process, socket))?
        .stat()
        .ok()?;
    Some(format!(
        "process {} ({})",
        stat.pid,
        stat.comm.escape_debug()
    ))
}

fn has_socket(process: &Process, socket: &BoundSocket) -> bool {
    let mut open = process.fd().into_iter().flatten().flatten();
    open.any(|file| matches!(file.target, FDTarget::Socket(inode) if inode == socket.inode))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_os::socket_table::{tcp, udp};

    use super::*;

    #[test]
    fn a_listener_is_found_with_its_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp_port = listener.local_addr().unwrap().port();
        let udp_port = socket.local_addr().unwrap().port();
        let us = format!("process {} (", std::process::id());

        for (protocol, sockets, port) in [("TCP", tcp(), tcp_port), ("UDP", udp(), udp_port)] {
            let found = users(protocol, &sockets.unwrap(), [port], None).remove(0);
            assert_eq!(found.port, format!("{protocol} port {port}"));
            let who = found.who.unwrap();
            assert!(who.starts_with(&us), "{who}");
        }

        drop(listener);
        assert_eq!(users("TCP", &tcp().unwrap(), [tcp_port], None), []);
    }
}
