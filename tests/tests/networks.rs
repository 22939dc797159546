//! Named networks (docs/networks.md).

mod compose;
