//! Containers that are attached while hosts start, as restart policies, service units and scripts
//! do after a boot.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::process::{BackgroundProcess, wait_for};

const LIMIT: Duration = Duration::from_secs(120);

/// Background script that tries to attach a container until this succeeds, even before the daemon
/// runs.
struct AttachLoop<'a> {
    container: Container,
    host: &'a Host,
    attempts: BackgroundProcess,
}

impl<'a> AttachLoop<'a> {
    fn start(host: &'a Host, name: &str) -> Result<Self> {
        let container = host.container(name)?;
        let weave = host.binary().to_string_lossy().into_owned();
        let script = format!(
            "until '{weave}' status >/dev/null 2>&1; do sleep 0.02; done; '{weave}' attach {}",
            container.id()
        );
        let attempts = host.spawn(&["bash", "-c", &script])?;
        Ok(Self {
            container,
            host,
            attempts,
        })
    }

    /// Waits until the container is attached, and returns its address.
    fn finish(self) -> Result<(Container, Ipv4Addr)> {
        let printed = self.attempts.finish(LIMIT)?.ok()?;
        let address = printed.trim().parse();
        let address = address.with_context(|| format!("{}: {printed}", self.host.name()))?;
        Ok((self.container, address))
    }
}

fn check_distinct(addresses: &[Ipv4Addr]) -> Result<()> {
    let distinct: BTreeSet<&Ipv4Addr> = addresses.iter().collect();
    ensure!(
        distinct.len() == addresses.len(),
        "an address was allocated twice: {addresses:?}"
    );
    Ok(())
}

/// Host 1 runs already. On hosts 2 and 3, scripts try to attach containers from before the launch
/// of the daemon.
#[test]
#[ignore = "needs root"]
fn containers_get_distinct_addresses_while_hosts_start() {
    Plan::mesh(3).test("boot-storm", |lab: &Lab| {
        let first = lab.host(1)?;
        let target = first.address().to_string();
        first.launch(&[])?;
        let (container, address) = first.attached("c1")?;

        let late = [lab.host(2)?, lab.host(3)?];
        let attach_loops: Result<Vec<AttachLoop<'_>>> = late
            .iter()
            .flat_map(|host| ["a", "b"].map(|name| AttachLoop::start(host, name)))
            .collect();
        for host in late {
            host.launch(&[&target])?;
        }

        let attached: Result<Vec<_>> = attach_loops?.into_iter().map(AttachLoop::finish).collect();
        let attached = attached?;
        let mut addresses = vec![address];
        addresses.extend(attached.iter().map(|(_, address)| *address));
        check_distinct(&addresses)?;
        attached
            .iter()
            .try_for_each(|(container, _)| container.wait_ping(address))?;
        container.wait_ping(addresses[1])
    });
}

/// The first and the last host know no peer. The host between them connects to both.
#[test]
#[ignore = "needs root"]
fn containers_get_distinct_addresses_when_a_third_host_connects_two() {
    Plan::line(3).test("boot-line", |lab: &Lab| {
        let (left, middle, right) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        left.launch(&[])?;
        right.launch(&[])?;
        let [left_address, right_address] = [left, right].map(|host| host.address_towards(middle));
        middle.launch(&[&left_address?.to_string(), &right_address?.to_string()])?;

        for host in [left, right] {
            wait_for("three known peers", LIMIT, || {
                let peers = host.weave(&["status", "peers"])?.ok()?;
                // Indented lines are the connections of a peer.
                let count = peers.lines().filter(|line| !line.starts_with(' ')).count();
                Ok((count == 3).then_some(()))
            })?;
        }

        let attach_loops = [
            AttachLoop::start(left, "a")?,
            AttachLoop::start(right, "b")?,
        ];
        let [a, b] = attach_loops.map(AttachLoop::finish);
        let ((a, first), (b, second)) = (a?, b?);
        check_distinct(&[first, second])?;
        a.wait_ping(second)?;
        b.wait_ping(first)
    });
}

/// Launches a daemon without an explicit peer name. The virtual hosts have the same machine ID,
/// like cloned machines, so both derive the same peer name.
fn launch_clone(host: &Host, args: &[&str]) -> Result<()> {
    let nick = host.name();
    host.weave(&[&["launch", "--nickname", &nick], args].concat())?
        .ok()
        .map(drop)
}

/// The cloned host has run alone and attached a container before it joins. The host that the
/// cluster knows must keep its peer name.
#[test]
#[ignore = "needs root"]
fn a_cloned_host_gets_a_new_peer_name_when_it_joins() {
    Plan::mesh(3)
        .without_keys()
        .test("boot-clone", |lab: &Lab| {
            let (known, member, clone) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);

            // Two separate hosts have the same peer name, and allocate the same address.
            launch_clone(clone, &[])?;
            let (_, duplicate) = clone.attached("c3")?;
            launch_clone(known, &[])?;
            let name = known.reported_name()?;
            ensure!(
                name == clone.reported_name()?,
                "the hosts have different peer names"
            );
            let (on_known, address) = known.attached("c1")?;
            ensure!(
                duplicate == address,
                "the containers have different addresses: {duplicate} and {address}"
            );

            // The clone joins the cluster of the known host. It reports the duplicate address and
            // becomes a third peer.
            member.launch(&[&known.address().to_string()])?;
            let (on_member, second) = member.attached("c2")?;
            clone
                .weave(&["connect", &member.address().to_string()])?
                .ok()?;
            for (page, words) in [
                // The line is "… has ADDRESS, which CONTAINER here uses as well".
                (&["status", "ipam"][..], "which"),
                (&["doctor"], "address-lost"),
                (&["status"], "Peers: 3"),
            ] {
                wait_for(words, LIMIT, || {
                    let text = clone.weave(page)?.stdout;
                    Ok(text.contains(words).then_some(()))
                })?;
            }

            ensure!(
                known.reported_name()? == name,
                "the known host has a new peer name"
            );
            ensure!(
                clone.reported_name()? != name,
                "two hosts have the same peer name"
            );

            // Addresses of the cluster are not allocated a second time.
            let (on_clone, third) = clone.attached("c4")?;
            check_distinct(&[address, second, third])?;
            on_known.wait_ping(second)?;
            on_member.wait_ping(third)?;
            on_clone.wait_ping(second)
        });
}
