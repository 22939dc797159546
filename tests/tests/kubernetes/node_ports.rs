//! Network policy for pods that connect through the ports of nodes, and through the external
//! addresses of a Service.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_policy::kubernetes::BRIDGE_ANNOTATION;
use weave_tests::kubernetes::{
    Cluster, PORT, Pod, contrib, eventually, network_policy, request_tcp, request_udp, weave_on,
};

use super::policy::{admin_policy, check_blocked, pods};
use super::traffic::HOST_PORT;
use super::{ATTEMPT, reach, step};

const NODE_PORT: u16 = 30001;
/// Port in the range of NodePorts that no Service has.
const UNKNOWN_PORT: u16 = 30002;
const EXTERNAL: &str = "198.51.100.7";

/// Address that leads to the server, with the number of the node that translates it; `None` if each
/// does.
type Way = (SocketAddr, Option<usize>);

/// A server on the second node, a client on each node, and all ways between them.
struct NodePortFixture<'a> {
    cluster: &'a Cluster<'a>,
    clients: &'a [Pod],
    ways: Vec<Way>,
}

impl NodePortFixture<'_> {
    /// Waits until the wire, `policy check` and `ping` give the expected verdict for each client's
    /// node and each way.
    fn expect(&self, is_allowed: impl Fn(usize, Way) -> bool + Sync) -> Result<()> {
        std::thread::scope(|scope| {
            let is_allowed = &is_allowed;
            let threads: Vec<_> = (1..)
                .zip(self.clients)
                .map(|(node, client)| {
                    scope.spawn(move || self.expect_from(client, |way| is_allowed(node, way)))
                })
                .collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().ok().context("a probe has panicked")?)
        })
    }

    /// Waits for the expected verdict on each way from one client.
    fn expect_from(&self, client: &Pod, is_allowed: impl Fn(Way) -> bool) -> Result<()> {
        for way in &self.ways {
            let is_allowed = is_allowed(*way);
            let what = format!("{} -> {} to be allowed: {is_allowed}", client.name, way.0);
            eventually(&what, || self.check(client, way.0, is_allowed))?;
        }

        Ok(())
    }

    fn check(&self, client: &Pod, to: SocketAddr, is_allowed: bool) -> Result<()> {
        if is_allowed {
            request_tcp(&client.netns, to, ATTEMPT)?;
            if to.port() != HOST_PORT {
                request_udp(&client.netns, to, 1, ATTEMPT)?;
            }
        } else {
            check_blocked(client, to)?;
        }

        let host = self.cluster.lab().host(2)?;
        let check = weave_on(host, &["policy", "check", &client.name, &to.to_string()])?;
        ensure!(
            check
                .stdout
                .starts_with(if is_allowed { "allowed" } else { "denied" }),
            "{check}"
        );

        let ping = weave_on(host, &["ping", &client.name, &to.to_string()])?;
        ensure!(
            ping.stdout
                .contains(if is_allowed { "\nOK" } else { "blocked" }),
            "{ping}"
        );
        Ok(())
    }
}

/// Returns the pods with these names as the subject or a peer of a ClusterNetworkPolicy.
fn named(names: &[&str]) -> Value {
    let selector =
        json!({"matchExpressions": [{"key": "name", "operator": "In", "values": names}]});
    json!({"pods": {"namespaceSelector": {}, "podSelector": selector}})
}

/// Creates a Service for `web`, and returns the ways to that pod.
fn ways(cluster: &Cluster) -> Result<Vec<Way>> {
    let port = |name: &str| json!({"name": name.to_lowercase(), "protocol": name, "port": PORT, "nodePort": NODE_PORT});
    let spec = json!({
        "type": "NodePort", "selector": {"name": "web"}, "externalIPs": [EXTERNAL], "ports": [port("TCP"), port("UDP")],
    });
    cluster.apply(&[
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "ways"}, "spec": spec}),
    ])?;

    let second = cluster.get("node/h2")?;
    let bridge = second["metadata"]["annotations"][BRIDGE_ANNOTATION].as_str();
    let bridge: IpAddr = bridge.context("no address of the bridge")?.parse()?;
    let mut ways = vec![
        (SocketAddr::new(EXTERNAL.parse()?, PORT), None),
        (SocketAddr::new(bridge, NODE_PORT), Some(2)),
    ];
    for (node, port) in [
        (1, NODE_PORT),
        (2, NODE_PORT),
        (3, NODE_PORT),
        (2, HOST_PORT),
    ] {
        ways.push((
            SocketAddr::new(cluster.lab().host(node)?.address(), port),
            Some(node),
        ));
    }

    Ok(ways)
}

