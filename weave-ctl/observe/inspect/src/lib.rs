//! The whole cluster as seen from one host (control.md 9).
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
//! The programs count at each container's port, beside network policy
//! (`weave-ebpf/src/aggregates.rs`). An array of recent flows keeps most packets from the hash map.
//! A new connection wakes the recorder (`weave-ctl/observe/inspect/src/recorder.rs`), which names
//! both ends while they exist. The node only carries questions and answers; a command gets the
//! answers of all hosts, and joins the two ends of each aggregate
//! (`weave-ctl/observe/inspect/src/merge.rs`). `weave map` is served by the command, so the daemon
//! has no port for browsers.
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
