//! Calm sequences.
