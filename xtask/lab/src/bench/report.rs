//! Report of the measurements: medians, ratios within a round, table and JSON.

use serde::Serialize;
use serde_json::{Value, json};

use super::measure::PathSample;

/// All rounds of one path.
#[derive(Debug, Serialize)]
pub struct PathSeries {
    pub path: &'static str,
    /// Results by round.
    pub rounds: Vec<PathSample>,
}

/// Column of the table.
struct Metric {
    name: &'static str,
    extract: fn(&PathSample) -> f64,
    scale: f64,
}

const METRICS: [Metric; 8] = [
    Metric {
        name: "TCP 1 stream, Gb/s",
        extract: |s| s.tcp1,
        scale: 1.0,
    },
    Metric {
        name: "CUBIC with -Z, Gb/s",
        extract: |s| s.tcp_zero_copy,
        scale: 1.0,
    },
    Metric {
        name: "TCP 4 streams, Gb/s",
        extract: |s| s.tcp4,
        scale: 1.0,
    },
    Metric {
        name: "round trip p50, us",
        extract: |s| s.p50,
        scale: 1.0,
    },
    Metric {
        name: "round trip p99, us",
        extract: |s| s.p99,
        scale: 1.0,
    },
    Metric {
        name: "UDP 64 B, kpps",
        extract: |s| s.udp,
        scale: 1e-3,
    },
    Metric {
        name: "CPU, ms per Gb",
        extract: |s| s.cpu,
        scale: 1.0,
    },
    Metric {
        name: "connections, 1000/s",
        extract: |s| s.connections,
        scale: 1e-3,
    },
];

/// Median, minimum and maximum of some values.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
pub struct Spread {
    /// Middle value, or the mean of the two middle values.
    pub median: f64,
    pub min: f64,
    pub max: f64,
}

/// Returns the spread of the values; zero if there are none.
pub fn spread(values: impl IntoIterator<Item = f64>) -> Spread {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);

    let at = |index: usize| values.get(index).copied().unwrap_or(0.0);
    let last = values.len().saturating_sub(1);
    Spread {
        median: f64::midpoint(at(last / 2), at(values.len() / 2)),
        min: at(0),
        max: at(last),
    }
}

/// Divides the result of `path` by that of `base` in each round, and returns the spread of these
/// ratios.
fn ratios(path: &PathSeries, base: &PathSeries, extract: fn(&PathSample) -> f64) -> Spread {
    spread(
        path.rounds
            .iter()
            .zip(&base.rounds)
            .map(|(sample, base)| extract(sample) / extract(base)),
    )
}

/// Formats the table. Each cell contains the median, then the median and spread of the ratios to
/// the first path.
pub fn table(series: &[PathSeries]) -> String {
    let names: String = METRICS
        .iter()
        .map(|metric| format!(" {} |", metric.name))
        .collect();
    let mut text = format!("| path |{names}\n|---|{}", "---|".repeat(METRICS.len()));
    let Some(base) = series.first() else {
        return text;
    };

    for path in series {
        let cells: String = METRICS
            .iter()
            .map(|metric| cell(path, base, metric))
            .collect();
        text.push_str(&format!("\n| {} |{cells}", path.path));
    }
    text
}

fn cell(path: &PathSeries, base: &PathSeries, metric: &Metric) -> String {
    let median =
        format_number(spread(path.rounds.iter().map(metric.extract)).median * metric.scale);
    if path.path == base.path {
        return format!(" {median} |");
    }

    let ratio = ratios(path, base, metric.extract);
    format!(
        " {median} = **{:.2}** [{:.2}, {:.2}] |",
        ratio.median, ratio.min, ratio.max
    )
}

/// Returns the same results and all samples as JSON.
pub fn json(series: &[PathSeries]) -> Value {
    let Some(base) = series.first() else {
        return Value::Null;
    };

    let paths = series.iter().map(|path| {
        let metrics = METRICS.iter().map(|metric| {
            let absolute = spread(path.rounds.iter().map(metric.extract));
            (metric.name.to_owned(), json!({ "value": absolute, "ratio": ratios(path, base, metric.extract) }))
        });
        json!({ "path": path.path, "figures": metrics.collect::<serde_json::Map<_, _>>(), "rounds": path.rounds })
    });
    json!({ "base": base.path, "paths": paths.collect::<Vec<_>>() })
}

/// Returns the ratio of the single-stream TCP throughput of two paths, round by round.
pub fn tcp_ratio(path: &PathSeries, base: &PathSeries) -> Spread {
    ratios(path, base, |sample| sample.tcp1)
}

/// Formats a number with three significant digits.
pub fn format_number(value: f64) -> String {
    match value {
        v if v >= 100.0 => format!("{v:.0}"),
        v if v >= 10.0 => format!("{v:.1}"),
        v => format!("{v:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(path: &'static str, tcp1: &[f64]) -> PathSeries {
        let sample = |tcp1: &f64| PathSample {
            tcp1: *tcp1,
            tcp_zero_copy: 50.0,
            tcp4: 40.0,
            p50: 5.0,
            p99: 9.0,
            udp: 4e5,
            connections: 20_000.0,
            cpu: 30.0,
        };
        PathSeries {
            path,
            rounds: tcp1.iter().map(sample).collect(),
        }
    }

    #[test]
    fn medians() {
        assert_eq!(
            spread([3.0, 1.0, 2.0]),
            Spread {
                median: 2.0,
                min: 1.0,
                max: 3.0
            }
        );
        assert_eq!(
            spread([4.0, 1.0, 2.0, 3.0]),
            Spread {
                median: 2.5,
                min: 1.0,
                max: 4.0
            }
        );
        assert_eq!(
            spread([]),
            Spread {
                median: 0.0,
                min: 0.0,
                max: 0.0
            }
        );
    }

    #[test]
    fn ratios_are_of_the_same_round() {
        // The median of the ratios is 0.5, but the ratio of the medians is 10/40.
        let (base, ours) = (
            series("native", &[10.0, 40.0, 40.0]),
            series("weave", &[10.0, 20.0, 10.0]),
        );
        assert_eq!(
            tcp_ratio(&ours, &base),
            Spread {
                median: 0.5,
                min: 0.25,
                max: 1.0
            }
        );
        let table = table(&[base, ours]);
        assert!(
            table.contains("\n| native | 40.0 | 50.0 | 40.0 | 5.00 | 9.00 | 400 | 30.0 | 20.0 |\n"),
            "{table}"
        );
        assert!(
            table.contains(
                "\n| weave | 10.0 = **0.50** [0.25, 1.00] | 50.0 = **1.00** [1.00, 1.00] |"
            ),
            "{table}"
        );
    }
}
