//! The simulator's tests.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod cases;
mod seeds;
