//! Named networks (control.md 11).

mod attach;
//! Named networks.

mod oracle;
mod reverse_proxy;
mod plugin;
//! Named networks (docs/networks.md).

mod cli;
//! Named networks (docs/networks.md).

mod compose;
mod names;
//! Named networks.

mod frames;
