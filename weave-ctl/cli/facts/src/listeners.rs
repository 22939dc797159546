//! Processes that listen on a port, from `/proc`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use weave_doctor::facts::PortUser;

/// State of a listening TCP socket in `/proc/net`.
pub(super) const LISTEN: &str = "0A";
/// State of an unconnected UDP socket in `/proc/net`.
pub(super) const UNCONNECTED: &str = "07";

/// Returns which of `ports` have a socket of `protocol` (`TCP` or `UDP`) in `state`, each with the
/// owning process if that can be determined. Sockets of the `standby` process are ignored, because
/// it keeps them open on the daemon's behalf.
pub(super) fn users(
    protocol: &str,
    state: &str,
    ports: impl IntoIterator<Item = u16>,
    standby: Option<i32>,
) -> Vec<PortUser> {
    let path = format!("/proc/net/{}", protocol.to_lowercase());
    let tables =
        ["", "6"].map(|family| fs::read_to_string(format!("{path}{family}")).unwrap_or_default());
    let found: BTreeMap<u16, u64> = tables
        .iter()
        .flat_map(|table| table.lines())
        .filter_map(|line| socket(line, state))
        .collect();

    let mut users = Vec::new();
    for port in ports.into_iter().collect::<BTreeSet<_>>() {
        let Some(&inode) = found.get(&port) else {
            continue;
        };
        if !standby.is_some_and(|pid| has_socket(pid, inode)) {
            users.push(PortUser {
                port: format!("{protocol} port {port}"),
                who: owner(inode),
            });
        }
    }
    users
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
    let pid = fs::read_dir("/proc")
        .ok()?
        .flatten()
        .filter_map(|process| process.file_name().to_str()?.parse::<i32>().ok())
        .find(|pid| has_socket(*pid, inode))?;
    let name = fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    Some(format!("process {pid} ({})", name.trim().escape_debug()))
}

fn has_socket(pid: i32, inode: u64) -> bool {
    let wanted = format!("socket:[{inode}]");
    fs::read_dir(format!("/proc/{pid}/fd"))
        .into_iter()
        .flatten()
        .flatten()
        .any(|file| {
            fs::read_link(file.path()).is_ok_and(|link| link.as_os_str() == wanted.as_str())
        })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_listener_is_found_with_its_process() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp_port = listener.local_addr().unwrap().port();
        let udp_port = socket.local_addr().unwrap().port();
        let us = format!("process {} (", std::process::id());

        for (protocol, state, port) in [("TCP", LISTEN, tcp_port), ("UDP", UNCONNECTED, udp_port)] {
            let found = users(protocol, state, [port], None).remove(0);
            assert_eq!(found.port, format!("{protocol} port {port}"));
            let who = found.who.unwrap();
            assert!(who.starts_with(&us), "{who}");
        }

        drop(listener);
        assert_eq!(users("TCP", LISTEN, [tcp_port], None), []);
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
