//! Writer for the Prometheus text format (0.0.4).
//!
//! It is written by hand because the common libraries emit OpenMetrics, which names a counter's
//! family without `_total`. They could not reproduce Weave Net's line `# TYPE
//! weave_connection_terminations_total`.

use std::fmt::Display;

use weave_types::text::Append as _;

/// Text in the Prometheus format.
#[derive(Default)]
pub(crate) struct MetricsPage {
    pub(crate) text: String,
}

impl MetricsPage {
    /// Starts a family of metrics. Its samples must follow.
    pub(crate) fn family(&mut self, name: &str, help: &str, kind: &str) {
        write!(self.text, "# HELP {name} {help}\n# TYPE {name} {kind}\n");
    }

    /// Adds a sample to the latest family.
    pub(crate) fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: impl Display) {
        self.text.push_str(name);
        for (i, (label, text)) in labels.iter().enumerate() {
            let text = text
                .replace('\\', r"\\")
                .replace('"', r#"\""#)
                .replace('\n', r"\n");
            let open = if i == 0 { '{' } else { ',' };
            write!(self.text, "{open}{label}=\"{text}\"");
        }

        let close = if labels.is_empty() { "" } else { "}" };
        writeln!(self.text, "{close} {value}");
    }

    /// Adds a family with one sample.
    pub(crate) fn single(&mut self, name: &str, help: &str, kind: &str, value: impl Display) {
        self.family(name, help, kind);
        self.sample(name, &[], value);
    }

    /// Adds a family with one sample per key, or nothing without samples.
    pub(crate) fn labelled<'a>(
        &mut self,
        name: &str,
        help: &str,
        kind: &str,
        label: &'a str,
        samples: impl IntoIterator<Item = (&'a str, u64)>,
    ) {
        let samples = samples.into_iter().map(|(key, n)| (vec![(label, key)], n));
        self.samples(name, help, kind, samples);
    }

    /// Adds a family with any number of samples, or nothing without samples.
    pub(crate) fn samples<'a, V: Display>(
        &mut self,
        name: &str,
        help: &str,
        kind: &str,
        samples: impl IntoIterator<Item = (Vec<(&'a str, &'a str)>, V)>,
    ) {
        let mut samples = samples.into_iter().peekable();
        if samples.peek().is_some() {
            self.family(name, help, kind);
        }
        for (labels, value) in samples {
            self.sample(name, &labels, value);
        }
    }

    /// Adds a family with one counter.
    pub(crate) fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.single(name, help, "counter", value);
    }

    /// Adds a family with one gauge.
    pub(crate) fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.single(name, help, "gauge", value);
    }
}
