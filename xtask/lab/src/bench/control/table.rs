//! Table of the control plane's results.

use serde::Serialize;

/// Row of the table.
#[derive(Debug, Clone, Serialize)]
pub struct Row {
    what: String,
    ours: f64,
    original: Option<f64>,
    /// Ratio to Weave Net; above 1 is better.
    times_better: Option<f64>,
}

impl Row {
    /// Creates a row in which a higher value is better.
    pub fn higher_is_better(what: &str, ours: f64, original: Option<f64>) -> Self {
        Self::new(what, ours, original, original.map(|o| ours / o))
    }

    /// Creates a row in which a lower value is better.
    pub fn lower_is_better(what: &str, ours: f64, original: Option<f64>) -> Self {
        Self::new(what, ours, original, original.map(|o| o / ours))
    }

    /// Creates a row without a value of Weave Net.
    pub fn without_baseline(what: &str, ours: f64) -> Self {
        Self::new(what, ours, None, None)
    }

    fn new(what: &str, ours: f64, original: Option<f64>, times_better: Option<f64>) -> Self {
        Self {
            what: what.to_owned(),
            ours,
            original,
            times_better: times_better.filter(|t| t.is_finite()),
        }
    }
}

/// Formats the table as Markdown.
pub fn render(rows: &[Row]) -> String {
    let mut text = String::from("| | weave | original | times better |\n|---|---|---|---|\n");
    for row in rows {
        let original = row.original.map(format_number).unwrap_or_default();
        let times = row
            .times_better
            .map(|t| format!("**{t:.1}**"))
            .unwrap_or_default();
        text += &format!(
            "| {} | {} | {original} | {times} |\n",
            row.what,
            format_number(row.ours)
        );
    }

    text.trim_end().to_owned()
}

/// Formats a number with three significant digits.
fn format_number(number: f64) -> String {
    match number.abs() {
        n if n >= 100.0 => format!("{number:.0}"),
        n if n >= 10.0 => format!("{number:.1}"),
        n if n >= 0.1 => format!("{number:.2}"),
        _ => format!("{number:.4}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_say_how_much_better() {
        let rows = [
            Row::higher_is_better("rate, /s", 14_700.0, Some(1470.0)),
            Row::lower_is_better("time, s", 0.07, Some(0.28)),
            Row::without_baseline("disk, us", 91.26),
        ];
        let text = render(&rows);
        assert!(
            text.contains("| rate, /s | 14700 | 1470 | **10.0** |"),
            "{text}"
        );
        assert!(
            text.contains("| time, s | 0.0700 | 0.28 | **4.0** |"),
            "{text}"
        );
        assert!(text.ends_with("| disk, us | 91.3 |  |  |"), "{text}");
    }
}
