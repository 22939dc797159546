//! Addresses and DNS names of containers that end without `detach` are released.

use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::load;
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::runtime::Runtime;

/// Time limit that exceeds the 30 s for which the daemon keeps addresses of vanished containers.
const RELEASE_LIMIT: Duration = Duration::from_secs(90);

/// Returns the allocated addresses and their owners, as JSON.
fn owned(host: &Host) -> Result<String> {
    host.page("/ip")
}

/// Waits until none of the containers `ids` owns an address.
fn wait_free(host: &Host, ids: &[&str]) -> Result<()> {
    wait_for("the addresses to be released", RELEASE_LIMIT, || {
        let owned = owned(host)?;
        let held = ids.iter().find(|id| owned.contains(&format!("\"{id}\"")));
        ensure!(held.is_none(), "{held:?} still owns an address: {owned}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn addresses_and_names_of_vanished_containers_are_released() {
    Plan::mesh(1).test("vanished", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--ipalloc-range", "10.77.0.0/28"])?;

        // This address is allocated through the API for an ID that names no container, and must
        // never be released.
        load::request(host.control_socket()?, "POST", "/ip/by-hand", LIMIT)?;

        let (away, _) = host.attached("away")?;
        let (stays, _) = host.attached("stays")?;

        // This network namespace loses its name, but a process keeps the namespace and its
        // interface.
        let (hidden, _) = host.attached("hidden")?;
        let sleeper = hidden.spawn(&["sleep", "600"])?;
        netns::ip(&["netns", "del", hidden.netns()])?;

        // `detach` and `dns-remove` still accept the name of a deleted namespace.
        let (first, address) = host.attached("first")?;
        host.weave(&["dns-add", &first.id(), "-h", "first.weave.local"])?
            .ok()?;
        netns::destroy(first.netns())?;
        host.weave(&["dns-remove", &first.id()])?.ok()?;
        ensure!(
            host.weave(&["dns-lookup", "first"])?
                .ok()?
                .trim()
                .is_empty()
        );
        ensure!(host.detach(&first, &[])? == [address]);
        wait_free(host, &[&first.id()])?;

        // `detach` takes the interface away from a namespace that has lost its name.
        let (nameless, address) = host.attached("nameless")?;
        let holder = nameless.spawn(&["sleep", "600"])?;
        netns::ip(&["netns", "del", nameless.netns()])?;
        ensure!(host.detach(&nameless, &[])? == [address]);
        ensure!(!host.weave(&["ps"])?.ok()?.contains(&format!(" {address}/")));
        drop(holder);

        // `detach` also accepts the ID of a process that has ended, whose network namespace never
        // had a name.
        let process = host.spawn(&["unshare", "--net", "sleep", "600"])?;
        let id = format!("pid:{}", process.pid());
        wait_for(
            "the process to have its own network namespace",
            LIMIT,
            || {
                let name = std::fs::read_to_string(format!("/proc/{}/comm", process.pid()))?;
                Ok((name == "sleep\n").then_some(()))
            },
        )?;

        let address = host.weave(&["attach", &id])?.ok()?;
        drop(process);
        let detached = host.weave(&["detach", &id])?.ok()?;
        ensure!(
            detached == address,
            "detach printed {detached}, attach {address}"
        );

        // Addresses are released without any command, whether the container ends while the daemon
        // runs or while it does not.
        let (second, _) = host.attached("second")?;
        host.weave(&["dns-add", &second.id(), "-h", "second.weave.local"])?
            .ok()?;
        host.weave(&["stop"])?.ok()?;
        netns::destroy(away.netns())?;
        host.launch(&["--resume", "--ipalloc-range", "10.77.0.0/28"])?;
        host.weave(&["dns-add", &second.id(), "-h", "second.weave.local"])?
            .ok()?;
        netns::destroy(second.netns())?;

        // Simulate an `attach` that was killed before it created an interface, for a container that
        // has ended since.
        let interrupted = "netns:interrupted";
        load::request(
            host.control_socket()?,
            "POST",
            &format!("/ip/{interrupted}"),
            LIMIT,
        )?;

        // A runtime has lost a pod without DEL.
        let (pod, _) = Runtime::new(host)?.attached("pod")?;
        netns::destroy(pod.netns())?;

        // An address requested through the API stays allocated while its container exists, even
        // without an interface.
        let held = host.container("held")?;
        let path = format!("/ip/{}", held.id());
        load::request(host.control_socket()?, "POST", &path, LIMIT)?;

        wait_free(
            host,
            &[
                &away.id(),
                &second.id(),
                interrupted,
                &format!("cni:weave:{}:eth0", pod.netns()),
            ],
        )?;
        ensure!(
            host.weave(&["dns-lookup", "second"])?
                .ok()?
                .trim()
                .is_empty()
        );

        // All other addresses are still allocated.
        let owned = owned(host)?;
        for id in ["by-hand", &held.id(), &stays.id(), &hidden.id()] {
            ensure!(
                owned.contains(&format!("\"{id}\"")),
                "{id} is missing in {owned}"
            );
        }
        drop(sleeper);
        Ok(())
    });
}
