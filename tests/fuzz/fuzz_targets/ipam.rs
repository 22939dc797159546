//! Fuzzes the decoders of the gossip and unicast messages of IP address allocation.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_ipam::fuzzing::payload(data));
