//! Pods that keep trying what their policies forbid, for as long as a test runs.
//!
//! They are in the namespace `guarded`. Only `jailed` may connect to `vault`, and `jailed` may
//! connect to nothing else.

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};
use socket2::{Domain, Protocol, Socket, Type};
use weave_tests::kubernetes::{
    Cluster, PORT, Pod, eventually, network_policy, pod_spec, request_udp,
};
use weave_tests::lab::netns;

use crate::kubernetes::policy::pods;
use crate::kubernetes::{ATTEMPT, reach};

const NAMESPACE: &str = "guarded";
/// Time for which each round of probes waits for answers.
const ROUND: Duration = Duration::from_millis(50);
/// ICMP echo request without data, with its checksum.
const ECHO_REQUEST: [u8; 8] = [8, 0, 0xf7, 0xff, 0, 0, 0, 0];
const ECHO_REPLY: u8 = 0;
/// Offset of the ICMP type in what a raw socket receives.
const ICMP_TYPE: usize = 20;

/// The running pods and their probes.
pub struct Sentinels {
    vault: Pod,
    jailed: Pod,
    /// Address of the Service in front of `vault`.
    vault_service: SocketAddr,
    is_stopped: Arc<AtomicBool>,
    probes: Vec<JoinHandle<Result<()>>>,
}

impl Sentinels {
    /// Creates the pods and policies of the recording, and starts the probes.
    pub(super) fn start(cluster: &Cluster) -> Result<Self> {
        cluster.kubectl(&format!("create namespace {NAMESPACE}"))?;
        eventually("the namespace's account", || {
            cluster.get(&format!("--namespace={NAMESPACE} serviceaccount/default"))
        })?;
        cluster.apply(&policies())?;

        let places = [
            ("vault", "h2"),
            ("jailed", "h2"),
            ("neighbour", "h2"),
            ("stranger", "h1"),
        ];
        let specs = places.map(|(name, node)| in_namespace(pod_spec(name, node)));
        let [vault, jailed, neighbour, stranger] = cluster.run_pods(specs)?;
        let vault_service = serve(cluster, &vault)?;
        let neighbour_service = serve(cluster, &neighbour)?;
        let stranger_service = serve(cluster, &stranger)?;

        // Without this control, the probes could fail for another reason than the policies.
        reach(&jailed.netns, vault_service, &vault)?;
        reach(&vault.netns, neighbour_service, &neighbour)?;

        let forbidden = [
            (&neighbour, vec![vault.address(), vault_service]),
            (&stranger, vec![vault.address(), vault_service]),
            (
                &jailed,
                vec![
                    neighbour.address(),
                    neighbour_service,
                    stranger.address(),
                    stranger_service,
                ],
            ),
        ];
        let is_stopped = Arc::new(AtomicBool::new(false));
        let mut probes = Vec::new();
        for (client, targets) in forbidden {
            let client = client.clone();
            let is_stopped = Arc::clone(&is_stopped);
            probes.push(thread::spawn(move || probe(&client, &targets, &is_stopped)));
        }

        Ok(Self {
            vault,
            jailed,
            vault_service,
            is_stopped,
            probes,
        })
    }

    /// Checks that the pod with egress rules reaches the pod that they allow, also through its
    /// Service.
    pub fn check_allowed(&self) -> Result<()> {
        for to in [self.vault.address(), self.vault_service] {
            ensure!(reach(&self.jailed.netns, to, &self.vault)? == self.jailed.ip);
            eventually("an answer by UDP", || {
                request_udp(&self.jailed.netns, to, 1, ATTEMPT)
            })?;
        }

        Ok(())
    }

    /// Stops the probes. Fails if one has got an answer.
    pub fn finish(mut self) -> Result<()> {
        self.is_stopped.store(true, Ordering::Relaxed);
        for probe in self.probes.drain(..) {
            probe.join().ok().context("a probe has panicked")??;
        }

        Ok(())
    }
}

impl Drop for Sentinels {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

fn in_namespace(mut object: Value) -> Value {
    object["metadata"]["namespace"] = NAMESPACE.into();
    object
}

fn policies() -> [Value; 2] {
    let mut vault = pods("name", "vault");
    vault["ingress"] = json!([{"from": [pods("name", "jailed")]}]);

    let mut jailed = pods("name", "jailed");
    jailed["policyTypes"] = json!(["Egress"]);
    jailed["egress"] = json!([{"to": [pods("name", "vault")]}]);

    [
        network_policy("vault", vault),
        network_policy("jailed", jailed),
    ]
    .map(in_namespace)
}

/// Starts a pod's server, and returns the address of a new Service in front of it.
fn serve(cluster: &Cluster, pod: &Pod) -> Result<SocketAddr> {
    pod.serve()?;

    let name = &pod.name;
    let ports = ["TCP", "UDP"].map(
        |protocol| json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": PORT}),
    );
    let spec = json!({"selector": {"name": name}, "ports": ports});
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
    cluster.apply(&[in_namespace(service)])?;

    let created = cluster.get(&format!("--namespace={NAMESPACE} service/{name}"))?;
    let address: IpAddr = created["spec"]["clusterIP"]
        .as_str()
        .unwrap_or_default()
        .parse()?;
    Ok((address, PORT).into())
}

/// Sends to the targets by TCP, UDP and ICMP until it is stopped, or one answers.
fn probe(client: &Pod, targets: &[SocketAddr], is_stopped: &AtomicBool) -> Result<()> {
    netns::inside(&client.netns, || {
        let icmp = Socket::new(Domain::IPV4, Type::RAW, Some(Protocol::ICMPV4))?;
        icmp.set_nonblocking(true)?;

        while !is_stopped.load(Ordering::Relaxed) {
            let attempts: Vec<ProbeAttempt> = targets
                .iter()
                .map(|to| ProbeAttempt::start(*to, &icmp))
                .collect::<Result<_>>()?;
            thread::sleep(ROUND);

            for attempt in attempts {
                ensure!(
                    !attempt.has_answer(),
                    "{} has reached {}",
                    client.name,
                    attempt.to
                );
            }
            if has_echo_reply(&icmp) {
                bail!("a ping of {} was answered", client.name);
            }
        }

        Ok(())
    })
}

/// New TCP connection and UDP flow to one target.
struct ProbeAttempt {
    to: SocketAddr,
    tcp: Socket,
    udp: UdpSocket,
}

impl ProbeAttempt {
    /// Sends the first packets, and a ping. An error means that a packet was refused, which is
    /// expected, so it is ignored.
    fn start(to: SocketAddr, icmp: &Socket) -> Result<Self> {
        let tcp = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?;
        let udp = UdpSocket::bind("0.0.0.0:0")?;
        udp.set_nonblocking(true)?;

        let _ = tcp.connect(&to.into());
        let _ = udp.send_to(b"?", to);
        let _ = icmp.send_to(&ECHO_REQUEST, &to.into());

        Ok(Self { to, tcp, udp })
    }

    fn has_answer(&self) -> bool {
        self.tcp.peer_addr().is_ok() || self.udp.recv(&mut [0; 64]).is_ok()
    }
}

/// Reads all waiting ICMP messages, and returns whether one answers a ping.
fn has_echo_reply(mut icmp: &Socket) -> bool {
    let mut packet = [0; 256];
    while icmp.read(&mut packet).is_ok() {
        if packet[ICMP_TYPE] == ECHO_REPLY {
            return true;
        }
    }

    false
}
