//! Fuzz targets: functions that take any bytes and must not panic, each with valid inputs to start
//! from.

#![allow(clippy::missing_errors_doc, reason = "any error just fails the test")]

use weave_overlay::sleeve::fuzzing as sleeve;
use weave_testkit::vector;

/// Name, function and first inputs of a target.
pub type Target = (&'static str, fn(&[u8]), fn() -> Vec<Vec<u8>>);

/// All targets. The functions are defined in the crates under test, because they use private items.
pub const TARGETS: [Target; 15] = [
    ("gob", weave_mesh::fuzzing::gob, || {
        ["ipam-ring", "db-owned", "features"].map(vector).into()
    }),
    ("topology", weave_mesh::fuzzing::topology, || {
        ["topology-two", "topology-foreign"].map(vector).into()
    }),
    (
        "message",
        weave_mesh::fuzzing::message,
        weave_mesh::fuzzing::messages,
    ),
    ("features", weave_mesh::fuzzing::features, || {
        vec![vector("features")]
    }),
    (
        "reconcile",
        weave_mesh::fuzzing::reconcile,
        weave_mesh::fuzzing::reconcile_packets,
    ),
    (
        "roster",
        |data| {
            weave_membership::fuzzing::roster(data);
            weave_transport::fuzz_hello(data);
        },
        weave_membership::fuzzing::roster_inputs,
    ),
    ("ipam", weave_ipam::fuzzing::payload, || {
        ["ipam-accepted", "ipam-ring"].map(vector).into()
    }),
    (
        "dns_message",
        weave_dns_server::fuzzing::message,
        weave_dns_server::fuzzing::messages,
    ),
    ("dns_names", weave_dns_server::fuzzing::names, || {
        vec![vector("dns-two"), weave_dns_server::fuzzing::records()]
    }),
    ("policy_documents", weave_policy::fuzzing::documents, || {
        vec![weave_policy::fuzzing::DOCUMENTS.into()]
    }),
    ("policy_records", weave_policy::fuzzing::records, || {
        vec![weave_policy::fuzzing::sample_records()]
    }),
    ("sleeve_packet", sleeve::packet, Vec::new),
    ("sleeve_open", sleeve::open, Vec::new),
    ("sleeve_forwarder", sleeve::forwarder, Vec::new),
    ("sleeve_frame", sleeve::frame, Vec::new),
];

#[cfg(test)]
mod tests {
    #[test]
    fn damaged_inputs_cause_no_panic() {
        for (_, target, inputs) in super::TARGETS {
            if let inputs @ [_, ..] = &inputs()[..] {
                assert!(inputs.iter().all(|input| !input.is_empty()));
                weave_testkit::damage::run(target, inputs);
            }
        }
    }
}
