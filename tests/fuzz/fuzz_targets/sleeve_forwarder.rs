//! Fuzzes the state machine of one connection of sleeve (the userspace overlay) with events in any order.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_overlay::sleeve::fuzzing::forwarder(data));
