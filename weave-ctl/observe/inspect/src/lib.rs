//! Inspection of the whole cluster from one host: its containers, paths, findings and recent
//! traffic (control.md 9). A command asks the local `Inspector`, which asks all other hosts and
//! returns their answers as a `ClusterView`.
//!
//! ```text
//! command ── /v1/inspect/… ──▶ Inspector ── mesh ──▶ Inspector of each host ── history, report, probe
//!    └─ merge, suggest
//! ```
//!
//! # Design
//!
//! ```text
//! BPF: AGGREGATES ──▶ recorder: names, an hour ──▶ inspector ◀── mesh ──▶ inspector ──▶ command: merge, print, draw
//! ```
//!
//! Traffic is counted in *aggregates*: all connections from one client to one port of a server. The
//! BPF programs count them at each container's port (`weave-ebpf/src/aggregates.rs`), where a small
//! cache of recent flows saves most packets a hash map lookup. A new connection wakes the recorder
//! (`weave-ctl/observe/inspect/src/recorder.rs`), which names both ends while they still exist.
//!
//! The node only carries questions and answers. A command receives the answers of all hosts, and
//! merges the counts from the two ends of each aggregate
//! (`weave-ctl/observe/inspect/src/merge.rs`). The command also serves `weave map` itself, so the
//! daemon needs no port for browsers.
#![forbid(unsafe_code)]

pub mod causes;
mod describe;
mod history;
pub mod hosts;
mod inspector;
pub mod merge;
pub mod messages;
mod networks;
mod probe;
mod recorder;
pub mod resolve;
mod scope;
pub mod services;
pub mod suggest;

pub use describe::Attachment;
pub use history::KEPT;
pub use inspector::{Attachments, Forwarding, Inspector, InspectorSettings, Reporter};
