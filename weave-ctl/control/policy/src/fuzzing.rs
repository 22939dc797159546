//! Bodies of the fuzz targets for network policy in `tests/fuzz/`. They take any bytes, and must
//! not panic.

use std::sync::Arc;

use weave_mesh::reconcile::Reconcile as _;
use weave_types::name::PeerName;

use crate::compile::PolicyCompiler;
use crate::document::Document;
use crate::gossip::PolicyChannel;
use crate::records::PolicyRecords;
use crate::workload::Workload;
use crate::world::{AddressOwner, LocalPort, World};
use crate::{explain, netfilter, yaml};

/// Valid input for [`documents`].
pub const DOCUMENTS: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web}
spec:
  podSelector: {matchExpressions: [{key: app, operator: In, values: [web]}]}
  ingress: [{from: [{ipBlock: {cidr: 10.0.0.0/8, except: [10.1.0.0/16]}}], ports: [{port: 80, endPort: 90}]}]
  egress: [{to: [{podSelector: {}}], ports: [{port: http, protocol: UDP}]}]
---
apiVersion: policy.networking.k8s.io/v1alpha2
kind: ClusterNetworkPolicy
metadata: {name: all}
spec:
  tier: Admin
  priority: 1
  subject: {namespaces: {}}
  egress: [{action: Deny, to: [{networks: ['fd00::/64']}], protocols: [{tcp: {destinationPort: {number: 22}}}]}]
";

/// Reads `data` as a file of documents, and translates those for a host with one container.
pub fn documents(data: &[u8]) {
    let Ok(documents) = yaml::parse("file", &String::from_utf8_lossy(data)) else {
        return;
    };
    for document in &documents {
        assert!(
            Document::parse(&document.source).is_ok(),
            "other hosts accept what this one accepts"
        );
    }

    let Ok(workload) = Workload::of_container("web", [("app".into(), "web".into())].into()) else {
        return;
    };
    let workload = Arc::new(workload);
    let addresses = vec![[10, 32, 0, 1].into()];

    let mut world = World::default();
    world.documents.extend(documents.into_iter().map(Arc::new));
    world.set_owner(
        &addresses,
        Some(&AddressOwner {
            workload: workload.clone(),
            instance: 1,
        }),
    );
    world.ports.insert(
        2,
        LocalPort {
            workload: Some(workload),
            addresses,
            ..LocalPort::default()
        },
    );

    let world = world.finish();
    PolicyCompiler::default().compile(&world);
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = (
        netfilter::write(
            &mut weave_types::nft_table::TableContent::default(),
            &world,
            "weave",
        ),
        explain::show(&world, "web"),
    );
}

fn no_records() -> PolicyRecords {
    PolicyRecords::restore(PeerName::MIN, 0, std::iter::empty())
}

/// Treats `data` as the records of another host.
pub fn records(data: &[u8]) {
    weave_mesh::fuzzing::channel(&mut PolicyChannel::new(no_records()), data);
}

/// Returns valid input for [`records`].
#[must_use]
pub fn sample_records() -> Vec<u8> {
    let mut records = no_records();
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = yaml::parse("file", DOCUMENTS).and_then(|documents| records.apply(1, documents));
    let mut channel = PolicyChannel::new(records);
    channel.records(&mut channel.versions(), usize::MAX)
}
