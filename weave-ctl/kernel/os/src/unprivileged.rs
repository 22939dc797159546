//! Detects whether this host is itself an unprivileged container, such as those of Proxmox or
//! Incus.
//!
//! Root in such a container can neither use BPF nor load kernel modules, so error messages need to
//! give different advice there.

use std::fs;

/// Message that tells the user that an unprivileged container has no BPF, and what to use instead.
pub const NO_BPF: &str = "this host is an unprivileged container, in which Linux allows no BPF. Named networks, Compose projects and \
                          policies need a virtual machine instead";
/// Message that tells the user how to add a missing `/dev/net/tun` to the container.
pub const ADD_TUN: &str = "give this container the device /dev/net/tun, and restart it. On a Proxmox host: pct set ID --dev0 /dev/net/tun";

/// Returns whether this process runs outside the initial user namespace. The initial namespace is
/// recognised by its UID map, which maps all IDs to themselves (`user_namespaces(7)`).
#[must_use]
pub fn is_container() -> bool {
    fs::read_to_string("/proc/self/uid_map")
        .is_ok_and(|map| !map.split_whitespace().eq(["0", "0", "4294967295"]))
}
