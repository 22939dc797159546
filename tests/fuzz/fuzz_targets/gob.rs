//! Fuzzes the decoder of gob, Go's binary encoding, in which peers send their messages.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_mesh::fuzzing::gob(data));
