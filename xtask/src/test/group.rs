//! Groups of end-to-end tests, which are run again on another kernel or engine. A group's name
//! works like that of a test.

use anyhow::{Context as _, Result, ensure};

use super::binaries::Test;

/// Named selection of tests.
pub struct TestGroup {
    name: &'static str,
    /// Names of tests and modules.
    members: &'static [&'static str],
    /// Whether the group also has each test that needs ESP, netkit or Open vSwitch.
    has_all_datapaths: bool,
}

/// Name of the short group for the oldest kernel, and for the table of kernels.
pub const SMOKE: &str = "smoke";
/// Name of the only group that runs Kubernetes in a virtual machine.
pub const IPVS: &str = "ipvs";
/// Name of the group that the gate runs in a virtual machine.
pub const ESP_AND_VERIFIER: &str = "esp-and-verifier";

const GROUPS: [TestGroup; 6] = [
    TestGroup {
        name: ESP_AND_VERIFIER,
        members: &[
            "esp::traffic_is_esp_in_all_lanes",
            "kernel::each_program_is_cheap_to_verify",
        ],
        has_all_datapaths: false,
    },
    TestGroup {
        name: SMOKE,
        members: &[
            "kernel::the_programs_load_and_carry_traffic",
            "esp::nothing_is_in_clear_from_launch_to_reset",
            "ovs::a_host_without_bpf_uses_open_vswitch",
        ],
        has_all_datapaths: false,
    },
    // The other main tests of the datapaths that a developer's kernel may lack.
    TestGroup {
        name: "core-datapaths",
        members: &[
            "esp::keys_and_the_password_change_without_a_lost_packet",
            "esp::other_programs_cannot_turn_the_encryption_off",
            "esp::unencrypted_packets_from_the_address_of_a_neighbour_are_refused",
            "netkit::containers_on_netkit_skip_the_queue_and_keep_every_check",
            "ovs::flows_outlive_the_daemon_and_are_repaired",
            "ovs::the_kernel_floods_and_relays_between_ipv4_ipv6_and_sleeve",
            "transports::the_ipsec_of_the_hosts_protects_containers",
        ],
        has_all_datapaths: false,
    },
    // The members run on every kernel, and use ESP or Open vSwitch if it has them.
    TestGroup {
        name: "datapaths",
        members: &[
            "kernel",
            "ovs",
            "esp::a_launch_with_a_password_ends_unencrypted_traffic",
            "host_keys::revocation::a_revoked_host_loses_its_keys_for_encrypted_traffic",
        ],
        has_all_datapaths: true,
    },
    TestGroup {
        name: IPVS,
        members: &["kubernetes::ipvs"],
        has_all_datapaths: false,
    },
    // Engines differ most in when they call the plugin, and in what they have set up by then.
    TestGroup {
        name: "container-start",
        members: &[
            "docker_lifecycle::containers_are_attached_before_their_command_starts",
            "endpoints::every_way_of_attaching_passes_the_same_cases",
            "networks::bridge::a_named_network_behaves_as_a_bridge",
            "networks::plugin::docker_networks_are_named_networks",
            "plugin::a_docker_network_connects_two_hosts_and_survives_a_restart",
            "plugin::stopped_containers_start_whatever_happens_to_the_network",
            "policy::exits::a_container_with_rules_does_not_start_if_the_daemon_dies_meanwhile",
            "policy::exits::rules_hold_on_dockers_interfaces_from_the_first_packet_and_without_the_daemon",
            "policy::named_networks::rules_hold_at_the_gateway_of_a_named_network",
            "policy::plugin::plugin_containers_have_their_rules_from_the_first_packet",
            "policy::sandbox::a_sandbox_reaches_what_its_label_lists_and_nothing_else",
        ],
        has_all_datapaths: false,
    },
];

impl TestGroup {
    /// Returns the group with this name.
    pub fn named(name: &str) -> Option<&'static Self> {
        GROUPS.iter().find(|group| group.name == name)
    }

    fn contains(&self, test: &Test) -> bool {
        let needs_datapath = test
            .requirements
            .iter()
            .any(|requirement| requirement.is_datapath());
        (self.has_all_datapaths && needs_datapath)
            || self.members.iter().any(|name| test.matches(name))
    }
}

/// Returns whether a test has this name, or is in the group, crate or module with this name.
pub fn is_selected(test: &Test, name: &str) -> bool {
    match TestGroup::named(name) {
        Some(group) => group.contains(test),
        None => test.matches(name),
    }
}

/// Checks that a name, or each member of the group with that name, matches a test.
pub fn check_exists(tests: &[Test], name: &str) -> Result<()> {
    let names = TestGroup::named(name).map_or(std::slice::from_ref(&name), |group| group.members);
    for name in names {
        ensure!(
            tests.iter().any(|test| test.matches(name)),
            "no test is called {name}"
        );
    }
    Ok(())
}

/// Returns the tests that `name` selects: a group, crate, module or test.
///
/// # Errors
/// If the name, or a member of the group, matches no test.
pub fn select(mut tests: Vec<Test>, name: &str) -> Result<Vec<Test>> {
    check_exists(&tests, name).context("a new file needs a `mod` line in the main.rs beside it")?;
    tests.retain(|test| is_selected(test, name));
    Ok(tests)
}
