//! Fuzzes how sleeve (the userspace overlay) fragments a container's frame and creates an ICMP error for it.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| weave_overlay::sleeve::fuzzing::frame(data));
