//! Kubernetes (control.md 5.6): access to the API server, and the membership of a node in the
//! cluster.
//!
//! [`settings`] reads the variables of the DaemonSet. [`startup`] decides how the daemon of a node
//! starts, and [`agent`] runs beside the daemon. [`policy`] follows the objects that network policy
//! needs. [`secret`] manages the cluster's password. All of them use the connection in [`api`].
//! [`objects`] has the types for migrating from Weave Net and back.
//!
//! # Services
//!
//! A pod sends packets for a Service to its gateway, the bridge, where kube-proxy's rules change
//! their destination. weave knows nothing of these rules, and relies on two facts instead.
//!
//! **Connection tracking sees every flow.** It translates replies back, and changes the source port
//! of a flow that would otherwise collide with a translated one. So the first and last packets of
//! each flow must cross the bridge. An nftables rule marks packets that are tracked but not
//! translated, and their flow then bypasses the bridge for a few seconds
//! (`weave-ebpf/src/host_nat.rs`). If the rule is missing, traffic is only slower. Hosts outside
//! Kubernetes do not load this code.
//!
//! **Egress rules apply after the translation.** A frame for the gateway is checked where it leaves
//! the bridge, against the rules of the port that has its source MAC address
//! (`weave-ebpf/src/policy/translated.rs`). This needs neither a firewall rule nor a packet mark.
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
