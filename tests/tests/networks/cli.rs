//! `weave network`, and what the other commands say about networks.

use std::net::Ipv4Addr;

use anyhow::{Context as _, Result, ensure};
use weave_tests::engine::Engine;
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};
use weave_types::address::{Cidr, Range};
use weave_types::ipv6_range::{DEFAULT_PREFIX, Ipv6Range};

/// Waits until a command prints all these texts, whatever its exit status. Columns are separated by
/// one space.
fn wait_text(host: &Host, line: &str, parts: &[&str]) -> Result<()> {
    wait_for(line, 2 * LIMIT, || {
        let output = host.weave(&line.split(' ').collect::<Vec<_>>())?;
        let text = output
            .stdout
            .split_whitespace()
            .collect::<Vec<_>>()
            .join(" ");
        ensure!(parts.iter().all(|part| text.contains(part)), "{output}");
        Ok(Some(()))
    })
}

fn create(host: &Host, name: &str) -> Result<Cidr> {
    Ok(host
        .weave(&["network", "create", name])?
        .ok()?
        .trim()
        .parse()?)
}

/// Attaches a new container of the service `name`, and returns it with its address on the last
/// network.
fn attach(host: &Host, name: &str, networks: &[&str]) -> Result<(Container, Ipv4Addr)> {
    let container = host.container(name)?;
    let label = format!("--label=app={name}");
    let mut addresses = Vec::new();
    for network in networks {
        addresses = host.attach(&container, &[label.as_str(), "--network", *network])?;
    }
    Ok((container, addresses.pop().context("no address")?))
}

/// Waits until a host owns part of `subnet`, and room for new networks beside it.
fn wait_reserves(host: &Host, subnet: Cidr) -> Result<()> {
    let pool: Cidr = "10.40.0.0/13".parse()?;
    wait_for("the reserves", LIMIT, || {
        let mut has_addresses = false;
        let mut has_room = false;
        let report = host.report()?;
        let entries = report.ipam.context("no allocator")?.entries;

        for entry in entries
            .iter()
            .filter(|entry| entry.peer == report.router.name)
        {
            let start = u32::from(entry.token.parse::<Ipv4Addr>()?);
            let owned = Range {
                start,
                end: start + u32::try_from(entry.size)?,
            };
            has_addresses |= owned.overlaps(subnet.range());
            has_room |= owned.overlaps(pool.range()) && entry.size >= 2 * subnet.size();
        }

        Ok((has_addresses && has_room).then_some(()))
    })
}

fn create_everywhere_at_once(lab: &Lab) -> Result<Cidr> {
    let mut commands = Vec::new();
    for host in lab.hosts() {
        commands.push(host.spawn(&["sh", "-c", "weave-ctl network create shop"])?);
    }

    let mut subnets = Vec::new();
    for command in commands {
        subnets.push(command.finish(LIMIT)?.ok()?.trim().parse::<Cidr>()?);
    }
    let subnet = create(lab.host(1)?, "shop")?;
    ensure!(subnets == [subnet; 3], "{subnets:?}");

    let rows = format!("weave 10.32.0.0/13 no active all shop {subnet} no active 3");
    wait_text(lab.host(2)?, "network ls", &[&rows])?;
    wait_text(lab.host(2)?, "status", &["Networks: 1 active"])?;
    Ok(subnet)
}

/// Moves the container that doctor names to the older network `twice`, which two hosts have created
/// during a partition.
fn repair(mut sides: [(&Host, &(Container, Ipv4Addr)); 2]) -> Result<()> {
    let [(first, _), _] = sides;
    wait_text(first, "doctor --json", &["network-superseded"])?;
    let networks = first.report()?.networks;
    let affected = networks.iter().find_map(|network| network.affected.first());
    if affected.context("no host is affected")?.peer != first.reported_name()? {
        sides.reverse();
    }

    let [(host, (container, address)), (_, (_, target))] = sides;
    wait_text(
        host,
        "doctor --json",
        &["network-superseded", container.netns()],
    )?;
    wait_text(
        host,
        &format!("ping {address} {target}"),
        &["share no network"],
    )?;

    host.detach(container, &[&format!("{address}/22")])?;
    wait_text(host, "status", &["Networks: 4 active Service:"])?;
    host.attach(container, &["--network", "twice"])?;
    container.wait_ping(*target)
}

