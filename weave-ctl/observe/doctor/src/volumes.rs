//! Check for a Compose service that has a volume but runs on several hosts, so that its data is
//! split. The service's entries in WeaveDNS show on which hosts it runs.

use std::collections::{BTreeMap, BTreeSet};

use weave_api_types::Dns;

use super::{CheckInput, Finding, FindingCode, list};
use crate::facts::ServiceVolume;

pub(super) fn check(view: &CheckInput<'_>) -> Vec<Finding> {
    let Some(dns) = &view.report.dns else {
        return Vec::new();
    };

    let mut found = BTreeMap::new();
    for local in &view.facts.volumes {
        let Some((service, peers)) = spread(local, dns) else {
            continue;
        };

        let hosts: Vec<_> = peers
            .into_iter()
            .map(|peer| view.names.display(peer))
            .collect();
        let hosts = list(&hosts);
        let what = format!(
            "the service {service} has the volume {}, and runs on several hosts: {hosts}",
            local.volume
        );
        let finding = Finding::warning(FindingCode::VolumeSplit, what)
            .why("each host has its own volume, so clients see different data from one connection to the next")
            .about([&service])
            .run(format!("on all hosts but the one with the right data: run 'weave compose setup --new-volumes {0} SERVICES' with the host's other services or --none, and 'docker compose up -d'", local.service))
            .run(format!("with x-weave.hosts, take {0} off those lines instead, and run 'weave compose up --new-volumes {0}'", local.service))
            .run("if this is intended, mount the volume read-only, or give the service the label weave.volumes=ignore");
        found.insert(service, finding);
    }

    found.into_values().collect()
}

/// Returns `PROJECT/SERVICE` and the peers on which it runs, if there is more than one.
fn spread<'a>(local: &ServiceVolume, dns: &'a Dns) -> Option<(String, BTreeSet<&'a str>)> {
    let domain = dns.domain.trim_end_matches('.');
    let named: Vec<_> = dns
        .entries
        .iter()
        .filter(|entry| {
            let name = weave_types::hostname::strip_domain(&entry.hostname, domain);
            entry.tombstone == 0
                && name.is_some_and(|name| name.eq_ignore_ascii_case(&local.service))
        })
        .collect();

    let own = named
        .iter()
        .copied()
        .find(|entry| entry.container_id == local.container_id)?;
    let project = own.namespace.as_deref()?;
    let peers: BTreeSet<_> = named
        .into_iter()
        .filter(|entry| entry.namespace == own.namespace)
        .map(|entry| entry.origin.as_str())
        .collect();

    (peers.len() > 1).then(|| (format!("{project}/{}", local.service), peers))
}

#[cfg(test)]
mod tests {
    use weave_api_types::DnsEntry;

    use super::*;

    #[test]
    fn only_a_live_replica_on_another_host_splits_a_volume() {
        let local = ServiceVolume {
            container_id: "on-h1".to_owned(),
            service: "db".to_owned(),
            volume: "shop_data".to_owned(),
        };
        let entry = |peer: &str, project: &str, tombstone| DnsEntry {
            hostname: "db.weave.local.".to_owned(),
            origin: peer.to_owned(),
            container_id: format!("on-{peer}"),
            namespace: Some(project.to_owned()),
            tombstone,
            ..DnsEntry::default()
        };

        for (other, is_split) in [
            (entry("h2", "shop", 0), true),
            (entry("h1", "shop", 0), false),
            (entry("h2", "wiki", 0), false),
            (entry("h2", "shop", 7), false),
        ] {
            let dns = Dns {
                domain: "weave.local.".to_owned(),
                entries: vec![entry("h1", "shop", 0), other],
                ..Dns::default()
            };
            assert_eq!(spread(&local, &dns).is_some(), is_split, "{dns:?}");
        }
    }
}
