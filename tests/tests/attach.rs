//! Tests of `attach`, `detach` and `ps`: forms of addresses, separate subnets, output, errors.

use std::net::Ipv4Addr;
use std::time::Duration;

use anyhow::{Result, ensure};
use weave_tests::lab::{Container, Host, Lab, Plan, netns};
use weave_tests::process::wait_for;

fn address(text: &str) -> Result<Ipv4Addr> {
    Ok(text.parse()?)
}

/// Returns the addresses of the container's interface `ethwe`, with prefix lengths, in the kernel's
/// order.
fn interface_addresses(container: &Container) -> Result<Vec<String>> {
    let text = netns::ip(&[
        "-n",
        container.netns(),
        "-4",
        "-o",
        "address",
        "show",
        "dev",
        "ethwe",
    ])?;
    Ok(text
        .lines()
        .filter_map(|line| line.split_whitespace().nth(3).map(str::to_owned))
        .collect())
}

#[test]
#[ignore = "needs root"]
fn attach_accepts_all_forms_of_addresses() {
    Plan::mesh(1).dual_stack().test("forms", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[
            "--ipalloc-range",
            "10.40.0.0/16",
            "--ipalloc-default-subnet",
            "10.40.1.0/24",
        ])?;

        let container = host.container("c")?;
        let forms = [
            "10.60.1.1/24",
            "ip:10.60.2.1/24",
            "net:10.40.2.0/24",
            "net:default",
        ];
        let got = host.attach(&container, &forms)?;
        let expected = ["10.60.1.1", "10.60.2.1", "10.40.2.1", "10.40.1.1"];
        ensure!(
            got == expected.map(|text| text.parse().unwrap_or(Ipv4Addr::UNSPECIFIED)),
            "{got:?}"
        );
        let cidrs = [
            "10.60.1.1/24",
            "10.60.2.1/24",
            "10.40.2.1/24",
            "10.40.1.1/24",
        ];
        ensure!(
            interface_addresses(&container)? == cidrs,
            "{:?}",
            interface_addresses(&container)?
        );

        // `ps` prints one line: the container, its MAC address, and all its addresses.
        let ps = host.weave(&["ps", &container.id()])?.ok()?;
        let words: Vec<&str> = ps.split_whitespace().collect();
        let listed = words.get(2..).unwrap_or_default().iter().copied();
        // Each IPv4 address from the allocation range implies an IPv6 address, which `ps` also
        // prints.
        let mut listed: Vec<&str> = listed.filter(|cidr| !cidr.contains(':')).collect();
        listed.sort_unstable();
        let mut sorted = cidrs;
        sorted.sort_unstable();
        ensure!(
            ps.lines().count() == 1 && listed == sorted,
            "ps printed {ps:?}"
        );
        let mac = words.get(1).copied().unwrap_or_default();
        ensure!(
            mac.len() == 17 && mac.split(':').count() == 6,
            "no MAC address in {ps:?}"
        );

        // A repeated attach changes nothing.
        ensure!(
            host.attach(&container, &forms)? == got,
            "the second attach returned other addresses"
        );
        ensure!(
            interface_addresses(&container)? == cidrs,
            "{:?}",
            interface_addresses(&container)?
        );

        // Detaching one address keeps the others. Without any address, the interface disappears.
        ensure!(host.detach(&container, &["net:10.40.2.0/24"])? == [address("10.40.2.1")?]);
        ensure!(
            interface_addresses(&container)? == ["10.60.1.1/24", "10.60.2.1/24", "10.40.1.1/24"]
        );
        host.detach(&container, &["10.60.1.1/24", "10.60.2.1/24", "net:default"])?;
        ensure!(
            !container.exec(&["ip", "link", "show", "ethwe"])?.success(),
            "the interface ethwe still exists"
        );

        // A released address is allocated again.
        let other = host.container("d")?;
        ensure!(host.attach(&other, &["net:10.40.2.0/24"])? == [address("10.40.2.1")?]);
        Ok(())
    });
}

/// Attaches a new container to a subnet, and returns it with its address.
fn attach_in(host: &Host, name: &str, subnet: &[&str]) -> Result<(Container, Ipv4Addr)> {
    let container = host.container(name)?;
    let got = host.attach(&container, subnet)?;
    Ok((
        container,
        got.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED),
    ))
}

