//! Rates and burst sizes of bandwidth limits, written in the notation of tc(8).
//!
//! `BandwidthLimit` is the limit for one direction, and `BandwidthLimits` combines both directions
//! of a container's interface. This module parses and validates what the user enters, formats it
//! for display, and encodes it for storage in an alternative name of the container's port.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Units of rates with their value in bits per second, in ascending order.
const BIT_UNITS: [(&str, u64); 4] = [
    ("bit", 1),
    ("kbit", 1_000),
    ("mbit", 1_000_000),
    ("gbit", 1_000_000_000),
];
/// Units of sizes with their value in bytes, in ascending order.
const BYTE_UNITS: [(&str, u64); 4] = [("b", 1), ("kb", 1 << 10), ("mb", 1 << 20), ("gb", 1 << 30)];
/// Lowest rate in bits per second, as in Kubernetes.
const MIN_RATE: u64 = 1_000;
/// Highest rate in bits per second, as in Kubernetes.
const MAX_RATE: u64 = 1_000_000_000_000_000;
/// Largest burst in bytes.
const MAX_BURST: u64 = 1 << 30;
/// Default burst size, in milliseconds of traffic at the full rate. A burst of 25 ms is too small:
/// it leaves the throughput on a busy host 7% below the configured rate.
const BURST_MS: u64 = 100;
/// The word that a user gives instead of a rate to remove a limit.
const NONE: &str = "none";

/// The reason why a rate or burst size was rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLimit {
    /// The text cannot be parsed as a rate.
    #[error(
        "invalid rate {0:?}: expected a number with kbit, mbit or gbit, such as 100mbit, or {NONE}"
    )]
    Rate(String),
    /// The text cannot be parsed as a burst size.
    #[error("invalid burst {0:?}: expected a number with b, kb or mb, such as 1mb")]
    Burst(String),
    /// The rate is too low or too high.
    #[error("the rate must be between {} and {}", format(MIN_RATE, &BIT_UNITS), format(MAX_RATE, &BIT_UNITS))]
    RateOutOfRange,
    /// The burst is too large.
    #[error("the burst must be at most {}", format(MAX_BURST, &BYTE_UNITS))]
    BurstOutOfRange,
}

/// The bandwidth limit for one direction of traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandwidthLimit {
    /// Bits per second, including Ethernet headers; 0 for no limit.
    pub(super) rate: u64,
    /// Bytes that may pass at once after a pause; 0 derives the size from the rate.
    pub(super) burst: u64,
}

impl BandwidthLimit {
    /// Creates a limit from bits per second (0: unlimited) and a burst in bytes (0: default).
    ///
    /// # Errors
    /// Fails if the rate or the burst is out of range.
    pub fn new(rate: u64, burst: u64) -> Result<Self, InvalidLimit> {
        if rate == 0 {
            return Ok(Self::default());
        }
        if !(MIN_RATE..=MAX_RATE).contains(&rate) {
            return Err(InvalidLimit::RateOutOfRange);
        }
        if burst > MAX_BURST {
            return Err(InvalidLimit::BurstOutOfRange);
        }

        Ok(Self { rate, burst })
    }

    pub(super) fn is_set(self) -> bool {
        self.rate != 0
    }

    /// Returns the burst size to use if the user has given none, in bytes.
    pub(super) fn default_burst(self) -> u64 {
        self.rate / 8 * BURST_MS / 1000
    }

    /// Parses the next two fields of an encoded limit as a rate and a burst size.
    fn decode<'a>(fields: &mut impl Iterator<Item = &'a str>) -> Option<Self> {
        let rate = fields.next()?.parse().ok()?;
        let burst = fields.next()?.parse().ok()?;
        Self::new(rate, burst).ok()
    }

    /// Formats each value that is set as a word such as `rate=100mbit`, preceded by `prefix`.
    fn words(self, prefix: &str) -> impl Iterator<Item = String> {
        let values = [
            ("rate", self.rate, BIT_UNITS),
            ("burst", self.burst, BYTE_UNITS),
        ];
        let set = values.into_iter().filter(|(_, value, _)| *value != 0);
        set.map(move |(name, value, units)| format!("{prefix}{name}={}", format(value, &units)))
    }
}

/// Limits of a container's interface. The default is unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BandwidthLimits {
    /// Limit of traffic to the container.
    pub ingress: BandwidthLimit,
    /// Limit of traffic from the container.
    pub egress: BandwidthLimit,
}

