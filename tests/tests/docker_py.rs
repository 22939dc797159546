//! Runs the same docker-py script with Docker's own socket and with the API proxy, and compares the
//! results. The cases are those of Weave Net's test suite (cli.md 8.5: 601 to 604).

use std::path::Path;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::{self, LIMIT};
use weave_tests::proxied::ProxiedEngine;

const PYTHON: &str = "/usr/bin/python3";
/// File of Debian's package python3-docker.
const LIBRARY: &str = "/usr/lib/python3/dist-packages/docker/__init__.py";
const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/docker_py.py");

/// Runs the script with a client connected to this socket, and returns its output: one line per
/// outcome.
fn outcomes(host: &Host, socket: &Path, more: &[&str]) -> Result<String> {
    let mut command = host.command(PYTHON)?;
    command
        .arg(SCRIPT)
        .arg(format!("unix://{}", socket.display()))
        .args(more);
    process::run(&mut command, 3 * LIMIT)?.ok()
}

#[test]
#[ignore = "needs root"]
fn docker_py_works_through_the_proxy() {
    Plan::mesh(1).test("dockerpy", |lab: &Lab| {
        if ![PYTHON, LIBRARY]
            .iter()
            .all(|file| Path::new(file).exists())
        {
            anyhow::bail!("needs python3-docker");
        }

        let host = lab.host(1)?;
        let world = ProxiedEngine::start(host)?;
        let direct = outcomes(host, &world.files()?.join("docker.sock"), &[])?;
        // Guards against comparing two nearly empty outputs.
        ensure!(direct.lines().count() > 25, "{direct}");

        world.launch(&[])?;
        // With `attached`, the script also expects each container to have a weave interface.
        let proxied = outcomes(host, &world.socket(), &["attached"])?;
        ensure!(
            proxied == direct,
            "through the proxy:\n{proxied}\nwithout it:\n{direct}"
        );
        Ok(())
    });
}
