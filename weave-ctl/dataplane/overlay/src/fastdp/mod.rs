//! Fast path: BPF programs attached to network interfaces, configured through BPF maps (wire.md 8).
//!
//! # Design
//!
//! **Most packets need no hash look-up.** Each CPU caches the outcome of source validation and of
//! both tables for a pair of containers, with the finished outer header
//! (`weave-ebpf/src/flow_cache.rs`). Every change of a map replaces one generation number, which
//! invalidates all entries at once. Network policy and the packet's length are checked each time.
//! With netkit (docs/reference/kernels.md), the cache is consulted inside the container's
//! interface.
//!
//! **Only the daemon writes to its BPF maps.** It regularly compares them with its own copy, and
//! repairs entries that other programs have changed (`table.rs`). It only restores the MAC
//! addresses of this host's containers, because the BPF programs learn all others again from the
//! next frame. Repairs are counted in the status, the report and the metrics.
//!
//! **New containers do not wait for each other.** The kernel needs about 20 ms for each TCX link,
//! and changes no other interface meanwhile. The program of a new container is therefore attached
//! with a clsact filter first; in every second without a new container, the daemon replaces one of
//! these filters by a link (`Datapath::link_next_port`).
//!
//! **Address resolution stays on the container's host.** Containers resolve MAC addresses by ARP
//! and IPv6 neighbour solicitations, which a bridge floods to all hosts. The BPF program at the
//! container's interface answers instead, if it knows which MAC address last claimed the IP address
//! (`weave-ebpf/src/resolve.rs`). The answer has a form that the container's kernel checks within
//! seconds, by querying the owner directly. If this host has missed that the address has moved,
//! that check fails; the next request goes to the old owner only, and the one after it is flooded.
//! Probes for duplicate address detection and announcements are always flooded.
//!
//! **Marks of congestion pass the tunnel.** `weave-common/src/ecn.rs` has the rule of RFC 6040 for
//! the BPF programs and for sleeve; the kernel's VXLAN device follows it by itself. The ECN field
//! is read from each packet, not from the flow cache.

mod allowed;
pub mod attach;
pub mod datapath;
pub mod esp;
#[allow(unsafe_code, reason = "system calls")]
mod frame_log;
pub mod loader;
pub mod maps;
#[allow(unsafe_code, reason = "system calls")]
mod netkit;
pub mod networks;
pub(crate) mod repairs;
pub mod sender;
#[allow(unsafe_code, reason = "system calls")]
mod syscall;
#[allow(unsafe_code, reason = "system calls")]
pub mod table;
pub mod xdp;
