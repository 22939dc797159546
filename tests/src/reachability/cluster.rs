//! The model's policies on a Kubernetes cluster. Its one claim: a Service and a sidecar change no
//! verdict, so a connection is allowed exactly if the rules allow it between the client and the
//! server that it really reaches.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};

use super::changes::{APPS, ConfigGenerator, SERVICE_PORTS};
use super::config::{AttachMethod, Config, Container, PORTS};
use super::documents::document;
use super::rules::{App, Decision, Direction, Policy, SelectedPolicies, Tier};
use crate::kubernetes::{
    Cluster, OUTSIDE, PORT, Pod, contrib, eventually, pod_spec, request_tcp, request_udp,
};
use crate::lab::netns;

/// Port at which a sidecar accepts the connections for [`PORT`].
const SIDECAR: u16 = 15006;
/// Time for an answer to a probe that must get one, and to one that must not.
const TIMEOUT: [Duration; 2] = [Duration::from_secs(3), Duration::from_millis(300)];

/// Pod, or the server outside the cluster, which has no label.
struct ProbedServer {
    pod: Pod,
    ip: Ipv4Addr,
    app: Option<App>,
    service: SocketAddr,
}

impl ProbedServer {
    fn start(cluster: &Cluster, pod: Pod, app: Option<App>, has_sidecar: bool) -> Result<Self> {
        pod.serve()?;
        if has_sidecar {
            pod.serve_at(SIDECAR)?;
            let rule =
                format!("meta l4proto {{ tcp, udp }} th dport {PORT} redirect to :{SIDECAR}");
            let table = format!(
                "table ip mesh {{ chain in {{ type nat hook prerouting priority -100; {rule}; }}; }}"
            );
            netns::run_in(&pod.netns, &["nft", &table])?.ok()?;
        }

        let ports = |number| {
            ["TCP", "UDP"]
                .map(|name| json!({"name": name.to_lowercase(), "protocol": name, "port": number}))
        };
        let metadata = json!({"name": pod.name});
        cluster.apply(&[
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": {"ports": ports(SERVICE_PORTS[0])}}),
            json!({"apiVersion": "v1", "kind": "Endpoints", "metadata": metadata,
                   "subsets": [{"addresses": [{"ip": pod.ip}], "ports": ports(PORT)}]}),
        ])?;

        let service = cluster.get(&format!("service/{}", pod.name))?;
        let service: IpAddr = service["spec"]["clusterIP"]
            .as_str()
            .unwrap_or_default()
            .parse()?;
        Ok(Self {
            ip: pod.ip.to_string().parse()?,
            pod,
            app,
            service: (service, SERVICE_PORTS[0]).into(),
        })
    }

    fn allows(&self, policies: &[Policy], direction: Direction, other: &Self) -> bool {
        let selecting = policies.iter().filter(|policy| {
            self.app.is_some()
                && policy.direction == direction
                && policy.subject.is_none_or(|app| self.app == Some(app))
        });
        let selected = SelectedPolicies(selecting.collect());
        selected.decide((other.ip, other.app), PORT) == Decision::Allowed
    }
}

/// Draws `rounds` sets of policies from a seed, and compares what pods on the first two nodes reach
/// with the model.
///
/// # Errors
/// With the policies and the probe of the first difference.
pub fn check(cluster: &Cluster, seed: u64, rounds: usize) -> Result<()> {
    cluster.apply_file(&contrib("cluster-network-policy.yaml"))?;
    let places = [
        ("h1", APPS[0]),
        ("h1", APPS[1]),
        ("h2", APPS[2]),
        ("h2", APPS[0]),
    ];
    let pods = cluster.run_pods(places.map(|(node, app)| {
        let mut spec = pod_spec(&format!("{app}-{node}"), node);
        spec["metadata"]["labels"]["app"] = app.into();
        spec
    }))?;

    let mut servers: Vec<ProbedServer> = pods
        .into_iter()
        .enumerate()
        .map(|(number, pod)| {
            ProbedServer::start(cluster, pod, Some(places[number].1), number % 2 == 1)
        })
        .collect::<Result<_>>()?;

    let containers = servers.iter().enumerate().map(|(number, server)| {
        let container = Container {
            number,
            host: number / 2,
            method: AttachMethod::Cni,
            app: places[number].1,
            subnets: Vec::new(),
            is_limited: false,
            namespace: "default",
            name: "",
            may_float: false,
            addresses: vec![server.ip],
            eth0: None,
            sandbox: None,
        };
        (number, container)
    });
    let config = Config {
        containers: containers.collect(),
        ..Config::default()
    };

    let outside = Pod {
        name: "outside".to_owned(),
        ip: OUTSIDE.parse()?,
        netns: cluster.lab().underlay(),
    };
    servers.push(ProbedServer::start(cluster, outside, None, false)?);

    let mut dice = ConfigGenerator::new(seed);
    for round in 0..rounds {
        let mut policies: Vec<Policy> = (0..3)
            .map(|_| dice.policy(&config))
            .collect::<Option<_>>()
            .context("no policy")?;
        for rule in policies.iter_mut().flat_map(|policy| &mut policy.rules) {
            rule.port = rule
                .port
                .map(|port| if port == PORTS[0] { PORT } else { port });
        }

        let documents: Vec<Value> = policies
            .iter()
            .enumerate()
            .map(|(number, policy)| {
                let namespace = (policy.tier == Tier::Namespace).then_some("default");
                document(number, policy, namespace)
            })
            .collect();

        eventually("the policies", || cluster.apply(&documents))?;
        eventually(
            &format!("seed {seed}, round {round}: {}", json!(documents)),
            || compare(&servers, &policies),
        )?;
        cluster.kubectl("delete networkpolicies,clusternetworkpolicies --all")?;
    }
    Ok(())
}

/// Probes a server from a client, directly and through its Service, and compares the result with
/// the model.
fn probe(policies: &[Policy], client: &ProbedServer, server: &ProbedServer) -> Result<()> {
    let is_allowed = client.allows(policies, Direction::Egress, server)
        && server.allows(policies, Direction::Ingress, client);
    let (from, limit) = (&client.pod.netns, TIMEOUT[usize::from(!is_allowed)]);

    for to in [server.pod.address(), server.service] {
        // The longer datagram is fragmented.
        let found = [
            request_tcp(from, to, limit).is_ok(),
            request_udp(from, to, 1, limit).is_ok(),
            request_udp(from, to, 3000, limit).is_ok(),
        ];
        let names = [&client.pod.name, &server.pod.name];
        ensure!(
            found == [is_allowed; 3],
            "{names:?} at {to}: TCP, UDP and fragments pass: {found:?}; the model says {is_allowed}"
        );
    }
    Ok(())
}

/// Probes every server from every other pod.
fn compare(servers: &[ProbedServer], policies: &[Policy]) -> Result<()> {
    let clients = servers.iter().filter(|client| client.app.is_some());
    let pairs = clients.flat_map(|client| servers.iter().map(move |server| (client, server)));
    std::thread::scope(|scope| {
        let probes: Vec<_> = pairs
            .filter(|(client, server)| client.ip != server.ip)
            .map(|(client, server)| scope.spawn(move || probe(policies, client, server)))
            .collect();
        probes
            .into_iter()
            .try_for_each(|probe| probe.join().ok().context("a probe has panicked")?)
    })
}
