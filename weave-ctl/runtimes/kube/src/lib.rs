//! Kubernetes (control.md 5.6): access to the API server, and the membership of a node in the
//! cluster.
//!
//! [`settings`] reads the variables of the DaemonSet. [`startup`] decides how the daemon of a node
//! starts, and [`agent`] runs beside the daemon. [`policy`] follows the objects that network policy
//! needs. [`secret`] has the password. All use the connection of [`api`]. [`objects`] has the types
//! for a migration from Weave Net, and back.
//!
//! # Services
//!
//! A pod sends packets for a Service to its gateway, the bridge, where kube-proxy's rules change
//! their destination. weave knows nothing of these rules, and relies on two facts instead.
//!
//! **Connection tracking sees every flow.** It translates replies back, and gives a flow another
//! source port if a translated one would look the same. So each flow begins and ends on the bridge.
//! A rule in nftables marks packets that are tracked and not translated, and their flow then skips
//! the bridge for a few seconds (`weave-ebpf/src/host_nat.rs`). A missing rule only makes traffic
//! slower. Hosts outside Kubernetes do not load this code.
//!
//! **Egress rules apply after the translation.** A frame for the gateway is judged where it leaves
//! the bridge, by the rules of the port with its source MAC address
//! (`weave-ebpf/src/policy/translated.rs`). No firewall rule and no bit of the mark takes part.
//!
//! The bridge has a static entry for each container whose addresses are checked, and floods no
//! unicast to its port.
#![forbid(unsafe_code)]

pub mod agent;
pub mod api;
mod nodes;
pub mod objects;
mod peer_list;
pub mod policy;
pub mod secret;
pub mod settings;
pub mod startup;
mod watch;
