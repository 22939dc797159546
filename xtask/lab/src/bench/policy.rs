//! `cargo xtask bench policy`: cost of network policy with few and many rules, beside nftables with
//! the same rules on the kernel's VXLAN. Both ends are restricted in both directions, which is the
//! most expensive case.

use std::net::Ipv4Addr;
use std::time::Instant;

use anyhow::Result;
use serde_json::json;
use weave_tests::lab::{Lab, Plan};
use weave_tests::policy::{self, App, only_between};

use super::measure::{MeasuredPath, MeasurementTimes};
use super::{machine, measure_in_turns, paths, report};
use crate::released::ensure_release_build_as_root;
use crate::shell::heading;

/// Numbers of rules, with the names of the paths through weave and through nftables.
const SIZES: [(u32, &str, &str); 4] = [
    (0, "weave, no policy", "kernel vxlan"),
    (1, "weave, 1 rule", "nftables, 1 rule"),
    (100, "weave, 100 rules", "nftables, 100 rules"),
    (10_000, "weave, 10,000 rules", "nftables, 10,000 rules"),
];
/// First and last port of the servers of the measurements.
const PORTS: (u16, u16) = (5201, 5302);

#[derive(clap::Args)]
pub struct Arguments {
    /// Number of rounds over all paths
    #[arg(long, default_value_t = 5)]
    rounds: usize,
    #[arg(long, hide = true)]
    built: bool,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    if !ensure_release_build_as_root(arguments.built)? {
        return Ok(());
    }

    let (mut labs, mut ours, mut theirs) = (Vec::new(), Vec::new(), Vec::new());
    for (rules, our_name, their_name) in SIZES {
        let lab = |name| paths::for_benchmark(Plan::mesh(2)).build(&format!("bench-{name}{rules}"));
        let (weave_lab, plain_lab) = (lab("pol")?, lab("nft")?);
        ours.push(weave(our_name, &weave_lab, rules)?);
        theirs.push(nftables(their_name, &plain_lab, rules)?);
        labs.extend([weave_lab, plain_lab]);
    }

    let paths: Vec<_> = ours.into_iter().chain(theirs).collect();
    let times = MeasurementTimes {
        tcp: 1,
        pingpong: 500,
        udp: 150,
    };
    let series = measure_in_turns(&paths, arguments.rounds, times)?;

    heading("Result");
    println!(
        "Medians; after = the median and [lowest, highest] of the ratios to the first row. {}",
        machine()?
    );
    for group in series.chunks(SIZES.len()) {
        println!("\n{}", report::table(group));
    }

    drop(paths);
    labs.into_iter().try_for_each(Lab::remove)
}

/// Returns address and port of the `rules - 1` rules that do not match the measured traffic. The
/// caller adds the one that does.
fn other_rules(rules: u32) -> impl Iterator<Item = (Ipv4Addr, u32)> {
    (1..rules).map(|number| (Ipv4Addr::from(0x0a64_0000 + 3 * number), 10_000 + number))
}

fn weave(name: &'static str, lab: &Lab, rules: u32) -> Result<MeasuredPath> {
    let [client, _, server] = App::launch_trio(lab)?;
    lab.hosts()
        .iter()
        .try_for_each(|host| host.wait_connections(1, "established fastdp"))?;

    let mut documents = only_between("client", "server", PORTS.0);
    for (document, (section, peers)) in documents
        .iter_mut()
        .zip([("egress", "to"), ("ingress", "from")])
    {
        let mut last = document["spec"][section][0].take();
        for protocol in 0..2 {
            last["ports"][protocol]["endPort"] = PORTS.1.into();
        }

        document["spec"][section] = other_rules(rules)
            .map(|(ip, port)| {
                let block = json!({"ipBlock": {"cidr": format!("{ip}/32")}});
                json!({peers: [block], "ports": [{"port": port}]})
            })
            .chain([last])
            .collect();
    }

    if rules > 0 {
        let start = Instant::now();
        policy::apply(lab.host(1)?, &documents)?;
        println!(
            "{name}: enforced on both hosts after {} ms",
            start.elapsed().as_millis()
        );
    }

    MeasuredPath::new(
        name,
        client.container.netns(),
        server.container.netns(),
        server.ip,
    )
}

/// Filters as well-made policy engines do: connection tracking first, then one look-up in a set.
fn nftables(name: &'static str, lab: &Lab, rules: u32) -> Result<MeasuredPath> {
    let mut path = paths::kernel_vxlan(lab)?;
    path.name = name;

    let elements: String = other_rules(rules)
        .map(|(ip, port)| format!("add element ip bench allowed {{ {ip} . {port} }}\n"))
        .collect();
    let (first, last) = PORTS;
    let script = format!(
        "table ip bench {{
            set allowed {{ type ipv4_addr . inet_service; }}
            chain forward {{
                type filter hook forward priority 0; policy drop;
                ct state established,related accept
                ip saddr . tcp dport @allowed accept
                ip saddr 10.77.0.1 meta l4proto {{ tcp, udp }} th dport {first}-{last} accept
            }}
        }}\n{elements}"
    );
    let file = crate::shell::target().join("bench-policy.nft");
    std::fs::write(&file, script)?;

    if rules == 0 {
        return Ok(path);
    }
    for host in lab.hosts() {
        host.exec(&["sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1"])?
            .ok()?;
        host.exec(&["nft", "-f", &file.to_string_lossy()])?.ok()?;
    }

    Ok(path)
}
