//! The tier of each test. These tables alone decide which command runs a test; the clock and the
//! machine don't.

use std::fmt;

use anyhow::{Context as _, Result};

use super::binaries::{END_TO_END, Test};
use super::group;

/// Set of tests that one command runs. Each test is in exactly one tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Tier {
    /// Unit and BPF tests, a few simulations, and the claims of README and the tutorial: `cargo
    /// xtask test`
    First,
    /// A fixed choice of other tests, which `.ci/run` adds before a merge
    Gate,
    /// All other tests, apart from the longest: `cargo xtask qualify nightly`
    Nightly,
    /// The longest tests, and those with large downloads: `cargo xtask qualify release`
    Release,
}

/// Tiers by the name of a test, module, group, test program or crate. The last line that matches a
/// test counts, and a test without any is in the first tier.
#[rustfmt::skip]
const DECLARATIONS: &[(&str, Tier)] = &[
    (END_TO_END, Tier::Nightly),
    ("alerts", Tier::Nightly),
    ("weave-sim", Tier::Nightly),
    // One seed of everything together, and the short simulations.
    ("sim_cluster::runs_with_the_same_seed_are_identical", Tier::First),
    ("sim_addresses", Tier::First),
    ("sim_disk", Tier::First),
    ("sim_members", Tier::First),
    ("sim_names", Tier::First),
    ("sim_policy", Tier::First),
    ("sim_protocol", Tier::First),
    ("upgrade::map_layout", Tier::First),
    // README: one command joins a host, also from behind NAT, and containers find each other by
    // name.
    ("documents::guides::getting_started", Tier::First),
    ("documents::guides::home_and_cloud", Tier::First),
    ("documents::tests", Tier::First),
    // README: Compose files, policies, sandboxes, the cause of a failure, the map, and the
    // migration.
    ("documents::guides::compose_on_three_servers", Tier::First),
    ("reachability::a_member_with_dockers_plugin_and_expose_follows_the_model", Tier::First),
    ("reachability::tests", Tier::First),
    ("documents::guides::sandbox_and_troubleshooting", Tier::First),
    ("inspect::a_suggested_policy_allows_what_was_seen_and_nothing_else", Tier::First),
    ("documents::guides::leaving_weave_net", Tier::First),
    // README: containerd. podman and Kubernetes use the same plugin, and their own tests install
    // much more.
    ("cni_runtimes::containerd_attaches_pods", Tier::First),
    // README: encryption, the fast path in trusted subnets, and the line for developers.
    ("nat::a_relay_never_has_the_plain_text", Tier::First),
    ("e2e::kernel", Tier::First),
    ("documents::the_line_for_developers_launches_the_fast_path", Tier::First),
    // Of twelve faults that were planted on purpose, these modules caught the three that the first
    // tier missed.
    ("sim_networks", Tier::Gate),
    ("sim_restore", Tier::Gate),
    ("e2e::multicast", Tier::Gate),
    // The start of a container, simulated and on Docker 28, and one Kubernetes cluster.
    ("sim_containers", Tier::Gate),
    ("container-start", Tier::Gate),
    ("kubernetes::policy::policies_apply_to_pods_and_services", Tier::Gate),
    // A deployment, with plain Compose as the judge.
    ("networks::deploy::judge::a_project_runs_as_with_compose_through_its_edits", Tier::Gate),
    // The nightly tier makes five of these releases.
    ("networks::deploy::releases::twenty_releases_that_start_first_lose_no_request", Tier::Release),
    // Two deployments for each of forty steps. The simulator cuts deployments in every tier.
    ("networks::deploy::releases::the_next_deployment_finishes_one_that_was_cut_at_any_step", Tier::Release),
    // The nightly tier makes this comparison on a cluster that began as Weave Net.
    ("networks::oracle::a_new_cluster_behaves_as_one_engine", Tier::Release),
    // Each of these deployments takes a quarter of a minute.
    ("documents::reverse_proxy::twenty_deployments_lose_no_request", Tier::Release),
    // Traefik is a large download.
    ("documents::reverse_proxy::traefik_follows_replicas_on_other_hosts", Tier::Release),
    // So are Ansible and cloud-init, and these guides take minutes. Other tests run the commands in
    // them.
    ("documents::guides::a_cluster_with_ansible", Tier::Release),
    ("documents::guides::autoscaling_with_cloud_init", Tier::Release),
    // Each keeps a Kubernetes cluster busy for minutes.
    ("kubernetes::rollouts", Tier::Release),
    ("kubernetes::nodes::addresses_of_removed_nodes_are_given_out_again", Tier::Release),
    // This one waits for an admin to reclaim addresses. A unit test checks the advice.
    ("host_keys::revocation::a_host_that_returns_before_its_addresses_are_reclaimed_needs_no_grant", Tier::Release),
    // These need a further build of weave.
    ("e2e::servers", Tier::Release),
    ("e2e::cargo_install", Tier::Release),
    // Fuzzing and soak tests.
    ("chaos::clients_live_through_the_faults_of_a_packaged_daemon", Tier::Release),
    ("api::no_request_causes_a_server_error_or_a_response_outside_the_schema", Tier::Release),
    ("plugin::the_number_of_threads_does_not_grow_with_containers", Tier::Release),
    ("policy::sandbox::no_connection_is_denied_however_often_the_addresses_of_a_name_change", Tier::Release),
    ("sleeve_impaired::a_short_soak_test_finds_no_problem", Tier::Release),
];

impl Tier {
    /// Returns the tier of a test.
    pub fn of(test: &Test) -> Self {
        let declaration = DECLARATIONS
            .iter()
            .rfind(|(name, _)| group::is_selected(test, name));
        declaration.map_or(Self::First, |(_, tier)| *tier)
    }

    /// Returns the command that runs this tier, as a sentence.
    pub fn advice(self) -> &'static str {
        match self {
            Self::First => "`cargo xtask test` runs them",
            Self::Gate => "`.ci/run` runs them, with the lints and a virtual machine",
            Self::Nightly => {
                "`cargo xtask qualify nightly` runs them, with an old engine and two kernels"
            }
            Self::Release => "`cargo xtask qualify release` runs them, with fuzzing and soak tests",
        }
    }
}

impl fmt::Display for Tier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::First => "first",
            Self::Gate => "gate",
            Self::Nightly => "nightly",
            Self::Release => "release",
        })
    }
}

/// Checks the declarations against all tests of the workspace, so that a renamed test doesn't
/// change its tier unnoticed.
///
/// # Errors
/// If a declaration matches no test.
pub fn check_declarations(tests: &[Test]) -> Result<()> {
    for (name, _) in DECLARATIONS {
        group::check_exists(tests, name)
            .with_context(|| format!("correct the line for {name} in {}", file!()))?;
    }
    Ok(())
}
