//! Fuzzes the decryption of packets of sleeve (the userspace overlay).
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_overlay::sleeve::fuzzing::open(data));
