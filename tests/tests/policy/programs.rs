//! Verdicts of the BPF programs for network policy on single frames (`BPF_PROG_TEST_RUN`).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_common::policy::test_run::Mode;
use weave_common::policy::{ICMP, SCTP, Settings, TCP, UDP, Verdict};
use weave_overlay::fastdp::loader::HostNat;
use weave_overlay::policy::Enforcer;
use weave_overlay::policy::probe::{TestFrame, first_frame, frame};
use weave_policy::Direction::{self, Egress, Ingress};
use weave_policy::compile::PolicyCompiler;
use weave_policy::document::Document;
use weave_policy::explain::ConnectionProbe;
use weave_policy::rules::{Decision, RuleSet};
use weave_policy::workload::Workload;
use weave_policy::world::{AddressOwner, LocalPort, World};
use weave_tests::lab::Plan;
use weave_tests::policy::only_between;
use weave_tests::{engine, process};

use super::cases::{self, CasePod, CaseState};

/// Loaded BPF programs, and the compiler of their rules.
struct LoadedPrograms(Enforcer, PolicyCompiler);

fn with_kernel(name: &str, body: impl FnOnce(&mut LoadedPrograms) -> Result<()>) {
    let plan = Plan::mesh(1).dual_stack().without_firewall();
    plan.test(name, |lab| {
        body(&mut LoadedPrograms(
            Enforcer::load(lab.host(1)?.bpf_dir(), HostNat::Off, 65536)?,
            PolicyCompiler::default(),
        ))
    });
}

impl LoadedPrograms {
    /// Enforces a state. The pods have the interface indexes 100, 101, … in the order of their
    /// names.
    fn enforce(&mut self, state: &CaseState) -> Result<World> {
        let mut world = World::default();
        for source in state.documents.values() {
            world.documents.push(Arc::new(Document::parse(source)?));
        }

        for (ifindex, (name, pod)) in (100..).zip(&state.pods) {
            let workload = Arc::new(Workload::of_container(name, pod.labels.clone()).unwrap());
            let holder = AddressOwner {
                workload,
                instance: weave_mesh::reconcile::hash(name.as_bytes()),
            };
            world.set_owner(&pod.addresses, Some(&holder));
            world.ports.insert(
                ifindex,
                LocalPort {
                    workload: Some(holder.workload),
                    addresses: pod.addresses.into(),
                    ..LocalPort::default()
                },
            );
        }

        let world = world.finish();
        let flags = Settings::ENABLED | Settings::CLOSE_UNKNOWN | Settings::ALLOW_MULTICAST;
        self.0.set_rules(&world, &self.1.compile(&world), flags)?;
        Ok(world)
    }

    /// Checks each cell (source, destination and port of a connection) of all cases, and returns
    /// the number of steps. In each direction, the verdict of the BPF program must also agree with
    /// the rule evaluation in user space.
    fn check(&mut self, file: &Value) -> Result<usize> {
        let mut count = 0;
        for step in cases::steps(file, "") {
            let world = self.enforce(&step.state)?;
            let mut sides = BTreeMap::new();
            for (ip, AddressOwner { workload, .. }) in &world.owners {
                let ifindex = world.port_of(*ip).unwrap();
                let rules =
                    Direction::BOTH.map(|direction| RuleSet::new(&world, workload, direction));
                sides.insert(*ip, (ifindex, rules));
            }

            for ((source, destination, port), expected) in step.expected {
                let passes = [
                    (Egress, source, destination),
                    (Ingress, destination, source),
                ]
                .iter()
                .all(|&(direction, own, other)| {
                    let (ifindex, rules) = &sides[&own];
                    let probe = ConnectionProbe {
                        ifindex: *ifindex,
                        direction,
                        source,
                        destination,
                        port,
                        is_from_host: false,
                    };

                    let is_denied =
                        self.0.test(direction, &(&probe).into()).unwrap().action == Verdict::DENY;
                    let explained = rules[direction as usize].decide(other, port);
                    assert_eq!(
                        is_denied,
                        matches!(explained, Decision::Denied(_)),
                        "{}: {probe:?}",
                        step.name
                    );
                    !is_denied
                });

                ensure!(
                    passes == expected,
                    "{}: {source} to {destination} {port}\n{}",
                    step.name,
                    json!(step.state.documents)
                );
            }
            count += 1;
        }

        // The probes were dry runs, which must not change counters, flows or samples.
        let counters = &mut self.0.counters;
        let counted: u64 = counters
            .denied()
            .values()
            .chain(counters.blocked().values())
            .sum();
        ensure!(
            counted == 0 && self.0.flows.fullest() == 0 && counters.next_sample().is_none(),
            "dry runs have left traces"
        );
        Ok(count)
    }

