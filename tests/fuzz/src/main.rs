//! Runs the target `$WEAVE_FUZZ_TARGET` with libFuzzer, and puts its first inputs into
//! `$WEAVE_FUZZ_CORPUS`. Without a target it prints the names of all.
#![no_main]
#![allow(clippy::unwrap_used)]

use std::path::PathBuf;
use std::sync::LazyLock;
use std::{env, fs, process};

use weave_fuzz::TARGETS;

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let wanted = env::var("WEAVE_FUZZ_TARGET").unwrap_or_default();
    let Some((_, target, inputs)) = TARGETS.iter().find(|(name, ..)| *name == wanted) else {
        TARGETS.iter().for_each(|(name, ..)| println!("{name}"));
        process::exit(0);
    };

    let corpus = PathBuf::from(env::var_os("WEAVE_FUZZ_CORPUS").unwrap());
    for (number, input) in inputs().iter().enumerate() {
        fs::write(corpus.join(format!("first-{number}")), input).unwrap();
    }

    *target
});

libfuzzer_sys::fuzz_target!(init: { LazyLock::force(&TARGET); }, |data: &[u8]| TARGET(data));

/// Replaces the C library's source of randomness. The keys of hash maps would otherwise change the
/// coverage, and with it the inputs that a seed leads to.
///
/// # Safety
/// `buffer` must be writable for `length` bytes.
#[unsafe(no_mangle)]
unsafe extern "C" fn getrandom(buffer: *mut u8, length: usize, _flags: u32) -> isize {
    // SAFETY: the caller promises this.
    unsafe { buffer.write_bytes(0x5a, length) };
    length.cast_signed()
}
