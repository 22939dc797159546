//! Creation and wiping of secrets.
//!
//! A generator in this process, such as that of `rand::random`, must never produce a secret: its
//! state stays in memory, and gives away all its earlier output. A secret is kept on the heap,
//! because each move of a value leaves a copy behind.

#[cfg(feature = "testing")]
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use ring::rand::{SecureRandom as _, SystemRandom};

/// Upper bound of the stack that one cryptographic operation uses, in bytes.
const USED_STACK: usize = 16 << 10;
/// Upper bound of the stack that one step of a TLS handshake uses, in bytes.
const USED_TLS_STACK: usize = 64 << 10;

/// Source of secrets for a state machine.
#[derive(Clone, Debug)]
pub enum SecretSource {
    /// The operating system, which is asked for each secret.
    System,
    /// Seeded generator for tests and the simulator. Its output is predictable, and not secure.
    #[cfg(feature = "testing")]
    Simulated(SmallRng),
}

impl SecretSource {
    /// Returns a repeatable source for the simulator and for tests.
    #[cfg(feature = "testing")]
    #[must_use]
    pub fn simulated(seed: u64) -> Self {
        Self::Simulated(SmallRng::seed_from_u64(seed))
    }

    /// Returns a new secret.
    pub fn bytes<const N: usize>(&mut self) -> [u8; N] {
        match self {
            Self::System => fresh(),
            #[cfg(feature = "testing")]
            Self::Simulated(rng) => rng.random(),
        }
    }

    /// Returns a number that nobody can guess.
    pub fn number(&mut self) -> u64 {
        u64::from_le_bytes(self.bytes())
    }
}

/// Returns a new secret from the operating system.
///
/// # Panics
/// If the process may use neither getrandom(2) nor `/dev/urandom`. There is no safe substitute.
#[must_use]
pub fn fresh<const N: usize>() -> [u8; N] {
    let mut secret = [0; N];
    let filled = SystemRandom::new().fill(&mut secret);
    assert!(
        filled.is_ok(),
        "cannot get random numbers: allow the system call getrandom"
    );
    secret
}

/// Runs a cryptographic operation, and wipes the copies of keys that it has left on the stack.
pub fn with_wiped_stack<T>(operation: impl FnOnce() -> T) -> T {
    wiping::<USED_STACK, T>(operation)
}

/// Like [`with_wiped_stack`], for a step of a TLS handshake.
pub fn with_wiped_tls_stack<T>(operation: impl FnOnce() -> T) -> T {
    wiping::<USED_TLS_STACK, T>(operation)
}

fn wiping<const BYTES: usize, T>(operation: impl FnOnce() -> T) -> T {
    // Only stack frames below the caller's can be wiped, so the operation must not be inlined.
    #[inline(never)]
    fn call<T>(operation: impl FnOnce() -> T) -> T {
        operation()
    }

    let result = call(operation);
    zeroize::zeroize_stack::<BYTES>();
    result
}
