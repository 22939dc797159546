//! Fuzzes the decoder of the features that peers exchange in their handshake.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_mesh::fuzzing::features(data));