    /// Returns whether a frame passes a port. This is not a dry run, so the programs remember its
    /// flow.
    fn passes(&mut self, ifindex: u32, direction: Direction, bytes: Vec<u8>) -> bool {
        let frame = TestFrame {
            ifindex,
            bytes,
            is_from_host: false,
            mode: Mode::Real,
        };
        self.0.test(direction, &frame).unwrap().action != Verdict::DENY
    }
}

#[test]
#[ignore = "needs root"]
fn all_cells_of_all_cases_have_the_expected_verdict() {
    with_kernel("pol-cases", |kernel| {
        // cases.json has 259 cases, each with at least one step.
        ensure!(kernel.check(&cases::recorded())? >= 259);
        Ok(())
    });
}

/// Generates 350 cases of 3 to 9 policies each. The oracle is netpol/evaluate.py, an independent
/// implementation.
#[test]
#[ignore = "needs root"]
fn two_thousand_random_policies_agree_with_the_oracle() {
    with_kernel("pol-random", |kernel| {
        engine::need("python3")?;
        let seed = std::env::var("WEAVE_POLICY_SEED").unwrap_or_else(|_| "1".to_owned());
        let script = format!("{}/generate.py", cases::DIRECTORY);
        let file = process::run(
            Command::new("python3").args(["-B", &script, &seed, "350"]),
            5 * process::LIMIT,
        )?
        .ok()?;
        ensure!(kernel.check(&file.parse()?)? == 350);
        Ok(())
    });
}

/// Interface indexes that [`LoadedPrograms::enforce`] gives to the pods of [`pair`].
const CLIENT: u32 = 100;
const SERVER: u32 = 101;

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

/// Returns a client (10.0.0.1, fd00::1) that may connect to port 80 of a server (10.0.0.2,
/// fd00::2).
fn pair() -> CaseState {
    let pod = |(app, last): (&str, u8)| {
        let addresses = ["10.0.0.", "fd00::"].map(|start| ip(&format!("{start}{last}")));
        (
            app.to_owned(),
            CasePod {
                labels: [("app".to_owned(), app.to_owned())].into(),
                addresses,
            },
        )
    };
    let documents = only_between("client", "server", 80)
        .map(|document| (document["metadata"].to_string(), document));
    CaseState {
        documents: documents.into(),
        pods: [("client", 1), ("server", 2)].map(pod).into(),
    }
}

/// Returns the Ethernet frame that begins a flow (a SYN for TCP). Addresses are given as `IP:PORT`.
fn packet(protocol: u8, from: &str, to: &str) -> Vec<u8> {
    first_frame(protocol, from.parse().unwrap(), to.parse().unwrap())
}

/// Returns the frame with `bytes` written at the offset `at`.
fn patched(mut frame: Vec<u8>, at: usize, bytes: &[u8]) -> Vec<u8> {
    frame[at..at + bytes.len()].copy_from_slice(bytes);
    frame
}

/// Returns a UDP packet from the client to a port of the server.
///
/// Offsets in the frame: EtherType at 12, IPv4 header at 14 (total length at 16), transport header
/// at 34.
fn udp(port: u16) -> Vec<u8> {
    packet(UDP, "10.0.0.1:40000", &format!("10.0.0.2:{port}"))
}

