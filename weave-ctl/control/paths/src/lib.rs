//! Paths to the neighbours of a host: heartbeats, the choice between the fast path and sleeve, the MTU, the exchange of
//! keys, and the forwarding tables that follow from them. No I/O.

pub mod distant;
pub mod esp;
mod events;
pub mod feature;
pub mod forwarding;
pub mod heartbeat;
pub mod heartbeat_timing;
pub mod mtu;
mod neighbour;
mod paths;
mod shared_address;
pub mod sleeve;
pub mod switch;
mod tables;

pub use events::{
    KernelCommand, NewPath, PathCommand, PathInput, PathOutput, SendError, SleeveCommand, TunnelEvent,
    UnderlayRoute,
};
pub use neighbour::PathStatus;
pub use paths::{Config, NewConnection, Paths};
