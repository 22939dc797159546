//! Processes that listen on a port, from `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use weave_doctor::facts::PortUser;

/// State of a listening TCP socket, and of an unconnected UDP socket, in `/proc/net`.
pub(super) const LISTEN: &str = "0A";
pub(super) const UNCONNECTED: &str = "07";

/// Ports out of `ports` that have a socket of `protocol` (`TCP` or `UDP`) in this state, each with its process if that can
/// be determined.
pub(super) fn users(protocol: &str, state: &str, ports: impl IntoIterator<Item = u16>) -> Vec<PortUser> {
    let path = format!("/proc/net/{}", protocol.to_lowercase());
    let tables = ["", "6"].map(|family| fs::read_to_string(format!("{path}{family}")).unwrap_or_default());
    let lines = tables.iter().flat_map(|table| table.lines());
    let found: BTreeMap<u16, u64> = lines.filter_map(|line| socket(line, state)).collect();
    let user = |port| {
        Some(PortUser {
            port: format!("{protocol} port {port}"),
            who: owner(*found.get(&port)?),
        })
    };
    BTreeSet::from_iter(ports).into_iter().filter_map(user).collect()
}

/// Local port and inode of a line in `/proc/net`, if the socket has this state.
fn socket(line: &str, state: &str) -> Option<(u16, u64)> {
    let words: Vec<&str> = line.split_whitespace().collect();
    let (_, port) = words.get(1)?.rsplit_once(':')?;
    let port = u16::from_str_radix(port, 16).ok()?;
    let same = *words.get(3)? == state;
    same.then_some((port, words.get(9)?.parse().ok()?))
}

fn owner(inode: u64) -> Option<String> {
    let wanted = format!("socket:[{inode}]");
    let processes = fs::read_dir("/proc").ok()?.flatten();
    for process in processes {
        let name = process.file_name();
        let Some(pid) = name.to_str().and_then(|name| name.parse::<u32>().ok()) else {
            continue;
        };
        let files = fs::read_dir(process.path().join("fd"));
        for file in files.into_iter().flatten().flatten() {
            if fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == wanted.as_str()) {
                let comm = fs::read_to_string(process.path().join("comm")).unwrap_or_default();
                return Some(format!("process {pid} ({})", comm.trim()));
            }
        }
    }
    None
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_found_with_its_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let (tcp_port, udp_port) = (
            listener.local_addr().unwrap().port(),
            socket.local_addr().unwrap().port(),
        );
        let us = format!("process {} (", std::process::id());
        for (protocol, state, port) in [("TCP", LISTEN, tcp_port), ("UDP", UNCONNECTED, udp_port)] {
            let found = users(protocol, state, [port]).remove(0);
            assert_eq!(found.port, format!("{protocol} port {port}"));
            let who = found.who.unwrap();
            assert!(who.starts_with(&us), "{who}");
        }
        drop(listener);
        assert_eq!(users("TCP", LISTEN, [tcp_port]), []);
    }

    #[test]
    fn parsing_of_proc_net() {
        let line = "   0: 0100007F:1A7F 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1";
        assert_eq!(socket(line, LISTEN), Some((6783, 4711)));
        assert_eq!(socket(line, UNCONNECTED), None);
        assert_eq!(socket("  sl  local_address rem_address   st", LISTEN), None);
        assert_eq!(socket("", LISTEN), None);
    }
}
