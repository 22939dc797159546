//! Services and network policy with kube-proxy in IPVS mode.
//!
//! Few kernels of developers have IPVS, so this runs in an emulated machine. Each call of kubectl
//! takes seconds there, which is why the test creates its objects together.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::kubernetes::{
    Cluster, OUTSIDE, PORT, Pod, ProxyMode, contrib, eventually, network_policy, pod_spec,
    request_udp,
};

use super::policy::{KUBELET, SILENCE, admin_policy, check_blocked, connect, pods};
use super::{ATTEMPT, reach, step, with_proxy_mode};

/// Address of the API server's Service. The server runs on the first node.
const API_SERVICE: &str = "10.96.0.1:443";

/// Pod behind a Service with a fixed address and NodePort.
struct NodePortServer {
    pod: Pod,
    cluster_ip: SocketAddr,
    node_port: u16,
}

impl NodePortServer {
    /// `number` selects the address and the port.
    fn new(pod: Pod, number: u8) -> Self {
        Self {
            pod,
            cluster_ip: SocketAddr::from(([10, 96, 0, number], PORT)),
            node_port: 30000 + u16::from(number),
        }
    }

    fn service(&self, traffic_policy: &str) -> Value {
        let name = &self.pod.name;
        let ports = ["TCP", "UDP"].map(|protocol| {
            json!({"name": protocol.to_lowercase(), "protocol": protocol, "port": PORT, "nodePort": self.node_port})
        });
        let spec = json!({
            "type": "NodePort", "clusterIP": self.cluster_ip.ip(), "externalTrafficPolicy": traffic_policy,
            "selector": {"name": name}, "ports": ports,
        });

        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec})
    }

    /// Waits until the server answers TCP and UDP at `to`. Returns the source address that it has
    /// seen.
    fn reach_at(&self, from: &str, to: SocketAddr) -> Result<IpAddr> {
        eventually(&format!("UDP from {from} to {to}"), || {
            request_udp(from, to, 1, ATTEMPT)
        })?;
        reach(from, to, &self.pod)
    }
}

/// Two servers on the second node, and a client on each node.
struct IpvsFixture<'a> {
    cluster: &'a Cluster<'a>,
    web: NodePortServer,
    /// Has `externalTrafficPolicy: Local`.
    db: NodePortServer,
    clients: [Pod; 2],
    nodes: [IpAddr; 2],
}

#[test]
#[ignore = "needs root, Kubernetes, IPVS"]
fn services_and_policies_work_with_ipvs() {
    with_proxy_mode("ipvs", 2, ProxyMode::Ipvs, |cluster| {
        let site = step("install weave", || IpvsFixture::new(cluster))?;

        step("ClusterIP", || site.check_cluster_ip())?;
        step("NodePort", || site.check_node_ports())?;
        step("egress rules apply to the endpoints", || {
            site.check_egress()
        })?;
        step("also to an endpoint on the pod's own node", || {
            site.check_host_endpoint()
        })?;
        step("ingress rules apply to the real client", || {
            site.check_ingress()
        })
    });
}

impl<'a> IpvsFixture<'a> {
    fn new(cluster: &'a Cluster<'a>) -> Result<Self> {
        for host in cluster.lab().hosts() {
            // IPVS receives its packets as a server would, so the firewall has to accept them.
            host.sh("iptables -P INPUT ACCEPT")?;
        }
        cluster.apply_file(&contrib("cluster-network-policy.yaml"))?;
        cluster.install_weave()?;

        let places = [("web", "h2"), ("db", "h2"), ("c1", "h1"), ("c2", "h2")];
        let [web, db, clients @ ..] =
            cluster.run_pods(places.map(|(name, node)| pod_spec(name, node)))?;
        web.serve()?;
        db.serve()?;

        let web = NodePortServer::new(web, 80);
        let db = NodePortServer::new(db, 81);
        cluster.apply(&[web.service("Cluster"), db.service("Local")])?;

        let lab = cluster.lab();
        let nodes = [lab.host(1)?.address(), lab.host(2)?.address()];
        Ok(Self {
            cluster,
            web,
            db,
            clients,
            nodes,
        })
    }

