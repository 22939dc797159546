//! Detects a host that is itself an unprivileged container, as Proxmox and Incus create them.
//!
//! Root in such a container can neither use BPF nor load modules, so the usual advice would not
//! work there.

use std::fs;

/// What such a host lacks, and the remedy.
pub const NO_BPF: &str = "this host is an unprivileged container, in which Linux allows no BPF. Named networks, Compose projects and \
                          policies need a virtual machine instead";
/// Remedy for a missing `/dev/net/tun`.
pub const ADD_TUN: &str = "give this container the device /dev/net/tun, and restart it. On a Proxmox host: pct set ID --dev0 /dev/net/tun";

/// Returns whether this process is in another user namespace than the initial one, which maps all
/// IDs to themselves (`user_namespaces(7)`).
#[must_use]
pub fn is_container() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}
