//! Tests of bandwidth limits. A busy machine can only make a transfer slower, so the tests assert
//! that none is faster than the limit allows. `cargo xtask bench services` measures the accuracy.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use weave_overlay::fastdp::table::BpfHashMap;
use weave_tests::endpoints::Endpoint;
use weave_tests::lab::{Host, Lab, Options, Plan};
use weave_tests::process::{LIMIT, wait_for};
use weave_tests::runtime::{self, Runtime};
use weave_tests::traffic::bulk_tcp;

/// Options of `attach` for the limit under test. `BYTES_PER_SECOND` and `BURST` are the same values
/// in bytes.
const OPTIONS: [&str; 4] = ["--rate", "8mbit", "--burst", "16kb"];
const BYTES_PER_SECOND: f64 = 1e6;
const BURST: usize = 16 << 10;
/// Size of each measured transfer, in bytes.
const TRANSFER: usize = 300_000;

/// Returns the number of bytes that have passed each token bucket of the host.
fn buckets(host: &Host) -> Result<Vec<u64>> {
    let qdiscs: Vec<serde_json::Value> = serde_json::from_str(&host.sh("tc -s -j qdisc")?)?;
    let buckets = qdiscs.iter().filter(|qdisc| qdisc["kind"] == "tbf");
    buckets
        .map(|qdisc| qdisc["bytes"].as_u64().context("no counter"))
        .collect()
}

/// Waits until the daemon has entered `count` rate-limited ports in the BPF map.
fn wait_limited(host: &Host, count: usize) -> Result<()> {
    wait_for("the limited ports in the BPF map", LIMIT, || {
        let ports = BpfHashMap::<u32, u32>::open(host.bpf_dir(), "LIMITED")?.entries()?;
        Ok((ports.len() == count).then_some(()))
    })?;
    // The daemon answers only after it has finished the change, so this waits for the rest of it.
    host.weave(&["status"])?.ok().map(drop)
}

/// Checks that a transfer stays within the rate limit and passes a token bucket of the host.
fn assert_limited(host: &Host, from: &Endpoint, to: &Endpoint) -> Result<()> {
    from.container.wait_ping(to.ip)?;
    let before: u64 = buckets(host)?.iter().sum();
    let start = Instant::now();
    bulk_tcp(
        from.container.netns(),
        to.container.netns(),
        to.ip,
        TRANSFER,
    )?;

    // The first `BURST` bytes may pass without delay.
    let rate = (TRANSFER - BURST) as f64 / start.elapsed().as_secs_f64();
    ensure!(
        rate <= BYTES_PER_SECOND,
        "{rate} bytes per second to {}",
        to.ip
    );

    let queued = buckets(host)?.iter().sum::<u64>() - before;
    ensure!(
        queued >= TRANSFER as u64,
        "only {queued} bytes to {} passed a queue",
        to.ip
    );
    Ok(())
}

fn assert_both_limited(host: &Host, first: &Endpoint, second: &Endpoint) -> Result<()> {
    assert_limited(host, first, second)?;
    assert_limited(host, second, first)
}

/// Waits until the output of `ps` ends with `end`.
fn wait_ps(ps: impl Fn() -> Result<String>, end: &str) -> Result<()> {
    wait_for(&format!("{end:?} in ps"), LIMIT, || {
        let line = ps()?;
        ensure!(line.trim_end().ends_with(end), "{line}");
        Ok(Some(()))
    })
}

/// The paths lead to a container on the same host, to host 2 over the fast path, and to host 3 over
/// sleeve.
#[test]
#[ignore = "needs root"]
fn limits_apply_to_both_directions_of_every_path() {
    Plan::mesh(3)
        .trusted()
        .host_options(3, Options::new().no_fastdp())
        .test("rate", |lab: &Lab| {
            lab.launch_all(&[])?;
            let (host, without_bpf) = (lab.host(1)?, lab.host(3)?);
            host.wait_connection_to(lab.host(2)?, &["established", "fastdp"])?;
            let (limited, local) = (host.endpoint("limited")?, host.endpoint("local")?);
            let (fast, sleeve) = (
                lab.host(2)?.endpoint("fast")?,
                without_bpf.endpoint("sleeve")?,
            );
            ensure!(
                buckets(host)?.is_empty(),
                "containers without a limit have a queue"
            );

            // A second `attach` sets the limit, which applies to all three paths.
            host.attach(&limited.container, &OPTIONS)?;
            wait_limited(host, 1)?;
            for other in [&local, &fast, &sleeve] {
                assert_both_limited(host, &limited, other)?;
            }

            // Limits also work on a host without the fast path.
            without_bpf.attach(&sleeve.container, &OPTIONS)?;
            assert_both_limited(without_bpf, &sleeve, &fast)?;

            // The source addresses of a limited container are still checked.
            limited
                .container
                .exec(&["ip", "address", "add", "10.47.9.9/12", "dev", "ethwe"])?
                .ok()?;
            let spoofed = limited.container.exec(&[
                "ping",
                "-c1",
                "-W0.3",
                "-I",
                "10.47.9.9",
                &local.ip.to_string(),
            ])?;
            ensure!(!spoofed.success(), "{spoofed}");

            // The sender of a packet that is too long for the overlay still gets an ICMP error.
            limited
                .container
                .exec(&["ip", "link", "set", "ethwe", "mtu", "3000"])?
                .ok()?;
            // `-Mdo` sets the "don't fragment" flag. ping prints the MTU that the ICMP error
            // reports.
            wait_for("the ICMP error", LIMIT, || {
                let ping = limited.container.exec(&[
                    "ping",
                    "-c1",
                    "-W1",
                    "-Mdo",
                    "-s2000",
                    &fast.ip.to_string(),
                ])?;
                Ok(ping.to_string().contains("mtu").then_some(()))
            })
        });
}

