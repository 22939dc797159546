//! `cargo xtask bench nat`: puts weave and Nebula through the same NAT routers, and reports for
//! each pair of hosts whether it gets a direct path, its throughput, and for how long a new public
//! address interrupts it.
//!
//! The time to a direct path is not compared: weave looks for one before any traffic, and hosts on
//! one LAN connect over TCP.

use std::fs;
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;
use weave_tests::endpoints::answered;
use weave_tests::lab::{Host, HostPlacement, Internet, Lab, Options, Plan, netns};
use weave_tests::process::{BackgroundProcess, LIMIT, wait_for, wait_for_without_backoff};

use super::measure::{MeasuredPath, MeasurementTimes};
use super::{PASSWORD, paths, rivals};
use crate::released::ensure_release_build_as_root;

/// Places of the pairs. Each has a lab of its own, whose first host is public and relays.
const PAIRS: [[HostPlacement; 2]; 7] = [
    [HostPlacement::Filtering, HostPlacement::Filtering],
    [HostPlacement::Filtering, HostPlacement::Bare],
    [HostPlacement::Bare, HostPlacement::Bare],
    [HostPlacement::TwoRouters, HostPlacement::Bare],
    [HostPlacement::Filtering, HostPlacement::SameLan],
    [HostPlacement::Filtering, HostPlacement::PortChanging],
    [HostPlacement::Filtering, HostPlacement::NoUdp],
];
/// Time for which a pair may look for a direct path.
const TIMEOUT: Duration = Duration::from_secs(12);
/// A path is direct if this many pings are answered while the relay receives less than one of them.
const PINGS: usize = 5;
const PING_BYTES: u64 = 1000;

