//! Fuzzes the decoder of topology gossip, which lists peers and their connections.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_mesh::fuzzing::topology(data));
