//! Source of time for the parts of the zone that expire.

use weave_types::Now;

/// Function that returns the current monotonic time.
///
/// Several threads read and write the zone, so its owner passes a clock once, rather than the time
/// with every call. The default clock stands still, which suits tests and simulations.
#[derive(Clone, Copy, Debug)]
pub struct ZoneClock(pub fn() -> Now);

impl ZoneClock {
    pub(crate) fn now(self) -> Now {
        (self.0)()
    }
}

impl Default for ZoneClock {
    fn default() -> Self {
        Self(Now::default)
    }
}
