//! `cargo xtask bench --write`: writes docs/reference/bench.md from `page.template`, and the chart
//! that README shows.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

use super::memory::DaemonMemory;
use super::report::{self, PathSeries, Spread};
use super::rivals::KERNEL_WIREGUARD;
use crate::shell::{output_of, root};

/// Path that `weave init` gives if the kernel has ESP.
pub const INIT_ESP: &str = "weave init, ESP";
/// Path that it gives otherwise.
pub const INIT_SLEEVE: &str = "weave init, sleeve";

/// Paths in the chart, with their labels and whether they are weave's.
const BARS: [(&str, &str, bool); 7] = [
    (INIT_ESP, "weave init: encrypted in the kernel", true),
    (
        KERNEL_WIREGUARD,
        "WireGuard: encrypted in the kernel",
        false,
    ),
    (INIT_SLEEVE, "weave init: encrypted in userspace", true),
    (
        "wireguard-go",
        "wireguard-go: encrypted in userspace",
        false,
    ),
    ("Nebula", "Nebula: encrypted in userspace", false),
    ("weave", "weave: unencrypted", true),
    ("kernel vxlan", "Linux VXLAN: unencrypted", false),
];
const OURS: RGBColor = RGBColor(0x1f, 0x6f, 0xeb);
const OTHERS: RGBColor = RGBColor(0xa0, 0xa8, 0xb0);

/// Results of one run.
pub struct BenchResults {
    pub machine: String,
    /// Versions of wireguard-go and Nebula, if they were measured.
    pub rivals: Option<String>,
    pub has_esp: bool,
    /// Rounds of each path; the first is the native one.
    pub series: Vec<PathSeries>,
    /// Table of the run times of the BPF programs.
    pub programs: String,
    /// Seconds from the first launch to the first ping.
    pub launch: Spread,
    pub memory: Vec<DaemonMemory>,
}

impl BenchResults {
    /// Returns all tables, for the terminal.
    pub fn tables(&self) -> String {
        self.fill(
            "{paths}\n\nRun time of a program, ns:\n{programs}\n\n{memory}\n\nLaunch to first ping: {launch}",
        )
    }

    /// Writes the page and the chart.
    pub fn write(&self) -> Result<()> {
        let docs = root().join("docs");
        fs::write(
            docs.join("reference/bench.md"),
            self.fill(include_str!("page.template")),
        )?;
        self.chart(&docs.join("images/bench.svg"))
    }

    fn fill(&self, template: &str) -> String {
        let rows: String = self.memory.iter().map(|row| format!("\n{row}")).collect();
        let esp = if self.has_esp {
            "The row *weave init, ESP* shows it."
        } else {
            "The kernel of this machine has no ESP, so that page has only counts of instructions."
        };
        let Spread { median, min, max } = self.launch;

        let values = [
            ("{version}", env!("CARGO_PKG_VERSION").to_owned()),
            ("{date}", output_of("date", &["+%F"]).unwrap_or_default()),
            ("{machine}", self.machine.clone()),
            (
                "{rounds}",
                self.series
                    .first()
                    .map_or(0, |series| series.rounds.len())
                    .to_string(),
            ),
            ("{rivals}", self.rivals.clone().unwrap_or_default()),
            ("{esp}", esp.to_owned()),
            ("{paths}", report::table(&self.series)),
            ("{programs}", self.programs.clone()),
            (
                "{memory}",
                format!(
                    "| resident memory of a daemon, MB | before the rounds | after them | peak |\n|---|---|---|---|{rows}"
                ),
            ),
            ("{launch}", format!("{median:.1} s [{min:.1}, {max:.1}]")),
        ];

        values
            .iter()
            .fold(template.to_owned(), |text, (name, value)| {
                text.replace(name, value)
            })
    }

    /// Draws a bar for the throughput of one TCP stream on each path, as a part of the native one.
    fn chart(&self, path: &Path) -> Result<()> {
        let native = self.series.first().context("nothing was measured")?;
        let bars: Vec<_> = BARS
            .iter()
            .rev()
            .filter_map(|&(path, label, is_ours)| {
                let series = self.series.iter().find(|series| series.path == path)?;
                let colour = if is_ours { OURS } else { OTHERS };
                Some((label, report::tcp_ratio(series, native).median, colour))
            })
            .collect();

        let area =
            SVGBackend::new(path, (720, 90 + 34 * u32::try_from(bars.len())?)).into_drawing_area();
        area.fill(&WHITE)?;
        let area = area.titled(
            "Throughput of one TCP stream (1.0 = the hosts' own network)",
            ("sans-serif", 20),
        )?;

        let widest = bars.iter().map(|(_, ratio, _)| *ratio).fold(1.0, f64::max);
        let mut chart = ChartBuilder::on(&area)
            .margin(12)
            .margin_left(290)
            .x_label_area_size(24)
            .build_cartesian_2d(0.0..widest + 0.09, 0.0..bars.len() as f64)?;
        let font = || TextStyle::from(("sans-serif", 17));
        chart
            .configure_mesh()
            .disable_y_mesh()
            .light_line_style(TRANSPARENT)
            .x_labels(6)
            .x_label_style(font())
            .draw()?;

        for (row, (label, ratio, colour)) in (0..).map(f64::from).zip(bars) {
            let text = |text: String, side, shift| {
                Text::new(text, (shift, 0), font().pos(Pos::new(side, VPos::Center)))
            };
            let plot = chart.plotting_area();
            plot.draw(&Rectangle::new(
                [(0.0, row + 0.15), (ratio, row + 0.85)],
                colour.filled(),
            ))?;
            plot.draw(
                &(EmptyElement::at((0.0, row + 0.5)) + text(label.to_owned(), HPos::Right, -10)),
            )?;
            plot.draw(
                &(EmptyElement::at((ratio, row + 0.5))
                    + text(format!("{ratio:.2}"), HPos::Left, 6)),
            )?;
        }

        Ok(area.present()?)
    }
}
