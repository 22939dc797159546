//! Small operating system helpers that the standard library does not provide. They are independent
//! of weave's networks and containers.
//!
//! [`file`](mod@file) replaces state files atomically, [`trusted_path`] checks who can change a
//! file, and [`unix_socket`] creates sockets that are never open to the wrong users.

pub mod channel;
pub mod descriptors;
pub mod file;
pub mod file_lease;
pub mod route_table;
pub mod socket_table;
pub mod sockopt;
pub mod stream;
pub mod trusted_path;
pub mod unix_socket;
pub mod unprivileged;

/// Returns the major and minor version of the running kernel.
#[must_use]
pub fn kernel_version() -> Option<(u32, u32)> {
    let version = procfs::KernelVersion::current().ok()?;

    Some((version.major.into(), version.minor.into()))
}
