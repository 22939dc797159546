//! Named networks (control.md 11).

mod attach;
mod bridge;
mod cli;
mod compose;
mod deploy;
mod frames;
mod names;
mod oracle;
mod plugin;
