//! Fast path: BPF programs attached to network interfaces, configured through BPF maps (wire.md 8).

pub mod attach;
pub mod datapath;
pub mod esp;
mod frame_log;
pub mod loader;
pub mod maps;
mod netkit;
pub(crate) mod repairs;
pub mod sender;
mod syscall;
pub mod table;
pub mod xdp;
