//! The JSON of the report, and texts that are derived from it.

use weave_api_types::fastdp::FastDatapath;
use weave_api_types::password::PasswordChange;
use weave_api_types::{Connection, Report};
use weave_testkit::golden;

#[test]
fn json_matches_weave_net() {
    for scenario in golden::SCENARIOS {
        let text = golden::text(&format!("{scenario}.report.json"));
        let report: Report = serde_json::from_str(&text).unwrap();
        assert_eq!(report.to_json().unwrap(), text, "{scenario}");
    }
}

#[test]
fn extensions_come_last_and_are_omitted_when_empty() {
    let report = Report {
        fast_datapath: Some(FastDatapath::default()),
        ..Report::default()
    };
    let json = report.to_json().unwrap();
    let keys: Vec<&str> = json
        .lines()
        .filter_map(|l| l.strip_prefix("    \"")?.split('"').next())
        .collect();

    assert_eq!(
        keys,
        ["Ready", "Version", "VersionCheck", "Router", "FastDatapath"]
    );
}

#[test]
fn info_texts() {
    assert_eq!(Connection::peer_info(None, "sleeve", "n(k)"), "sleeve n(k)");
    assert_eq!(Connection::peer_info(None, "none", "n(k)"), "none   n(k)");
    assert_eq!(
        Connection::peer_info(Some(true), "fastdp", "n(k)"),
        "encrypted   fastdp n(k)"
    );
    assert_eq!(
        Connection::peer_info(Some(false), "sleeve", "n(k)"),
        "unencrypted sleeve n(k)"
    );
    assert_eq!(Connection::failed_info("no", None), "no, retry: never");
}

#[test]
fn remaining_steps_of_a_password_change() {
    let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect();
    for (begun, previous, different, expected) in [
        (
            true,
            &[][..],
            &[][..],
            &["'weave password finish' on each"][..],
        ),
        (true, &["a", "b"], &[], &["previous password: a, b."]),
        (
            true,
            &["a"],
            &["c"],
            &["previous password: a.", "different new password: c."],
        ),
        (false, &[], &["c"], &["new password already: c."]),
    ] {
        let change = PasswordChange {
            begun,
            previous: names(previous),
            different: names(different),
        };
        let steps = change.steps();
        assert_eq!(steps.len(), expected.len(), "{steps:?}");
        assert!(
            steps
                .iter()
                .zip(expected)
                .all(|(step, expected)| step.contains(expected)),
            "{steps:?}"
        );
    }

    assert!(PasswordChange::text(None).starts_with("No password change"));
}
