//! The control plane of one host as a state machine. A [`Node`] composes the mesh, address
//! allocation, names, network policy and the paths to the neighbours. It opens no socket or file,
//! starts no task and reads no clock, so the daemon and the simulator drive the same code.
//!
//! ```text
//! loop {
//!     node.handle(time, input);   // for each input that has arrived
//!     node.flush(time);           // timers, and work that is done once for many inputs
//!     node.take_outputs();        // to be carried out in order
//!     // wait for an input, or until node.next_deadline()
//! }
//! ```
#![forbid(unsafe_code)]

mod addresses;
mod allowed;
mod events;
mod identity;
mod links;
pub mod multicast;
pub mod names;
mod node;
mod parts;
mod passwords;
pub mod policy;
mod report;
mod request;
mod saving;
mod send_quota;
pub mod trust;
pub mod unicast;

pub use events::{
    AddressUse, ConnectionCommand, ContainerLife, HandshakeConfig, NodeHandshake, NodeInput,
    NodeOutput, Time,
};
pub use identity::PeerIdentity;
pub use node::restore::RestoreHold;
pub use node::{AddressConfig, Config, Node};
pub use report::{NodeReport, ReportDetail, ReportedPath};
pub use request::{NodeRequest, PeersToDial, Reply, RequestError, RequestId};
pub use saving::{
    InvalidValue, KNOWN_PEERS_KEY, Save, SaveFailure, SavedNodeState, UDP_ADDRESSES_KEY, Updates,
};
pub use trust::{HostKey, TrustRequest};
pub use weave_membership::nodes::{NodeIdentity, NodeList};

/// Returns whether the text is a full container ID of Docker: 64 hexadecimal digits.
#[must_use]
pub fn is_docker_id(id: &str) -> bool {
    id.len() == 64 && id.bytes().all(|b| b.is_ascii_hexdigit())
}