    fn check_cluster_ip(&self) -> Result<()> {
        let web = &self.web;
        for client in &self.clients {
            let seen = web.reach_at(&client.netns, web.cluster_ip)?;
            ensure!(
                seen == client.ip,
                "{} is masqueraded as {seen}",
                client.name
            );
            eventually("the API server", || {
                connect(client, API_SERVICE.parse()?, ATTEMPT)
            })?;
        }

        for host in self.cluster.lab().hosts() {
            ensure!(
                host.sh("cat /proc/net/ip_vs")?.contains("Masq"),
                "kube-proxy doesn't use IPVS"
            );
            web.reach_at(host.netns(), web.cluster_ip)?;
        }

        web.reach_at(&web.pod.netns, web.cluster_ip)
            .context("hairpin")?;
        Ok(())
    }

    fn check_node_ports(&self) -> Result<()> {
        let outside = self.cluster.lab().underlay();
        let [first, second] = &self.clients;
        for node in self.nodes {
            for from in [&outside, &first.netns, &second.netns, &self.web.pod.netns] {
                self.web.reach_at(from, (node, self.web.node_port).into())?;
            }
        }

        let seen = self
            .db
            .reach_at(&outside, (self.nodes[1], self.db.node_port).into())?;
        ensure!(seen.to_string() == OUTSIDE, "the policy Local shows {seen}");
        Ok(())
    }

    /// Lets the clients connect only to `web`, and nothing connect to them. No node may be a
    /// destination.
    fn check_egress(&self) -> Result<()> {
        let mut spec = select_clients();
        spec["policyTypes"] = json!(["Ingress", "Egress"]);
        spec["egress"] = json!([{"to": [pods("name", "web")]}]);
        let no_nodes = json!({"subject": {"namespaces": {}}, "egress": [{"action": "Deny", "to": [{"nodes": {}}]}]});
        self.cluster
            .apply(&[network_policy("clients", spec), admin_policy(no_nodes)])?;

        for (client, node) in self.clients.iter().zip(self.nodes) {
            for to in [self.db.cluster_ip, (node, self.db.node_port).into()] {
                eventually("the policy", || check_blocked(client, to))?;
            }
            for to in [self.web.cluster_ip, (node, self.web.node_port).into()] {
                self.web.reach_at(&client.netns, to)?;
            }

            // The node has the address of each Service, and its own servers listen there too.
            let kubelet = SocketAddr::new(self.web.cluster_ip.ip(), KUBELET);
            for to in [kubelet, API_SERVICE.parse()?] {
                ensure!(
                    connect(client, to, SILENCE).is_err(),
                    "{} reaches {to}",
                    client.name
                );
            }
        }

        self.cluster
            .kubectl("delete clusternetworkpolicies --all")
            .map(drop)
    }

    fn check_host_endpoint(&self) -> Result<()> {
        let mut spec = select_clients();
        let api_server = json!({"ipBlock": {"cidr": format!("{}/32", self.nodes[0])}});
        spec["egress"] = json!([{"to": [api_server], "ports": [{"port": 6443}]}]);
        self.cluster.apply(&[network_policy("api", spec)])?;

        for client in &self.clients {
            eventually("the API server", || {
                connect(client, API_SERVICE.parse()?, ATTEMPT)
            })?;
            check_blocked(client, self.db.cluster_ip)?;
        }
        Ok(())
    }

    fn check_ingress(&self) -> Result<()> {
        let mut spec = pods("name", "web");
        spec["ingress"] = json!([{"from": [pods("name", "c1")]}]);
        self.cluster.apply(&[network_policy("web", spec)])?;

        let [allowed, denied] = &self.clients;
        for to in [
            self.web.cluster_ip,
            (self.nodes[1], self.web.node_port).into(),
        ] {
            eventually("the policy", || check_blocked(denied, to))?;
        }
        for to in [
            self.web.cluster_ip,
            (self.nodes[0], self.web.node_port).into(),
        ] {
            let seen = self.web.reach_at(&allowed.netns, to)?;
            ensure!(seen == allowed.ip, "{to} shows {seen}");
        }

        Ok(())
    }
}

/// Returns the beginning of a policy for both clients.
fn select_clients() -> Value {
    let selector =
        json!({"matchExpressions": [{"key": "name", "operator": "In", "values": ["c1", "c2"]}]});
    json!({"podSelector": selector})
}
