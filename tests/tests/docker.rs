//! Tests of `attach`, `detach` and `ps` with Docker containers, and release of addresses when
//! containers are removed.

use std::time::Duration;

use anyhow::ensure;
use weave_tests::engine::Engine;
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

#[test]
#[ignore = "needs root"]
fn attach_refuses_docker_containers_with_a_clear_error() {
    Plan::mesh(1).test("nodocker", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;

        // Docker does not run yet.
        let message = host.weave(&["attach", "web"])?.fails_with(1)?;
        ensure!(
            message.starts_with("cannot reach Docker at unix://"),
            "{message}"
        );

        // Unknown and stopped containers, and those in the host's network namespace, are refused
        // and get no address.
        let engine = Engine::start(host)?;
        engine.run("hosty", "host")?;
        engine
            .docker(&[
                "create",
                "--network",
                "none",
                "--name",
                "stopped",
                "box",
                "sh",
            ])?
            .ok()?;

        for (name, text) in [
            (
                "nope",
                "unable to inspect container nope: No such container: nope\n",
            ),
            ("stopped", "container stopped not running\n"),
            (
                "hosty",
                "Container is running in the host network namespace, and therefore cannot be\n\
                 connected to weave - perhaps the container was started with --net=host\n",
            ),
        ] {
            let message = engine.weave(&["attach", name])?.fails_with(1)?;
            ensure!(message == text, "attach {name}: {message}");
            ensure!(
                engine.weave(&["ps", name])?.ok()? == "\n",
                "ps {name} printed something"
            );
        }

        let owned = engine.owned()?;
        ensure!(
            !owned.contains("\"10."),
            "a refused container has an address: {owned}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_address_of_a_removed_container_is_released() {
    Plan::members(1).test("removed", |lab: &Lab| {
        let host = lab.host(1)?;
        // The daemon starts before Docker and must detect when Docker becomes available.
        host.launch(&[])?;
        let engine = Engine::start(host)?;
        let id = engine.run("web", "none")?;
        let address = engine.attach("web")?;
        ensure!(
            engine.owned()?.contains(&id),
            "the address of {id} is not recorded"
        );

        // A restarted container gets its address again.
        engine.docker(&["kill", "web"])?.ok()?;
        engine.docker(&["start", "web"])?.ok()?;
        ensure!(
            engine.attach("web")? == address,
            "the container has another address after a restart"
        );

        // The daemon pauses up to 20 s between its attempts to reach Docker, so the time limit for
        // the release below starts only once it is connected.
        wait_for("the subscription to Docker's events", LIMIT, || {
            Ok(host
                .log()
                .contains("running containers of Docker")
                .then_some(()))
        })?;

        // The address of a removed container is released, and allocated again for its successor.
        engine.docker(&["rm", "--force", "web"])?.ok()?;
        wait_for(
            "the address to be released",
            Duration::from_secs(20),
            || {
                let owned = engine.owned()?;
                Ok((!owned.contains(&id)).then_some(()))
            },
        )?;
        engine.run("web", "none")?;
        ensure!(
            engine.attach("web")? == address,
            "the released address was not allocated again"
        );
        Ok(())
    });
}
