//! Project commands that run a Kubernetes cluster.

pub mod bench;
pub mod demo;
pub mod judge;
pub mod lab;

use std::path::Path;

use anyhow::Result;
use weave_tests::kubernetes::Cluster;
use weave_tests::lab::Lab;

use crate::shell::heading;

/// Starts a cluster and installs weave, with progress.
fn start<'a>(lab: &'a Lab, programs: &Path) -> Result<Cluster<'a>> {
    heading(&format!(
        "Kubernetes on {} nodes (about 20 s)",
        lab.hosts().len()
    ));
    let cluster = Cluster::start(lab, programs)?;

    heading("kubectl apply -f contrib/kubernetes/weave.yaml (about 20 s)");
    cluster
        .install_weave()
        .inspect_err(|_| eprintln!("{}", cluster.diagnose()))?;

    print!("{}", cluster.kubectl("get nodes")?);
    Ok(cluster)
}