/// Sets the IPv4 identification and the fragment offset field, in which 0x2000 is "more fragments".
fn fragment(frame: Vec<u8>, id: u8, offset: u16) -> Vec<u8> {
    patched(frame, 18, [[0, id], offset.to_be_bytes()].as_flattened())
}

/// Returns a UDP packet to `port` whose four bytes of IPv4 options look like UDP ports, with the
/// allowed port 80.
fn with_options(port: u16) -> Vec<u8> {
    let payload = [&udp(80)[34..38], &udp(port)[34..]].concat();
    // 0x46 declares a header of 24 bytes.
    patched(
        frame(UDP, ip("10.0.0.1"), ip("10.0.0.2"), &payload),
        14,
        &[0x46],
    )
}

/// Returns a UDP packet to `port` behind IPv6 destination options headers (protocol 60). Each of
/// these has 80 where UDP has its destination port.
fn behind_headers(count: usize, port: u16) -> Vec<u8> {
    let headers = [
        [60, 0, 0, 80, 0, 0, 0, 0].repeat(count - 1),
        vec![UDP, 0, 0, 80, 0, 0, 0, 0],
    ]
    .concat();
    frame(
        60,
        ip("fd00::1"),
        ip("fd00::2"),
        &[&headers, &udp(port)[34..]].concat(),
    )
}

/// Returns a TCP segment that belongs to no connection. Byte 47 has the flags.
fn stray(flags: u8) -> Vec<u8> {
    patched(packet(TCP, "10.0.0.1:80", "10.0.0.2:81"), 47, &[flags])
}

#[test]
#[ignore = "needs root"]
fn unusual_frames_do_not_get_around_the_rules() {
    with_kernel("pol-odd", |kernel| {
        kernel.enforce(&pair())?;

        let cases = [
            ("allowed port", udp(80), true),
            ("other port", udp(81), false),
            (
                "other protocol",
                packet(SCTP, "10.0.0.1:1", "10.0.0.2:80"),
                false,
            ),
            // Protocol 47 is GRE.
            ("tunnel", packet(47, "10.0.0.1:1", "10.0.0.2:80"), false),
            ("IPv4 options", with_options(80), true),
            ("port in IPv4 options", with_options(81), false),
            (
                "port in the padding of a short packet",
                // The total length of 22 ends the packet before its destination port.
                patched(udp(80), 16, &[0, 22]),
                false,
            ),
            ("first fragment", fragment(udp(80), 1, 0x2000), true),
            ("its second fragment", fragment(udp(81), 1, 3), true),
            (
                "forbidden first fragment",
                fragment(udp(81), 2, 0x2000),
                false,
            ),
            (
                "second fragment that looks allowed",
                fragment(udp(80), 2, 3),
                false,
            ),
            ("extension headers", behind_headers(3, 80), true),
            ("port in an extension header", behind_headers(3, 81), false),
            ("too many extension headers", behind_headers(9, 81), false),
            (
                "allowed port behind too many extension headers",
                behind_headers(9, 80),
                false,
            ),
            (
                "IPv4 identity in IPv6",
                packet(UDP, "[::ffff:10.0.0.1]:1", "[fd00::2]:80"),
                false,
            ),
            (
                "VLAN tag",
                [&[0; 12], &[0x81, 0, 0, 0][..], &udp(81)[12..]].concat(),
                false,
            ),
            ("ARP", patched(udp(81), 12, &[8, 6]), true),
            // Only multicast groups that a receiver has to join pass without a rule.
            ("multicast", packet(UDP, "10.0.0.9:1", "239.1.1.1:81"), true),
            (
                "all hosts",
                packet(UDP, "10.0.0.9:1", "224.0.0.1:81"),
                false,
            ),
            (
                "all nodes",
                packet(UDP, "[fd00::9]:1", "[ff02::1]:81"),
                false,
            ),
            (
                "solicited node",
                packet(UDP, "[fd00::9]:1", "[ff02::1:ff00:2]:81"),
                false,
            ),
            (
                "broadcast",
                packet(UDP, "10.0.0.9:1", "255.255.255.255:81"),
                false,
            ),
            ("stray ACK", stray(0x10), false),
            ("stray SYN-ACK", stray(0x12), false),
            ("stray RST", stray(0x04), false),
            (
                "stray echo reply",
                frame(ICMP, ip("10.0.0.1"), ip("10.0.0.2"), &[0; 8]),
                false,
            ),
        ];

        for (name, frame, expected) in cases {
            ensure!(kernel.passes(SERVER, Ingress, frame) == expected, "{name}");
        }

        ensure!(
            !kernel.passes(999, Ingress, udp(80)),
            "a port without rules is open"
        );
        Ok(())
    });
}

