//! Named networks.

mod frames;
