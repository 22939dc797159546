//! The results of all rounds, as a Markdown table.

use std::collections::BTreeMap;
use std::fmt;

use super::figure::Figure;
use super::network::BenchNetworkKind;
use crate::bench::report::{format_number, spread};

/// Values of each cell, by round.
#[derive(Default)]
pub struct Table(BTreeMap<(Figure, BenchNetworkKind), Vec<f64>>);

impl Table {
    /// Adds the result of a round, if there is one.
    pub fn add(&mut self, figure: Figure, kind: BenchNetworkKind, value: Option<f64>) {
        self.0.entry((figure, kind)).or_default().extend(value);
    }

    fn values(&self, figure: Figure, kind: BenchNetworkKind) -> &[f64] {
        self.0.get(&(figure, kind)).map_or(&[], Vec::as_slice)
    }

    /// Returns the median, and for weave the median ratios to Docker's own networks.
    fn cell(&self, figure: Figure, kind: BenchNetworkKind) -> String {
        let values = self.values(figure, kind);
        if values.is_empty() {
            return String::new();
        }

        let median = format_number(spread(values.iter().copied()).median);
        if !kind.is_weave() {
            return median;
        }

        let [to_bridge, to_swarm] =
            [BenchNetworkKind::Bridge, BenchNetworkKind::Swarm].map(|base| {
                let rounds = values.iter().zip(self.values(figure.baseline(), base));
                spread(rounds.map(|(value, base)| value / base)).median
            });
        format!("{median} ({to_bridge:.2}, {to_swarm:.2})")
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "| | {} |",
            BenchNetworkKind::ALL
                .map(BenchNetworkKind::name)
                .join(" | ")
        )?;
        writeln!(f, "|---|{}", "---|".repeat(BenchNetworkKind::ALL.len()))?;
        for figure in Figure::ALL {
            let cells = BenchNetworkKind::ALL.map(|kind| self.cell(figure, kind));
            writeln!(f, "| {} | {} |", figure.name(), cells.join(" | "))?;
        }
        Ok(())
    }
}