/// Test frames belong to no socket, so the programs can recognise replies only by their table of
/// flows.
#[test]
#[ignore = "needs root"]
fn flows_without_a_socket_get_replies_until_the_rules_or_the_peer_change() {
    with_kernel("pol-flows", |kernel| {
        let mut state = pair();
        for (protocol, port) in [(UDP, 40000), (TCP, 40001)] {
            kernel.enforce(&state)?;
            let client = format!("10.0.0.1:{port}");
            let request = packet(protocol, &client, "10.0.0.2:80");
            // Byte 47 has the TCP flags; 0x10 is ACK.
            let reply = patched(packet(protocol, "10.0.0.2:80", &client), 47, &[0x10]);
            // ICMP "fragmentation needed" (type 3, code 4) from a router, quoting the request's IP
            // header and 8 more bytes.
            let error = frame(
                ICMP,
                ip("10.9.9.9"),
                ip("10.0.0.1"),
                &[&[3, 4, 0, 0, 0, 0, 0, 0], &request[14..42]].concat(),
            );
            let arrive = |kernel: &mut LoadedPrograms| {
                [&reply, &error].map(|frame| kernel.passes(CLIENT, Ingress, frame.clone()))
            };

            // The reply and the error pass only after the request.
            ensure!(arrive(kernel) == [false; 2] && !kernel.passes(SERVER, Egress, reply.clone()));
            ensure!(
                kernel.passes(CLIENT, Egress, request.clone())
                    && kernel.passes(SERVER, Ingress, request)
            );
            ensure!(arrive(kernel) == [true; 2] && kernel.passes(SERVER, Egress, reply.clone()));

            // Without its labels, the server (the last pod) may no longer be contacted, so its
            // replies are dropped.
            let mut forbidding = state.clone();
            forbidding
                .pods
                .last_entry()
                .unwrap()
                .get_mut()
                .labels
                .clear();
            kernel.enforce(&forbidding)?;
            ensure!(
                !arrive(kernel)[0],
                "a reply passes although its request is forbidden now"
            );

            // Another container with the server's labels and address does not inherit the flow.
            let (name, server) = state.pods.pop_last().unwrap();
            state.pods.insert(name + "-next", server);
            kernel.enforce(&state)?;
            ensure!(
                !arrive(kernel)[0],
                "another container with the address has taken the flow over"
            );
        }
        Ok(())
    });
}

/// A cluster policy denies ingress from all pods. Any pod can use a link-local source address, so
/// that must be denied too.
#[test]
#[ignore = "needs root"]
fn a_link_local_source_does_not_escape_a_denial_by_labels() {
    with_kernel("pol-local", |kernel| {
        let spec = json!({"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [{"action": "Deny", "from": [{"namespaces": {}}]}]});
        let denial = json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": "a"}, "spec": spec});
        kernel.enforce(&CaseState {
            documents: [(String::new(), denial)].into(),
            ..pair()
        })?;

        // The sources are the client, a link-local address, and an address outside the cluster.
        let passes = ["[fd00::1]:1", "[fe80::1]:1", "[fd00::9]:1"]
            .map(|from| kernel.passes(SERVER, Ingress, packet(UDP, from, "[fd00::2]:80")));
        ensure!(passes == [false, false, true]);
        Ok(())
    });
}
