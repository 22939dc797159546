//! Named networks (docs/networks.md).

mod cli;
