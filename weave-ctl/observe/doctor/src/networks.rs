//! Checks of named networks: conflicts after a partition, hosts that don't isolate them, and the
//! pool.

use weave_api_types::Report;
use weave_api_types::network::{NamedNetwork, NetworkState};
use weave_types::address::Cidr;

use super::{CheckInput, Finding, FindingCode, list};

/// Fill level at which the pool of subnets is reported, in percent.
const NEARLY_FULL: u8 = 90;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let networks = &view.report.networks;
    if networks.is_empty() {
        return Vec::new();
    }

    let mut found: Vec<_> = networks
        .iter()
        .filter_map(|network| conflict(view, network))
        .collect();
    found.extend(weave_net_hosts(view));
    found.extend(pool(view.report));
    found
}

fn conflict(view: &CheckInput<'_>, network: &NamedNetwork) -> Option<Finding> {
    let NamedNetwork { name, subnet, .. } = network;
    let mut finding = match network.state {
        NetworkState::Active => return None,
        NetworkState::Superseded => {
            let what = format!(
                "the network {name} ({subnet}) is superseded by an older one with the same name"
            );
            Finding::problem(FindingCode::NetworkSuperseded, what).why(
                "both were created while their hosts did not answer each other; the containers of one don't reach those of the other",
            )
        }
        NetworkState::Blocked => {
            let what = format!(
                "the network {name} ({subnet}) is blocked, because it overlaps an older one"
            );
            Finding::problem(FindingCode::NetworkBlocked, what).why(
                "both were created while their hosts did not answer each other; its containers are cut off, so that the two don't mix",
            )
        }
    };

    for host in &network.affected {
        let place = view.names.display(&host.peer);
        let containers = match host.containers.as_slice() {
            [] => String::new(),
            names => format!("remove or detach {}, then ", names.join(", ")),
        };
        finding = finding.run(format!(
            "on {place}: {containers}run 'weave network rm {name}'; with Compose, 'docker compose down' before that"
        ));
    }

    let internal = if network.internal { " --internal" } else { "" };
    let again = format!(
        "then, on the same hosts: run 'weave network create {name}{internal}' and recreate the containers; with Compose, 'weave compose setup' and 'docker compose up -d' instead"
    );
    Some(finding.run(again).about([subnet]))
}

fn weave_net_hosts(view: &CheckInput<'_>) -> Option<Finding> {
    let names: Vec<_> = view
        .remotes()
        .filter(|remote| remote.implementation.is_none())
        .map(|remote| view.names.display(&remote.name))
        .collect();
    if names.is_empty() {
        return None;
    }

    let what = format!(
        "these hosts run Weave Net, which doesn't isolate named networks: {}",
        list(&names)
    );
    let finding = Finding::warning(FindingCode::NetworksNotEnforced, what).why(
        "a container there is on a named network as soon as it gets or forges one of its addresses",
    );
    Some(finding.run("migrate these hosts: see docs/guides/migrating.md"))
}

fn pool(report: &Report) -> Option<Finding> {
    let ipam = report.ipam.as_ref()?;
    let pool = report.network_pool();
    let range: Cidr = ipam.range.parse().ok()?;
    let subnets = report.networks.iter().map(|network| network.subnet);
    let mut inside = subnets.filter(|subnet| range.includes(*subnet));

    let Some((pool, percent)) = pool.filter(|(pool, _)| inside.all(|subnet| pool.includes(subnet)))
    else {
        let what = format!(
            "this host's default subnet {} is in the half of the range that named networks use",
            ipam.default_subnet
        );
        let finding = Finding::problem(FindingCode::PoolDiffers, what)
            .why("the default network and named networks need separate addresses");
        return Some(finding.run(
            "give all hosts the same ipalloc-default-subnet: see docs/reference/networks.md",
        ));
    };

    if percent < NEARLY_FULL {
        return None;
    }

    let what = format!("the pool of named networks, {pool}, is {percent} % full");
    let finding = Finding::warning(FindingCode::PoolNearlyFull, what)
        .why("when it is full, no network can be created");
    Some(finding.run("remove unused networks: see 'weave network ls' and 'weave network rm'"))
}