#[test]
#[ignore = "needs root"]
fn hosts_agree_on_networks_also_after_a_partition() {
    Plan::mesh(3).test("nets", |lab: &Lab| {
        lab.launch_all(&["--ipalloc-default-subnet=10.32.0.0/13"])?;
        for host in lab.hosts() {
            host.wait_connections(2, "established")?;
        }
        lab.host(1)?.weave(&["prime"])?.ok()?;
        let shop = create_everywhere_at_once(lab)?;

        let left = lab.host(1)?;
        let right = lab.host(3)?;
        wait_reserves(left, shop)?;
        wait_reserves(right, shop)?;

        let partition = lab.partition(&[true, true, false])?;
        // A restart ends the connections without waiting for their time limit.
        for host in lab.hosts() {
            host.weave(&["restart"])?.ok()?;
        }

        ensure!(
            !create(left, "left")?
                .range()
                .overlaps(create(right, "right")?.range())
        );
        ensure!(create(left, "twice")? != create(right, "twice")?);

        let _web = attach(left, "web", &["left", "shop"])?;
        let (_db, address) = attach(right, "db", &["shop"])?;
        let on_left = attach(left, "one", &["twice"])?;
        let on_right = attach(right, "other", &["twice"])?;

        partition.unblock()?;
        right
            .weave(&["connect", &left.address().to_string()])?
            .ok()?;

        wait_text(left, "status", &["Networks: 4 active, 1 superseded"])?;
        wait_text(left, "ls shop", &[&format!("h3 running {address} shop")])?;
        ensure!(left.sh("weave-ctl ls web")?.matches("running").count() == 1);
        wait_text(
            left,
            "network inspect shop",
            &["h2 weave network create", &format!("h3 {address}")],
        )?;
        wait_text(left, "ping web db", &["OK"])?;
        wait_text(left, "policy check web db:80", &["allowed:"])?;
        wait_text(
            left,
            "policy check one db:80",
            &["denied:", "share no network"],
        )?;
        left.weave(&["network", "rm", "shop"])?.fails_with(1)?;
        repair([(left, &on_left), (right, &on_right)])
    });
}

#[test]
#[ignore = "needs root"]
fn docker_gets_and_loses_a_network_with_it() {
    Plan::members(1).test("netcmd", |lab: &Lab| {
        let engine = Engine::start(lab.host(1)?)?;
        engine.launch(&[])?;

        for _ in 0..2 {
            engine
                .weave(&[
                    "network",
                    "create",
                    "db",
                    "--subnet=10.44.0.0/24",
                    "--internal",
                ])?
                .ok()?;
        }

        let refusal = engine
            .weave(&["network", "create", "host"])?
            .fails_with(1)?;
        ensure!(refusal.contains("has the driver host"), "{refusal}");

        engine.run_with("box", &["--net=db", "--name=fixed", "--ip=10.44.0.9"])?;
        engine
            .docker(&["network", "connect", "weave", "fixed"])?
            .ok()?;
        wait_text(engine.host(), "ls fixed", &["running 10.44.0.9 db 10.3"])?;

        engine.docker(&["kill", "fixed"])?.ok()?;
        wait_text(engine.host(), "ls fixed", &["fixed default", "stopped"])?;
        let refusal = engine.weave(&["network", "rm", "db"])?.fails_with(1)?;
        ensure!(refusal.contains("still use"), "{refusal}");

        engine.docker(&["rm", "--force", "fixed"])?.ok()?;
        engine.weave(&["network", "rm", "db"])?.ok()?;
        ensure!(
            !engine
                .sh("docker network ls --format '{{.Name}}'")?
                .contains("db")
        );
        ensure!(engine.host().report()?.networks.is_empty());
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn members_get_automatic_and_given_subnets_outside_a_full_range() {
    Plan::mesh(3).test("netext", |lab: &Lab| {
        lab.launch_all(&["--ipv6"])?;
        let (admin, left, right) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let automatic = create(left, "shop")?;
        ensure!(
            "10.48.0.0/13".parse::<Cidr>()?.includes(automatic),
            "{automatic}"
        );

        let given = ["network", "create", "mail", "--subnet=172.22.1.0/24"];
        left.weave(&given)?.ok()?;
        right.weave(&given)?.ok()?;
        admin.sh("ip route add 172.22.0.0/16 dev lo")?;
        let refusal = admin.weave(&given)?.fails_with(1)?;
        ensure!(refusal.contains("route to 172.22.0.0/16"), "{refusal}");

        wait_text(right, "network ls", &["shop"])?;
        let (web, _) = attach(left, "web", &["shop", "mail"])?;
        let (_cart, cart) = attach(right, "cart", &["shop"])?;
        let (server, db) = attach(right, "db", &["mail"])?;
        right
            .weave(&["dns-add", &server.id(), "-h", "imap.weave.local"])?
            .ok()?;

        web.wait_ping(cart)?;
        let range = Ipv6Range::new("10.32.0.0/12".parse()?, DEFAULT_PREFIX)?;
        let cart6 = range
            .implied(format!("{cart}/22").parse()?)
            .context("no IPv6 address")?
            .ip();
        web.wait_ping(cart6)?;

        // The prefix of the default network includes that address.
        let neighbour = right.container("neighbour")?;
        right.attach(&neighbour, &[])?;
        neighbour.no_ping(cart6)?;
        web.wait_ping(db)?;

        // The admin uses neither network.
        wait_text(admin, "ls mail", &[&format!("h3 running {db} mail")])?;
        wait_text(admin, "status dns", &["imap"])?;
        wait_text(admin, "ping web db", &["OK"])?;
        wait_text(admin, "policy check web db:80", &["allowed:"])?;
        wait_text(
            admin,
            "policy check cart db:80",
            &["denied:", "share no network"],
        )?;

        right.weave(&["restart"])?.ok()?;
        let (_cache, cache) = attach(right, "cache", &["mail"])?;
        ensure!(cache != db);
        web.wait_ping(cache)?;

        // A host that is exposed to the default network stays closed to the others.
        left.weave(&["expose", "--route"])?.ok()?;
        let rules = left.sh("nft list chain ip weave from_containers")?;
        ensure!(rules.contains("ip saddr 172.22.1.0/24 drop"), "{rules}");
        Ok(())
    });
}
