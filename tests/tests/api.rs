//! The `/v1` API against its own OpenAPI description, judged by schemathesis.

use std::time::Duration;

use anyhow::ensure;
use weave_tests::lab::{Lab, Plan, target_dir};
use weave_tests::process;

const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
                      response_schema_conformance,unsupported_method";

#[test]
#[ignore = "needs root, schemathesis"]
fn no_request_causes_a_server_error_or_a_response_outside_the_schema() {
    Plan::mesh(1).test("schema", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        // The examples in the description name the addresses of these containers.
        let _containers = [host.attached("c1")?, host.attached("c2")?];
        let pid = host.reported_pid()?;

        let python = target_dir().join("tools/schemathesis/bin/python");
        let mut command = host.command(&python.to_string_lossy())?;
        command.current_dir(host.data_dir());
        command.args([
            "-B",
            "-m",
            "schemathesis.cli",
            "run",
            "http://127.0.0.1:6784/v1/openapi.json",
        ]);
        command.args([
            "--checks",
            CHECKS,
            "--suppress-health-check=all",
            "--request-timeout=60",
        ]);
        match std::env::var("WEAVE_API_EXAMPLES") {
            Ok(count) => command.args(["--phases=examples,coverage,fuzzing", "--max-examples", &count]),
            Err(_) => command.args(["--phases=examples,fuzzing", "--max-examples=10", "--seed=1"]),
        };
        process::run(&mut command, Duration::from_secs(540))?.ok()?;
        ensure!(host.reported_pid()? == pid && !host.log().contains("panicked"));
        Ok(())
    });
}
