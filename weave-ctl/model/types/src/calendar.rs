//! Timestamps in the formats of Weave Net, always in UTC.

use std::time::{SystemTime, UNIX_EPOCH};

use jiff::Timestamp;

/// Formats a time as RFC 3339 with as many decimals as needed: `2026-11-21T19:40:42.19Z`.
#[must_use]
pub fn rfc3339(time: SystemTime) -> String {
    timestamp(time).to_string()
}

/// Formats a time as in a connection's `retry:`: `2015-08-06 18:55:38.246910357 +0000 UTC`.
#[must_use]
pub fn with_zone(time: SystemTime) -> String {
    timestamp(time).strftime("%F %T%.f +0000 UTC").to_string()
}

/// Formats a time as in log lines: `2015/08/06 18:55:38.246910`.
#[must_use]
pub fn log_time(time: SystemTime) -> String {
    timestamp(time).strftime("%Y/%m/%d %T%.6f").to_string()
}

/// Limits a time to the years 1970 to 9999, so that a wrong clock cannot make the text longer.
fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp::try_from(time.max(UNIX_EPOCH)).unwrap_or(Timestamp::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn formats() {
        for (seconds, nanos, expected) in [
            (0, 0, "1970-01-01T00:00:00Z"),
            (1_438_887_338, 246_910_357, "2015-08-06T18:55:38.246910357Z"),
            (951_782_400, 190_000_000, "2000-02-29T00:00:00.19Z"),
            (4_107_542_399, 0, "2100-02-28T23:59:59Z"),
            (4_107_542_400, 0, "2100-03-01T00:00:00Z"),
            (1_798_761_599, 1, "2026-12-31T23:59:59.000000001Z"),
        ] {
            assert_eq!(
                rfc3339(UNIX_EPOCH + Duration::new(seconds, nanos)),
                expected
            );
        }

        let time = UNIX_EPOCH + Duration::new(1_438_887_338, 246_910_357);
        assert_eq!(with_zone(time), "2015-08-06 18:55:38.246910357 +0000 UTC");
        assert_eq!(log_time(time), "2015/08/06 18:55:38.246910");
        assert!(rfc3339(UNIX_EPOCH + Duration::from_secs(1 << 40)).starts_with("9999-12-"));
    }
}