#[test]
#[ignore = "needs root"]
fn limits_are_kept_repaired_and_removed() {
    Plan::mesh(1).test("ratelife", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--no-spoof-check"])?;
        let (limited, other) = (host.endpoint("limited")?, host.endpoint("other")?);
        let ps = || host.weave(&["ps", &limited.container.id()])?.ok();
        let unlimited = ps()?;

        // An invalid rate is refused, with an example of a valid one.
        let message = host
            .weave(&["attach", "--rate", "fast", &limited.container.id()])?
            .fails_with(1)?;
        ensure!(message.contains("such as 100mbit"), "{message}");

        // `ps` shows a limit, and `--rate none` removes it together with its queues.
        host.attach(&limited.container, &["--rate", "40gbit"])?;
        wait_ps(ps, " rate=40gbit")?;
        host.attach(&limited.container, &["--rate", "none"])?;
        ensure!(ps()? == unlimited && buckets(host)?.is_empty());
        wait_limited(host, 0)?;
        limited.container.wait_ping(other.ip)?;

        // A new limit replaces the previous one. An `attach` without options keeps it.
        for options in [&["--rate", "1gbit"][..], &OPTIONS, &[]] {
            host.attach(&limited.container, options)?;
        }
        wait_limited(host, 1)?;

        // The limit stays in force without a daemon.
        host.kill_daemon()?;
        assert_both_limited(host, &limited, &other)?;

        // The next daemon restores the limit after the port's queue and its IFB device (`weavebw…`)
        // were deleted. `port` is a shell expression for the host's end of the limited container's
        // veth pair.
        let port = "$(tc qdisc | grep tbf | grep -o 'vethwe[^ ]*')";
        host.sh(&format!(
            "tc qdisc del dev {port} root; ip link del $(tc qdisc | grep -o 'weavebw[^ ]*')"
        ))?;
        host.launch(&["--resume", "--no-spoof-check"])?;
        wait_for("the repair", LIMIT, || {
            Ok(host
                .log()
                .contains("lost its bandwidth limit")
                .then_some(()))
        })?;
        assert_both_limited(host, &limited, &other)?;

        // The daemon recreates a deleted interface with the same limit.
        host.sh(&format!("ip link del {port}"))?;
        wait_for("the new interface", LIMIT, || {
            Ok(host.log().contains("lost its interface").then_some(()))
        })?;
        wait_ps(ps, " rate=8mbit burst=16kb")?;

        // `detach` removes the queues.
        host.detach(&limited.container, &[])?;
        wait_for("the removal of the queues", LIMIT, || {
            Ok(buckets(host)?.is_empty().then_some(()))
        })?;

        // `reset` leaves no device behind, not even an IFB device.
        host.attach(&other.container, &OPTIONS)?;
        host.weave(&["reset"])?.ok()?;
        let links = host.sh("ip link")?;
        ensure!(!links.contains("weave"), "{links}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn cni_sets_a_limit_for_each_direction() {
    Plan::mesh(1).test("ratecni", |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (runtime, other) = (Runtime::new(host)?, host.endpoint("other")?);
        let add = |name, bandwidth, shown| -> Result<Endpoint> {
            let (pod, mut config) = (host.container(name)?, runtime::config("1.0.0"));
            config["runtimeConfig"] = json!({"bandwidth": bandwidth});
            let address = runtime::address(&runtime.call("ADD", &pod, "eth0", &config)?.ok()?)?;
            wait_ps(|| host.weave(&["ps", &pod.id()])?.ok(), shown)?;
            Ok(Endpoint {
                container: pod,
                ip: address,
            })
        };

        // CNI gives rates in bits per second, and bursts in bits.
        let receiver = add(
            "in",
            json!({"ingressRate": 8_000_000, "ingressBurst": BURST * 8}),
            " ingress-rate=8mbit ingress-burst=16kb",
        )?;
        // containerd capitalises the keys. A rate of 0 means no limit, and the huge burst is a
        // placeholder that the plugin ignores.
        let containerd_limits =
            json!({"IngressRate": 0, "EgressRate": 4_000_000, "EgressBurst": u32::MAX});
        let sender = add("out", containerd_limits, " egress-rate=4mbit")?;
        wait_limited(host, 2)?;
        assert_limited(host, &other, &receiver)?;
        assert_limited(host, &sender, &other)
    });
}
