//! Durations in Go's syntax, as in Weave Net's flags: `5s`, `1m30s`, `1.5h`, `300ms`. Days are
//! allowed too: `7d`.

use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Duration that is serialised in Go's syntax, such as `1m30s`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Interval(pub Duration);

impl FromStr for Interval {
    type Err = InvalidDuration;

    fn from_str(text: &str) -> Result<Self, InvalidDuration> {
        duration(text).map(Self)
    }
}

impl TryFrom<String> for Interval {
    type Error = InvalidDuration;

    fn try_from(text: String) -> Result<Self, InvalidDuration> {
        text.parse()
    }
}

impl From<Interval> for String {
    fn from(Interval(duration): Interval) -> Self {
        let nanoseconds = duration.as_nanos();
        for (unit, seconds) in [("d", 86_400), ("h", 3600), ("m", 60)] {
            let length = Duration::from_secs(seconds).as_nanos();
            if nanoseconds > 0 && nanoseconds.is_multiple_of(length) {
                return format!("{}{unit}", nanoseconds / length);
            }
        }

        format!("{}s", duration.as_secs_f64())
    }
}

/// Text that is not a duration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("time: invalid duration {0}")]
pub struct InvalidDuration(String);

/// Parses a sequence of numbers with units from `ns` to `d`, or 0.
///
/// # Errors
/// If a unit is missing, or the duration is negative or longer than 292 years.
pub fn duration(text: &str) -> Result<Duration, InvalidDuration> {
    parse(text).ok_or_else(|| InvalidDuration(text.to_owned()))
}

/// Parses a DNS time to live, in seconds: a plain number as in Weave Net, or a duration.
pub(crate) fn ttl(text: &str) -> Result<u32, String> {
    let seconds = match parse(text) {
        Some(time) if time.subsec_nanos() == 0 => i128::from(time.as_secs()),
        _ => text
            .parse()
            .or(Err("give whole seconds, or a duration such as 5m"))?,
    };

    match i32::try_from(seconds) {
        Ok(seconds @ 0..) => Ok(seconds.unsigned_abs()),
        _ => Err(format!("{seconds} is not in 0..={}", i32::MAX)),
    }
}

fn parse(text: &str) -> Option<Duration> {
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    if rest == "0" {
        return Some(Duration::ZERO);
    }

    let mut sum = 0;
    while !rest.is_empty() || sum == 0 {
        let digits = rest.find(|c: char| !c.is_ascii_digit() && c != '.')?;
        let (number, tail) = rest.split_at(digits);
        let end = tail.find(|c: char| c.is_ascii_digit() || c == '.');
        let (unit, tail) = tail.split_at(end.unwrap_or(tail.len()));

        let nanoseconds = match unit {
            "ns" => 1.0,
            "us" | "µs" | "μs" => 1e3,
            "ms" => 1e6,
            "s" => 1e9,
            "m" => 60e9,
            "h" => 3600e9,
            "d" => 86_400e9,
            _ => return None,
        };

        let part = number.parse::<f64>().ok()? * nanoseconds;
        sum = (part.round() as u64).checked_add(sum)?;
        if tail.is_empty() {
            break;
        }
        rest = tail;
    }

    // Reject what Go would reject: its durations are `i64` nanoseconds, at most 292 years.
    i64::try_from(sum).ok()?;
    Some(Duration::from_nanos(sum))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_of_go_durations() {
        for (text, milliseconds) in [
            ("5s", 5000),
            ("1m30s", 90_000),
            ("1.5h", 5_400_000),
            ("300ms", 300),
            ("0.25s", 250),
            ("2000us", 2),
            ("2000µs", 2),
            ("3000000ns", 3),
            ("0", 0),
            ("0s", 0),
            ("0h0m1s", 1000),
            ("+2s", 2000),
            (".5s", 500),
        ] {
            assert_eq!(
                duration(text),
                Ok(Duration::from_millis(milliseconds)),
                "{text}"
            );
        }

        for bad in [
            "",
            "5",
            "s",
            "-5s",
            "5w",
            "5 s",
            "5s3",
            "1..5s",
            ".s",
            "9999999999h",
            "1e3s",
            "nan s",
        ] {
            let error = duration(bad).err().map(|e| e.to_string());
            assert_eq!(
                error,
                Some(format!("time: invalid duration {bad}")),
                "{bad}"
            );
        }
    }
}
