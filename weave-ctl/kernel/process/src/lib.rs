//! weave's own processes on this host, and what each of them keeps for itself.
//!
//! [`lock`] allows one daemon per host, and [`helper`] finds the standby process and the
//! supervisor. Within a process, [`problems`] collects the faults that the report shows,
//! [`time_limit`] bounds calls to other programs, and [`ticks`] aligns periodic tasks. [`kill`] and
//! [`stderr`] reach the main process of a container.

pub mod exiting;
pub mod helper;
pub mod kill;
pub mod lock;
pub mod problems;
pub mod stderr;
pub mod ticks;
pub mod time_limit;
