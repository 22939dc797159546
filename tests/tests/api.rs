//! The `/v1` API against its own OpenAPI description, judged by schemathesis.

use std::net::{Shutdown, TcpListener};
use std::os::unix::net::UnixStream;
use std::time::Duration;
use std::{io, thread};

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_tests::lab::{Host, Lab, Plan, netns, target_dir};
use weave_tests::process;

const CHECKS: &str = "not_a_server_error,status_code_conformance,content_type_conformance,\
                      response_schema_conformance,unsupported_method";

/// Sends a POST request to a route of `/v1`, and returns the response.
fn post(host: &Host, route: &str, body: Value) -> Result<Value> {
    let curl = "curl -s --noproxy '*' --unix-socket $WEAVE_RUN_DIR/control.sock";
    let response = host.sh(&format!("{curl} http://weave/v1/{route} -d '{body}'"))?;
    Ok(serde_json::from_str(&response)?)
}

/// Relays port 6785 to the daemon's socket, which alone takes changes, for the rest of the test.
/// schemathesis speaks only TCP.
fn relay_socket(host: &Host) -> Result<()> {
    let listener = netns::inside(host.netns(), || Ok(TcpListener::bind("127.0.0.1:6785")?))?;
    let socket = host.run_dir().join("control.sock");

    thread::spawn(move || -> io::Result<()> {
        loop {
            let (mut client, _) = listener.accept()?;
            let mut daemon = UnixStream::connect(&socket)?;
            let (mut from_client, mut to_daemon) = (client.try_clone()?, daemon.try_clone()?);

            thread::spawn(move || {
                io::copy(&mut from_client, &mut to_daemon).and(to_daemon.shutdown(Shutdown::Write))
            });
            thread::spawn(move || {
                io::copy(&mut daemon, &mut client).and(client.shutdown(Shutdown::Write))
            });
        }
    });
    Ok(())
}

/// Sends well-formed requests that no generator would find.
fn check_absurd_requests(host: &Host, container: &str) -> Result<()> {
    let response = post(
        host,
        "host-addresses/remove",
        json!({"wanted": [{"Exact": "ff02::1/64"}]}),
    )?;
    ensure!(response["code"] == "rejected", "{response}");

    let found = post(
        host,
        "endpoints/find",
        json!({"target": {"named": container}}),
    )?;
    let mut record = found["records"][0].clone();
    ensure!(record.is_object(), "{found}");

    host.weave(&["detach", container])?.ok()?;
    record["port"] = json!("eth0");
    record["addresses"] = json!([]);
    let response = post(
        host,
        "endpoints/attach",
        json!({"record": record, "wanted": [{"Any": null}]}),
    )?;
    ensure!(response["code"] == "rejected", "{response}");

    host.sh("ip link show eth0")?;
    host.weave(&["attach", container])?.ok().map(drop)
}

#[test]
#[ignore = "needs root, schemathesis"]
fn no_request_causes_a_server_error_or_a_response_outside_the_schema() {
    Plan::mesh(1).test("schema", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        // The examples in the description name the addresses of these containers.
        let containers = [host.attached("c1")?, host.attached("c2")?];
        let pid = host.reported_pid()?;

        check_absurd_requests(host, &containers[0].0.id())?;

        relay_socket(host)?;
        let python = target_dir().join("tools/schemathesis/bin/python");
        let mut command = host.command(&python.to_string_lossy())?;
        command.current_dir(host.data_dir());
        command.args([
            "-B",
            "-m",
            "schemathesis.cli",
            "run",
            "http://127.0.0.1:6784/v1/openapi.json",
            "--url=http://127.0.0.1:6785",
        ]);
        command.args([
            "--checks",
            CHECKS,
            "--suppress-health-check=all",
            "--request-timeout=60",
        ]);
        match std::env::var("WEAVE_API_EXAMPLES") {
            Ok(count) => command.args([
                "--phases=examples,coverage,fuzzing",
                "--max-examples",
                &count,
            ]),
            Err(_) => command.args(["--phases=examples,fuzzing", "--max-examples=10", "--seed=1"]),
        };

        process::run(&mut command, Duration::from_secs(540))?.ok()?;
        ensure!(host.reported_pid()? == pid && !host.log().contains("panicked"));
        Ok(())
    });
}