#[derive(clap::Args)]
pub struct Arguments {
    #[arg(long, hide = true)]
    built: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    println!(
        "{}\n| hosts | weave | Nebula | Nebula without its relay |\n|---|---|---|---|",
        rivals::download()?
    );
    let programs: [fn(&Lab, &Internet<'_>) -> _; 3] = [
        weave,
        |lab, internet| nebula(lab, internet, true),
        |lab, internet| nebula(lab, internet, false),
    ];

    for [left, right] in PAIRS {
        let cells = programs.map(|program| {
            let plan = Plan::mesh(3)
                .without_keys()
                .options(Options::new().password(PASSWORD));
            let lab = paths::for_benchmark(plan).build("bench-nat")?;
            program(&lab, &lab.internet(&[HostPlacement::Public, left, right])?)
        });
        let cells = cells.into_iter().collect::<Result<Vec<String>>>()?;
        println!("| {left:?}, {right:?} | {} |", cells.join(" | "));
    }

    Ok(())
}

fn weave(lab: &Lab, internet: &Internet<'_>) -> Result<String> {
    let [relay, left, right] = [lab.host(1)?, lab.host(2)?, lab.host(3)?];
    relay.launch(&[])?;

    left.launch(&["198.51.1.2"])?;
    let from = left.container("c")?;
    left.attach(&from, &["10.32.9.2/24"])?;

    right.launch(&[])?;
    let to = right.container("c")?;
    right.attach(&to, &["10.32.9.3/24"])?;
    right.weave(&["connect", "198.51.1.2"])?.ok()?;

    for host in [left, right] {
        wait_for("a route", LIMIT, || {
            Ok((host.report()?.router.unicast_routes.len() == 3).then_some(()))
        })?;
    }

    measure(
        lab,
        internet,
        [from.netns(), to.netns()],
        Ipv4Addr::new(10, 32, 9, 3),
    )
}

/// Nebula's addresses are on the hosts, so its packets pass no container's interface. A pair that
/// has reached the relay first may stay there, so it is also measured without one.
fn nebula(lab: &Lab, internet: &Internet<'_>, has_relay: bool) -> Result<String> {
    let (relay, cert) = (lab.host(1)?, rivals::program("nebula-cert"));
    let ca = relay.run_dir().with_file_name("ca").display().to_string();
    relay.sh(&format!(
        "{cert} ca -name bench -out-crt {ca}.crt -out-key {ca}.key"
    ))?;

    let _daemons = (1..)
        .zip(lab.hosts())
        .map(|(number, host)| start_nebula(host, number, &ca, has_relay))
        .collect::<Result<Vec<_>>>()?;

    let ends = [lab.host(2)?.netns(), lab.host(3)?.netns()];
    measure(lab, internet, ends, Ipv4Addr::new(10, 77, 0, 3))
}

/// Starts Nebula with a certificate from the CA whose files begin with `ca`. Host 1 is the
/// lighthouse and the relay.
fn start_nebula(host: &Host, number: u8, ca: &str, has_relay: bool) -> Result<BackgroundProcess> {
    let cert = rivals::program("nebula-cert");
    let files = format!("{ca}{number}");
    host.sh(&format!("{cert} sign -ca-crt {ca}.crt -ca-key {ca}.key -name h{number} -networks 10.77.0.{number}/24 -out-crt {files}.crt -out-key {files}.key"))?;

    let all = json!([{"port": "any", "proto": "any", "host": "any"}]);
    let first: Vec<_> = (number > 1).then_some("10.77.0.1").into_iter().collect();
    let settings = json!({
        "pki": {"ca": format!("{ca}.crt"), "cert": format!("{files}.crt"), "key": format!("{files}.key")},
        "static_host_map": {"10.77.0.1": ["198.51.1.2:4242"]},
        "lighthouse": {"am_lighthouse": number == 1, "hosts": first},
        "relay": {"am_relay": number == 1, "relays": first, "use_relays": has_relay},
        "punchy": {"punch": true, "respond": true, "delay": "100ms", "respond_delay": "1s"},
        "listen": {"host": "0.0.0.0", "port": 4242},
        "tun": {"dev": "nebula"},
        "firewall": {"outbound": all, "inbound": all},
    });
    fs::write(format!("{files}.yml"), settings.to_string())?;

    let daemon = host.spawn(&[
        &rivals::program("nebula"),
        "-config",
        &format!("{files}.yml"),
    ])?;

    // A host without UDP never reaches the lighthouse, so a timeout is no error.
    let _unreached = wait_for("the lighthouse", TIMEOUT, || {
        Ok(host
            .exec(&["ping", "-c1", "-W1", "10.77.0.1"])?
            .success()
            .then_some(()))
    });
    Ok(daemon)
}

/// Sends packets between two network namespaces, and describes their path.
fn measure(
    lab: &Lab,
    internet: &Internet<'_>,
    [from, to]: [&str; 2],
    address: Ipv4Addr,
) -> Result<String> {
    let relay = lab.host(1)?;
    let received = || netns::counter(relay.netns(), "eth1", netns::DeviceCounter::ReceivedBytes);

    let mut ping = std::process::Command::new("ping");
    netns::enter(
        ping.args([
            "-n",
            "-i",
            "0.01",
            "-s",
            &PING_BYTES.to_string(),
            &address.to_string(),
        ]),
        from,
    )?;
    let pings = BackgroundProcess::start(&mut ping)?;

    let start = Instant::now();
    let mut answers_before = 0;
    let mut bytes_before = received()?;
    let mut is_direct = false;
    while !is_direct && start.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
        let answers = answered(&pings.printed()?).len();
        let bytes = received()?;
        if answers >= answers_before + PINGS {
            is_direct = bytes - bytes_before < PING_BYTES;
            answers_before = answers;
            bytes_before = bytes;
        }
    }

    if answers_before == 0 {
        return Ok("no traffic".to_owned());
    }

    let path = if is_direct { "direct" } else { "relayed" };
    let (rate, _) = MeasuredPath::new("nat", from, to, address)?.iperf3(
        &[],
        MeasurementTimes {
            tcp: 2,
            ..MeasurementTimes::PUBLISHED
        },
    )?;

    internet.renumber(lab.host(2)?, 3)?;
    let (start, before) = (Instant::now(), answered(&pings.printed()?).len());
    let back = wait_for_without_backoff("answers at the new address", TIMEOUT, || {
        Ok((answered(&pings.printed()?).len() > before + PINGS).then(|| start.elapsed()))
    });
    let gap = back.map_or(format!("over {} s", TIMEOUT.as_secs()), |time| {
        format!("{:.1} s", time.as_secs_f64())
    });

    Ok(format!("{path}; {rate:.2} Gb/s; {gap}"))
}
