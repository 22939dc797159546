//! Fuzzes the decoder of the control messages that peers exchange over TCP.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_mesh::fuzzing::message(data));
