//! Output of findings as text and as JSON.

use serde::Serialize;

use super::{Finding, Severity, subjects_overlap};

/// Whether the text is coloured with escape sequences, which suits terminals only.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Colour {
    On,
    Off,
}

impl Colour {
    /// Applies the colour rule of all commands: problems are red, warnings are yellow, and
    /// everything else is plain.
    #[must_use]
    pub fn paint(self, severity: Severity, text: &str) -> String {
        let code = match (self, severity) {
            (Self::Off, _) | (_, Severity::Note) => return text.to_owned(),
            (Self::On, Severity::Problem) => 31,
            (Self::On, Severity::Warning) => 33,
        };

        let (visible, end) = text.split_at(text.trim_end().len());
        format!("\x1b[{code}m{visible}\x1b[0m{end}")
    }
}

/// Severities with their headings, the worst first.
pub const HEADINGS: [(Severity, &str); 3] = [
    (Severity::Problem, "PROBLEMS\n"),
    (Severity::Warning, "WARNINGS\n"),
    (Severity::Note, "NOTES\n"),
];

/// Returns the findings of this severity that are not caused by any other finding.
fn root_causes(findings: &[Finding], severity: Severity) -> Vec<&Finding> {
    findings
        .iter()
        .filter(|finding| finding.severity == severity && finding.follows_from.is_empty())
        .collect()
}

fn count(findings: &[Finding], severity: Severity) -> usize {
    root_causes(findings, severity).len()
}

/// Appends the findings that follow from `cause`, directly or not, and removes them from `pending`.
fn push_effects(text: &mut String, cause: &Finding, pending: &mut Vec<&Finding>) {
    let effects: Vec<_> = pending
        .extract_if(.., |finding| {
            finding.follows_from.contains(&cause.id)
                && subjects_overlap(&finding.subjects, &cause.subjects)
        })
        .collect();

    for effect in effects {
        text.push_str(&format!("    causes {}: {}\n", effect.id, effect.what));
        push_effects(text, effect, pending);
    }
}

/// Returns whether nothing needs to be repaired.
#[must_use]
pub fn is_healthy(findings: &[Finding]) -> bool {
    findings
        .iter()
        .all(|finding| finding.severity == Severity::Note)
}

/// Formats the findings as text, grouped by severity, with a summary in the last line.
#[must_use]
pub fn for_people(findings: &[Finding], colour: Colour) -> String {
    let mut text = String::new();
    let mut pending: Vec<_> = findings.iter().collect();

    for (severity, title) in HEADINGS {
        let group = root_causes(findings, severity);
        if group.is_empty() {
            continue;
        }

        text.push_str(&colour.paint(severity, title));
        for finding in group {
            text.push_str(&format!("  {}: {}\n", finding.id, finding.what));
            if !finding.why.is_empty() {
                text.push_str(&format!("    why: {}\n", finding.why));
            }
            push_effects(&mut text, finding, &mut pending);
            for step in &finding.run {
                text.push_str(&format!("    run: {step}\n"));
            }
        }
        text.push('\n');
    }

    text + &summary(findings) + "\n"
}

fn with_plural(count: usize, what: &str) -> String {
    match count {
        1 => format!("1 {what}"),
        _ => format!("{count} {what}s"),
    }
}

fn summary(findings: &[Finding]) -> String {
    if is_healthy(findings) {
        return "nothing to repair".to_owned();
    }

    let problems = with_plural(count(findings, Severity::Problem), "problem");
    let warnings = with_plural(count(findings, Severity::Warning), "warning");
    match findings
        .iter()
        .filter(|finding| !finding.safe_fix.is_empty())
        .count()
    {
        0 => format!("{problems}, {warnings}"),
        fixable => format!(
            "{problems}, {warnings}; {fixable} can be repaired with 'weave-ctl doctor --fix'"
        ),
    }
}

/// Formats the findings as a JSON object for scripts. `fixed` lists the repairs of `--fix`.
/// Existing keys never change; new ones may be added.
///
/// # Errors
/// Never fails in practice, because the object contains only strings and numbers.
pub fn for_scripts(
    findings: &[Finding],
    fixed: Option<&[String]>,
) -> Result<String, serde_json::Error> {
    #[derive(Serialize)]
    struct JsonOutput<'a> {
        problems: usize,
        warnings: usize,
        notes: usize,
        findings: &'a [Finding],
        #[serde(skip_serializing_if = "Option::is_none")]
        fixed: Option<&'a [String]>,
    }

    let output = JsonOutput {
        problems: count(findings, Severity::Problem),
        warnings: count(findings, Severity::Warning),
        notes: count(findings, Severity::Note),
        findings,
        fixed,
    };
    serde_json::to_string_pretty(&output).map(|text| text + "\n")
}
