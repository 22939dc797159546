//! Paths to the neighbours of a host: heartbeats, the choice between the fast path and sleeve, the MTU, the exchange of
//! keys, and the forwarding tables that follow from them. No I/O.

pub mod esp;
pub mod forwarding;
pub mod heartbeat;
pub mod heartbeat_timing;
pub mod sleeve;
pub mod switch;
