//! The whole network as seen from one host (control.md 9).
//!
//! ```text
//! command ── POST /inspect ──▶ Inspector ── mesh ──▶ Inspector of each host ── history, report, probe
//!    └─ merge, suggest
//! ```

pub mod causes;
mod describe;
mod history;
mod inspector;
pub mod merge;
pub mod messages;
mod probe;
mod recorder;
pub mod suggest;

pub use history::KEPT;
pub use inspector::{Inspector, Reporter};