impl BandwidthLimits {
    /// Parses a rate (`100mbit`, or `none`) and a burst (`1mb`), which apply to each direction.
    ///
    /// # Errors
    /// Fails if a value is malformed or out of range. The error explains what is expected.
    pub fn parse(rate: &str, burst: Option<&str>) -> Result<Self, InvalidLimit> {
        if rate == NONE {
            return Ok(Self::default());
        }

        // "mbps" is refused on purpose: tc reads it as megabytes, and most people as megabits.
        let rate = parse(rate, &BIT_UNITS).ok_or_else(|| InvalidLimit::Rate(rate.to_owned()))?;
        let burst = burst.map_or(Ok(0), |text| {
            parse(text, &BYTE_UNITS).ok_or_else(|| InvalidLimit::Burst(text.to_owned()))
        })?;

        let limit = BandwidthLimit::new(rate, burst)?;
        Ok(Self {
            ingress: limit,
            egress: limit,
        })
    }

    /// Returns whether any direction is limited.
    #[must_use]
    pub fn is_set(self) -> bool {
        self.ingress.is_set() || self.egress.is_set()
    }

    /// Returns whether no burst is larger than the default.
    #[must_use]
    pub fn has_short_burst(self) -> bool {
        [self.ingress, self.egress]
            .iter()
            .all(|limit| limit.burst <= limit.default_burst())
    }

    /// Encodes the limits as `RATE-BURST-RATE-BURST`, with the ingress limit first.
    pub(super) fn encode(self) -> String {
        let Self { ingress, egress } = self;
        format!(
            "{}-{}-{}-{}",
            ingress.rate, ingress.burst, egress.rate, egress.burst
        )
    }

    /// Parses the result of [`BandwidthLimits::encode`].
    pub(super) fn decode(text: &str) -> Option<Self> {
        let mut fields = text.split('-');
        Some(Self {
            ingress: BandwidthLimit::decode(&mut fields)?,
            egress: BandwidthLimit::decode(&mut fields)?,
        })
    }
}

/// Formats the limits as `rate=100mbit burst=1mb`. If the two directions differ, each word is
/// prefixed with `ingress-` or `egress-`.
impl fmt::Display for BandwidthLimits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> = if self.ingress == self.egress {
            self.ingress.words("").collect()
        } else {
            self.ingress
                .words("ingress-")
                .chain(self.egress.words("egress-"))
                .collect()
        };
        f.write_str(&words.join(" "))
    }
}

/// Parses a positive decimal number with one of the units.
fn parse(text: &str, units: &[(&str, u64)]) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic)?);
    let (_, factor) = units
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    let value = (number.parse::<f64>().ok()? * *factor as f64).round();
    (value >= 1.0).then_some(value as u64)
}

/// Formats a value in the largest unit that needs no fraction.
fn format(value: u64, units: &[(&str, u64)]) -> String {
    let unit = units
        .iter()
        .rfind(|(_, factor)| value.is_multiple_of(*factor));
    unit.map_or_else(String::new, |(name, factor)| {
        format!("{}{name}", value / factor)
    })
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_parsed_shown_and_encoded() {
        for (rate, burst, shown) in [
            ("100mbit", Some("1mb"), "rate=100mbit burst=1mb"),
            ("1.5Gbit", None, "rate=1500mbit"),
            ("1001bit", Some("0.5MB"), "rate=1001bit burst=512kb"),
            ("none", None, ""),
        ] {
            let limits = BandwidthLimits::parse(rate, burst).unwrap();

            assert_eq!(limits.to_string(), shown);
            assert_eq!(BandwidthLimits::decode(&limits.encode()), Some(limits));
        }
    }

    #[test]
    fn ambiguous_and_extreme_values_are_refused() {
        for rate in [
            "",
            "100",
            "100mbps",
            "0mbit",
            "-1mbit",
            "1bit",
            "1e9bit",
            "99999999999999gbit",
            "ä",
        ] {
            assert!(BandwidthLimits::parse(rate, None).is_err(), "{rate}");
        }

        for burst in ["", "0kb", "1mbit", "2gb"] {
            assert!(
                BandwidthLimits::parse("1mbit", Some(burst)).is_err(),
                "{burst}"
            );
        }
    }
}
