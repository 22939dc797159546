//! Manages weave's own processes on this host, and the state that is global to each process.
//!
//! [`lock`] allows one daemon per host, and [`helper`] finds the standby process and the
//! supervisor. Within a process, [`problems`] collects the faults that `weave status` shows,
//! [`time_limit`] puts timeouts on calls to other programs, and [`ticks`] aligns periodic tasks.
//! [`kill`] kills the main process of a container, and [`stderr`] writes to its standard error.

pub mod exiting;
pub mod helper;
pub mod kill;
pub mod lock;
pub mod problems;
pub mod stderr;
pub mod ticks;
pub mod time_limit;
