//! Checks the alert rules and the dashboard's queries with Prometheus's own tool.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use xtask::shell::{root, run};

const CASES: &str = "contrib/alerts.test.yml";

#[test]
#[ignore = "needs promtool"]
fn every_alert_fires_when_it_should() -> Result<()> {
    let rules = fs::read_to_string(root().join("contrib/alerts.yml"))?;
    let cases = fs::read_to_string(root().join(CASES))?;

    for name in rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: "))
    {
        ensure!(
            cases.contains(&format!("alertname: {name}\n")),
            "{CASES} has no case for {name}"
        );
    }

    run(Command::new("promtool")
        .args(["test", "rules"])
        .arg(root().join(CASES)))
}

#[test]
#[ignore = "needs promtool"]
fn the_queries_of_the_dashboard_are_valid() -> Result<()> {
    let text = fs::read_to_string(root().join("contrib/grafana-dashboard.json"))?;
    let dashboard: Value = serde_json::from_str(&text.replace("$__rate_interval", "5m"))?;

    let panels = dashboard["panels"].as_array().into_iter().flatten();
    let queries = panels
        .filter_map(|panel| panel["targets"].as_array())
        .flatten();
    let rules: Vec<_> = queries
        .enumerate()
        .map(|(number, query)| json!({"record": format!("query{number}"), "expr": query["expr"]}))
        .collect();
    ensure!(!rules.is_empty(), "the dashboard has no queries");

    let file = Path::new(env!("CARGO_TARGET_TMPDIR")).join("dashboard-queries.json");
    fs::write(
        &file,
        json!({"groups": [{"name": "dashboard", "rules": rules}]}).to_string(),
    )?;
    run(Command::new("promtool").args(["check", "rules"]).arg(file))
}