#[test]
#[ignore = "needs root"]
fn containers_in_different_subnets_are_separate() {
    Plan::mesh(2).test("subnets", |lab: &Lab| {
        lab.launch_all(&[])?;
        let (first, second) = (lab.host(1)?, lab.host(2)?);
        let (red, blue) = (["net:10.32.1.0/24"], ["net:10.32.2.0/24"]);
        let (red1, _) = attach_in(first, "red", &red)?;
        let (_, red2) = attach_in(second, "red", &red)?;
        let (blue1, blue1_address) = attach_in(first, "blue", &blue)?;
        let (_, blue2) = attach_in(second, "blue", &blue)?;

        red1.wait_ping(red2)?;
        blue1.wait_ping(blue2)?;
        red1.no_ping(blue2)?;
        red1.no_ping(blue1_address)
    });
}

#[test]
#[ignore = "needs root"]
fn attach_refuses_invalid_addresses_and_unknown_containers() {
    Plan::mesh(1).test("refused", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let container = host.container("c")?;

        // Invalid subnets: host bits are set, fewer than four addresses, outside the allocation
        // range.
        for (subnet, part) in [
            ("net:10.32.3.2/30", "10.32.3.2/30"),
            ("net:10.32.3.2/31", "10.32.3.2/31"),
            ("net:10.99.0.0/24", "out of bounds"),
        ] {
            let message = host
                .weave(&["attach", subnet, &container.id()])?
                .fails_with(1)?;
            ensure!(message.contains(part), "{message}");
        }

        // Unknown network namespaces and containers are refused.
        let message = host
            .weave(&["attach", "netns:no-such-one"])?
            .fails_with(1)?;
        ensure!(message.contains("no-such-one"), "{message}");
        let message = host
            .weave(&["attach", "no-such-container"])?
            .fails_with(1)?;
        ensure!(!message.trim().is_empty(), "no message");

        // An address that belongs to another container is refused.
        let taken = host.attach(&container, &[])?;
        let taken = format!(
            "{}/12",
            taken.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED)
        );
        let other = host.container("d")?;
        let message = host
            .weave(&["attach", &taken, &other.id()])?
            .fails_with(1)?;
        ensure!(message.contains("already"), "{message}");

        // A failed attach must leave neither an interface nor an address.
        ensure!(
            !other.exec(&["ip", "link", "show", "ethwe"])?.success(),
            "a failed attach left an interface"
        );
        let ps = host.weave(&["ps", &other.id()])?.ok()?;
        ensure!(ps.trim().is_empty(), "{ps}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn detach_ignores_addresses_that_a_container_does_not_have() {
    Plan::mesh(1).test("detach", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (container, own) = host.attached("c")?;
        host.detach(&container, &["10.99.9.9/24"])?;
        ensure!(
            interface_addresses(&container)?.len() == 1,
            "the container lost its address"
        );

        // Without arguments, `detach` removes the address in the default subnet.
        ensure!(host.detach(&container, &[])? == [own]);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn attach_waits_for_a_free_address_if_the_range_is_full() {
    Plan::mesh(1).test("full", |lab: &Lab| {
        let host = lab.host(1)?;
        // A /29 has six usable addresses, so the seventh container must wait.
        host.launch(&["--ipalloc-range", "10.50.0.0/29"])?;
        let mut attached = Vec::new();
        for number in 1..=6 {
            attached.push(host.attached(&format!("c{number}"))?);
        }

        let seventh = host.container("c7")?;
        let waiting = host.spawn(&["weave-ctl", "attach", &seventh.id()])?;
        wait_for(
            "a pending allocation in the report",
            Duration::from_secs(60),
            || {
                let report = host
                    .weave(&["report", "-f", "{{.IPAM.PendingAllocates}}"])?
                    .ok()?;
                Ok(report.contains(seventh.netns()).then_some(()))
            },
        )?;

        // The waiting `attach` gets the first address that is released.
        let Some((third, freed)) = attached.get(2) else {
            anyhow::bail!("the lab does not have six containers")
        };
        host.detach(third, &[])?;
        let output = waiting.finish(Duration::from_secs(60))?;
        ensure!(
            output.success() && output.stdout.trim() == freed.to_string(),
            "{output}"
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn ps_finds_containers_among_more_namespaces_than_it_may_open() {
    const OPEN_FILES: usize = 40;
    Plan::mesh(1).test("many-netns", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;

        // Attached containers are spread among the others, because a directory may be listed in any
        // order.
        let mut attached = Vec::new();
        for group in 0..8 {
            attached.push(host.attached(&format!("c{group}"))?.0);
            for number in 0..OPEN_FILES / 4 {
                host.container(&format!("other{group}-{number}"))?;
            }
        }

        let listed = host.sh(&format!("ulimit -n {OPEN_FILES}; weave-ctl ps"))?;
        for container in attached {
            ensure!(
                listed.contains(&container.id()),
                "{} is missing:\n{listed}",
                container.id()
            );
        }
        Ok(())
    });
}