/// `web` runs on the second node with [`HOST_PORT`], and the clients `c1` to `c3` on the node of
/// their number.
pub(super) fn check_real_senders(cluster: &Cluster, web: &Pod, clients: &[Pod]) -> Result<()> {
    cluster.apply_file(&contrib("cluster-network-policy.yaml"))?;
    let site = NodePortFixture {
        cluster,
        clients,
        ways: ways(cluster)?,
    };
    let third = cluster.lab().host(3)?;
    let at_third = SocketAddr::new(third.address(), NODE_PORT);
    let apply = |spec| {
        let policy = [admin_policy(spec)];
        eventually("the policy", || cluster.apply(&policy))
    };

    step("an ingress Deny", || {
        let (_, mut open) = eventually("the NodePort", || {
            request_tcp(&clients[0].netns, at_third, ATTEMPT)
        })?;
        apply(
            json!({"subject": named(&["web"]), "ingress": [{"action": "Deny", "from": [named(&["c1", "c2"])]}]}),
        )?;
        site.expect(|node, _| node == 3)?;

        let echo = open.write_all(b"?").and_then(|()| open.read(&mut [0]));
        ensure!(
            matches!(&echo, Err(error) if error.kind() == ErrorKind::ConnectionReset),
            "{echo:?}"
        );
        reach(&cluster.lab().underlay(), at_third, web).map(drop)
    })?;

    step("an egress Deny", || {
        apply(
            json!({"subject": named(&["c2", "c3"]), "egress": [{"action": "Deny", "to": [named(&["web"])]}]}),
        )?;
        site.expect(|node, _| node == 1)
    })?;

    step("a Service without a selector has unknown backends", || {
        let port = NODE_PORT + 7;
        let metadata =
            json!({"name": "manual", "labels": {"kubernetes.io/service-name": "manual"}});
        let spec = json!({"type": "NodePort", "ports": [{"port": PORT, "nodePort": port}]});
        let address = cluster.get("pod/web")?["status"]["podIP"].clone();
        cluster.apply(&[
            json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec}),
            json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "metadata": metadata, "addressType": "IPv4",
                "ports": [{"name": "", "port": PORT}], "endpoints": [{"addresses": [address]}]}),
        ])?;
        apply(
            json!({"subject": named(&["c1"]), "egress": [{"action": "Deny", "to": [named(&["c3"])]}]}),
        )?;

        let to = SocketAddr::new(third.address(), port);
        reach(&clients[1].netns, to, web)?;
        eventually("the closed port", || {
            ensure!(
                request_tcp(&clients[0].netns, to, ATTEMPT).is_err(),
                "c1 reaches {to}"
            );
            Ok(())
        })
    })?;

    step(
        "a Deny of another pod closes only unknown NodePorts",
        || {
            apply(
                json!({"subject": named(&["c1", "web"]), "egress": [{"action": "Deny", "to": [named(&["c3"])]}]}),
            )?;
            site.expect(|_, _| true)?;
            for (address, _) in &site.ways {
                reach(&web.netns, *address, web)?;
            }

            let node = Pod {
                name: "h3".to_owned(),
                ip: third.address(),
                netns: third.netns().to_owned(),
            };
            node.serve_at(UNKNOWN_PORT)?;
            third.open_port("tcp", UNKNOWN_PORT)?;
            third.open_port("udp", UNKNOWN_PORT)?;

            let unknown = SocketAddr::new(node.ip, UNKNOWN_PORT);
            reach(&clients[1].netns, unknown, &node)?;
            eventually("the port to close", || {
                site.check(&clients[0], unknown, false)
            })
        },
    )?;

    step("a backend sees the pod, or the other node", || {
        let mut spec = pods("name", "web");
        let block = json!({"ipBlock": {"cidr": format!("{}/32", third.address())}});
        spec["ingress"] = json!([{"from": [pods("name", "c1"), block]}]);
        cluster.apply(&[network_policy("web", spec)])?;
        site.expect(|node, (address, translator)| match translator {
            Some(other) if other != node && address.port() == HOST_PORT => node == 3,
            Some(other) if other != node => other == 3,
            _ => node == 1,
        })
    })?;

    cluster
        .kubectl("delete networkpolicies,clusternetworkpolicies --all")
        .map(drop)
}
