//! Test data and helpers shared by the unit tests of several crates: recorded traffic and outputs
//! of Weave Net peers, test vectors of the specification, damaged inputs, network namespaces.

#![allow(
    clippy::let_underscore_must_use,
    reason = "a test cleans up as far as it can"
)]
#![allow(clippy::missing_errors_doc, reason = "any error just fails the test")]
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::missing_panics_doc)]

pub mod capture;
pub mod damage;
pub mod golden;
mod netns;
pub mod sample;

pub use netns::{in_new_netns, run};

/// Returns the test vector with this name from `vectors/gob.txt`.
pub fn vector(name: &str) -> Vec<u8> {
    include_str!("vectors/gob.txt")
        .lines()
        .filter_map(|line| line.split_once(' '))
        .find(|(n, _)| *n == name)
        .map(|(_, hex)| unhex(hex))
        .unwrap_or_else(|| panic!("no vector {name}"))
}

/// Decodes hexadecimal digits; all other characters are ignored.
pub fn unhex(text: &str) -> Vec<u8> {
    let digits: Vec<u32> = text.chars().filter_map(|c| c.to_digit(16)).collect();
    digits
        .chunks(2)
        .map(|pair| (pair[0] * 16 + pair[1]) as u8)
        .collect()
}

/// Encodes bytes as hexadecimal digits.
pub fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
