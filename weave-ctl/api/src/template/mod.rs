//! Templates of `weave report -f`: the subset of Go's `text/template` that reports need (control.md 3.3).
//!
//! Supports text, comments, trim markers, field chains, variables, literals, pipelines, parentheses, `if`, `range`,
//! `with`, `break`, `continue`, and the functions in [`func`]; neither `define` nor methods. Time and output are
//! limited, because every client of the status port may send a template.

mod exec;
mod func;
mod lex;
mod parse;
#[cfg(test)]
mod tests;
mod value;

use value::Value;
use weave_report::Report;

/// Parsed template.
#[derive(Debug)]
pub(crate) struct Template(Vec<parse::Node>);

/// Syntax error in a template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("template: format:{line}: {text}")]
pub(crate) struct ParseError {
    /// Line number, counted from 1.
    pub(crate) line: usize,
    pub(crate) text: String,
}

/// Error during evaluation: the template does not match the report, or exceeds a limit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ExecError(String);

/// End of the error texts for features that only Weave Net supports.
const UNSUPPORTED: &str = "is not supported in report formats";

impl ExecError {
    /// True if the template uses a feature that only Weave Net supports.
    #[must_use]
    pub(crate) fn is_unsupported(&self) -> bool {
        self.0.ends_with(UNSUPPORTED)
    }
}

impl Template {
    /// Parses a template.
    pub(crate) fn parse(text: &str) -> Result<Self, ParseError> {
        parse::parse(text).map(Self)
    }

    /// Renders the template with the report as `.`.
    pub(crate) fn render(&self, report: &Report) -> Result<String, ExecError> {
        let json = report.to_json().map_err(|e| ExecError(e.to_string()))?;
        self.render_json(&json, exec::BUDGET)
    }

    /// Renders the template with a JSON report as `.`.
    fn render_json(&self, json: &str, budget: usize) -> Result<String, ExecError> {
        let data: Value = serde_json::from_str(json).map_err(|e| ExecError(e.to_string()))?;
        exec::run(&self.0, &data, budget)
    }
}
