//! Fuzzes the parser of unencrypted sleeve packets.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_overlay::sleeve::fuzzing::packet(data));
