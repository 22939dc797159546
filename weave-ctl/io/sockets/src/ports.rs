//! Finds out who occupies a port.
//!
//! Any user can bind weave's ports while they're free, and that must not prevent the daemon from
//! starting. A port that root occupies is different: that is the administrator's decision, and the
//! program may be another instance of weave.

use std::{fs, io};

/// State of a listening TCP socket in `/proc/net/tcp`.
const LISTEN: &str = "0A";

/// Returns whether `error` means that a user other than root occupies the TCP port at the end of
/// `address`.
#[must_use]
pub fn is_tcp_conflict_with_user(address: &str, error: &io::Error) -> bool {
    let Some(Ok(port)) = address.rsplit(':').next().map(str::parse) else {
        return false;
    };

    // Check that root isn't listening, instead of looking for the user's socket. The kernel doesn't
    // list TCP sockets that are bound but not listening.
    error.kind() == io::ErrorKind::AddrInUse
        && !sockets("tcp", port)
            .iter()
            .any(|socket| socket.is_listening && socket.uid == 0)
}

/// Returns the ID of a user other than root who has a socket on a UDP port in the calling thread's
/// network namespace.
#[must_use]
pub fn unprivileged_udp_user(port: u16) -> Option<u32> {
    sockets("udp", port)
        .iter()
        .map(|socket| socket.uid)
        .find(|uid| *uid != 0)
}

struct ProcNetSocket {
    port: u16,
    is_listening: bool,
    uid: u32,
}

fn sockets(protocol: &str, port: u16) -> Vec<ProcNetSocket> {
    let mut found = Vec::new();
    for family in ["", "6"] {
        let table = fs::read_to_string(format!("/proc/thread-self/net/{protocol}{family}"))
            .unwrap_or_default();
        found.extend(
            table
                .lines()
                .filter_map(parse)
                .filter(|socket| socket.port == port),
        );
    }
    found
}

/// Parses a line of a table in `/proc/net` (proc_net(5)).
fn parse(line: &str) -> Option<ProcNetSocket> {
    let columns: Vec<_> = line.split_whitespace().collect();
    let [_, local, _, state, _, _, _, uid, ..] = columns[..] else {
        return None;
    };

    Some(ProcNetSocket {
        port: u16::from_str_radix(local.rsplit_once(':')?.1, 16).ok()?,
        is_listening: state == LISTEN,
        uid: uid.parse().ok()?,
    })
}
