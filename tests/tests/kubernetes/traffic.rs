//! Traffic of pods and Services, also while daemons are replaced or killed.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::kubernetes::{
    Cluster, OUTSIDE, Pod, eventually, pod_spec, request_tcp, request_udp,
};
use weave_tests::lab::Host;
use weave_tests::policy::receive_sender_address;
use weave_tests::process::{LIMIT, wait_for_without_backoff};

use super::{ATTEMPT, ipam, ping, reach, service, step, weave_net, with_cluster};

/// Port of the second node that is forwarded to its pod.
pub(super) const HOST_PORT: u16 = 8000;

#[test]
#[ignore = "needs root, Kubernetes"]
fn pods_and_services_work_through_updates_and_crashes() {
    with_cluster("traffic", 3, |cluster| {
        step("install weave", || cluster.install_weave())?;
        // A new cluster is closed to strangers.
        ensure!(
            cluster.get("--namespace=kube-system secret/weave-net")?["data"]["password"]
                .is_string()
        );
        ensure!(cluster.lab().host(1)?.report()?.router.encryption);

        check_traffic(cluster, cluster.run_pods(pod_specs())?)
    });
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn pods_and_services_work_in_a_cluster_that_began_as_weave_net() {
    with_cluster("inherited-traffic", 3, |cluster| {
        let (pods, sentinels) = weave_net::migrate_with_pods(cluster, pod_specs())?;

        check_traffic(cluster, pods)?;
        sentinels.finish()
    });
}

/// Returns a server on the second node, and a client on each node.
fn pod_specs() -> [Value; 4] {
    let mut web = pod_spec("web", "h2");
    web["spec"]["containers"][0]["ports"][0]["hostPort"] = HOST_PORT.into();

    [
        web,
        pod_spec("c1", "h1"),
        pod_spec("c2", "h2"),
        pod_spec("c3", "h3"),
    ]
}

/// Runs all checks with the pods of [`pod_specs`].
fn check_traffic(cluster: &Cluster, [web, clients @ ..]: [Pod; 4]) -> Result<()> {
    web.serve()?;
    step("pods reach each other", || {
        clients
            .iter()
            .try_for_each(|from| clients.iter().try_for_each(|to| ping(from, to)))
    })?;

    step("direct connections take the fast path", || {
        check_fast_path(cluster, &web, &clients)
    })?;

    let address = service(cluster, "web", json!({"type": "NodePort"}))?;
    step("ClusterIP", || {
        check_cluster_ip(cluster, address, &web, &clients)
    })?;
    step("a pod does not hide behind a node", || {
        super::node_ports::check_real_senders(cluster, &web, &clients)
    })?;
    step("NodePort and hostPort", || {
        check_node_ports(cluster, &web, &clients)
    })?;
    step("update the DaemonSet", || {
        check_update(cluster, address, &web, &clients)
    })?;
    step("kill a daemon while pods start", || {
        check_crash(cluster, &web)
    })
}

/// Sends 4 MB to the echo server and back.
pub(super) fn echo(mut stream: &TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(LIMIT))?;
    stream.set_nodelay(true)?;
    let mut block = [7; 1 << 16];
    for _ in 0..64 {
        stream.write_all(&block)?;
        stream.read_exact(&mut block)?;
    }
    Ok(())
}

/// Returns the number of packets that have passed the bridge of the second node.
fn bridged_packets(cluster: &Cluster) -> Result<u64> {
    let report = cluster.lab().host(2)?.report()?;
    let counters = report.fast_datapath.context("no fast path")?.counters;
    Ok(["to_bridge", "bridge_in"]
        .iter()
        .filter_map(|name| counters.get(*name))
        .sum::<u64>())
}

/// Checks that most packets of direct TCP connections skip the bridges.
fn check_fast_path(cluster: &Cluster, web: &Pod, clients: &[Pod]) -> Result<()> {
    for client in clients {
        eventually("a connection that skips the bridge", || {
            let before = bridged_packets(cluster)?;
            echo(&request_tcp(&client.netns, web.address(), LIMIT)?.1)?;
            ensure!(bridged_packets(cluster)? < before + 40);
            Ok(())
        })?;
    }

    Ok(())
}

/// Checks that pods and nodes reach the Service at `address`, and that the server sees the pods'
/// own addresses.
fn check_cluster_ip(
    cluster: &Cluster,
    address: SocketAddr,
    web: &Pod,
    clients: &[Pod; 3],
) -> Result<()> {
    for client in clients {
        ensure!(
            reach(&client.netns, address, web)? == client.ip,
            "{} is masqueraded",
            client.name
        );
        echo(&request_tcp(&client.netns, address, LIMIT)?.1)?;

        // The longer datagram is fragmented.
        for (to, length) in [
            (address, 10),
            (address, 4000),
            (web.address(), 10),
            (web.address(), 4000),
        ] {
            let what = format!("{to} to answer {length} bytes from {}", client.name);
            ensure!(
                eventually(&what, || request_udp(&client.netns, to, length, ATTEMPT))?.client
                    == client.ip
            );
        }

        wait_refused("a closed UDP port", || {
            let socket = client.udp_to((web.ip, 9).into())?;
            socket.set_read_timeout(Some(ATTEMPT))?;
            socket.send(b"?")?;
            Ok(socket.recv(&mut [0])?)
        })?;
    }

    // The nodes reach the Service, and so does the pod behind it (hairpin).
    for host in cluster.lab().hosts() {
        reach(host.netns(), address, web)?;
    }
    reach(&web.netns, address, web).context("hairpin")?;

    // A Service without pods refuses connections.
    let empty = service(cluster, "empty", json!({}))?;
    wait_refused("a Service without pods", || {
        request_tcp(&clients[0].netns, empty, ATTEMPT)
    })
}

/// Waits until `attempt` fails with "connection refused", as opposed to a timeout.
fn wait_refused<T>(what: &str, attempt: impl Fn() -> Result<T>) -> Result<()> {
    eventually(&format!("a refusal from {what}"), || {
        let error: io::Error = attempt().err().context("it has answered")?.downcast()?;
        ensure!(error.kind() == ErrorKind::ConnectionRefused, error);
        Ok(())
    })
}

/// Checks that pods and an outside client reach the NodePort on every node, and the hostPort on the
/// server's node.
fn check_node_ports(cluster: &Cluster, web: &Pod, clients: &[Pod]) -> Result<()> {
    let (lab, outside) = (cluster.lab(), cluster.lab().underlay());
    let port: u16 = cluster
        .kubectl("get service/web --output=jsonpath={.spec.ports[0].nodePort}")?
        .parse()?;
    let own = lab.host(2)?.address();
    let addresses = lab.hosts().iter().map(|host| (host.address(), port));
    for address in addresses.chain([(own, HOST_PORT)]) {
        for from in clients
            .iter()
            .chain([web])
            .map(|pod| &pod.netns)
            .chain([&outside])
        {
            reach(from, address.into(), web)?;
        }
    }

    // With the policy `Local`, the server sees the outside client's own address.
    cluster.kubectl(r#"patch service/web --patch={"spec":{"externalTrafficPolicy":"Local"}}"#)?;
    eventually("the address of the outside client", || {
        for port in [port, HOST_PORT] {
            let seen = request_tcp(&outside, (own, port).into(), ATTEMPT)?.0.client;
            ensure!(seen.to_string() == OUTSIDE, "port {port} shows {seen}");
        }
        Ok(())
    })
}

/// Makes a change while each socket exchanges datagrams with [`Pod::serve`]. None may be lost.
pub fn without_loss(
    sockets: &[UdpSocket],
    change: impl FnOnce() -> Result<()> + Send,
) -> Result<()> {
    thread::scope(|scope| {
        let rollout = scope.spawn(change);
        while !rollout.is_finished() {
            for socket in sockets {
                socket.send(b"?")?;
                receive_sender_address(socket).with_context(|| {
                    format!(
                        "a datagram from {:?} to {:?} was lost",
                        socket.local_addr(),
                        socket.peer_addr()
                    )
                })?;
            }
            thread::sleep(Duration::from_millis(5));
        }
        rollout.join().ok().context("the rollout has panicked")?
    })
}

fn daemon_pids(cluster: &Cluster) -> BTreeSet<i32> {
    cluster
        .lab()
        .hosts()
        .iter()
        .flat_map(|host| host.daemon_pids())
        .collect()
}

/// Replaces all daemons while each client exchanges datagrams with the pod and its Service. None
/// may be lost.
fn check_update(
    cluster: &Cluster,
    address: SocketAddr,
    web: &Pod,
    clients: &[Pod; 3],
) -> Result<()> {
    let pairs = clients
        .iter()
        .flat_map(|client| [address, web.address()].map(|to| client.udp_to(to)));
    let sockets: Vec<UdpSocket> = pairs.collect::<Result<_>>()?;

    // This TCP connection stays idle during the update, and must still work afterwards.
    let (_, idle) = request_tcp(&clients[0].netns, address, LIMIT)?;

    let before = daemon_pids(cluster);
    without_loss(&sockets, || {
        cluster.kubectl("--namespace=kube-system rollout restart daemonset/weave-net")?;
        cluster.wait_network()
    })?;
    ensure!(
        before.len() >= 3 && before.is_disjoint(&daemon_pids(cluster)),
        "a daemon was not replaced"
    );
    echo(&idle)
}

fn count_ports(host: &Host) -> Result<usize> {
    let links = host.exec(&["ip", "-brief", "link"])?.ok()?;
    Ok(links.matches("vethwepl").count())
}

/// Waits until the node has one interface and one address for each pod, plus the address of its
/// bridge.
fn wait_pod_count(host: &Host, count: usize) -> Result<()> {
    eventually(
        &format!("the addresses and interfaces of {count} pods"),
        || {
            let found = (ipam(host)?.active_ips, count_ports(host)?);
            ensure!(
                found == (count as u64 + 1, count),
                "{found:?}, with the address of the bridge"
            );
            Ok(())
        },
    )
}

/// Kills a daemon as soon as the first of several pods has its interface. All pods must start, and
/// nothing may leak.
fn check_crash(cluster: &Cluster, web: &Pod) -> Result<()> {
    let host = cluster.lab().host(3)?;

    wait_pod_count(host, 1)?;

    // The daemon is killed in the middle of attaching eight pods.
    let names: Vec<String> = (0..8).map(|number| format!("new{number}")).collect();
    cluster.apply(
        &names
            .iter()
            .map(|name| pod_spec(name, "h3"))
            .collect::<Vec<_>>(),
    )?;
    wait_for_without_backoff("the first new interface", LIMIT, || {
        Ok((count_ports(host)? > 1).then_some(()))
    })?;
    for pid in host.daemon_pids() {
        weave_tests::process::signal(pid, libc::SIGKILL);
    }

    // All pods start with distinct addresses.
    let mut addresses = BTreeSet::from([cluster.pod("c3")?.ip]);
    for name in &names {
        let pod = cluster.pod(name)?;
        ensure!(addresses.insert(pod.ip), "{} is used twice", pod.ip);
        ping(&pod, web)?;
    }
    wait_pod_count(host, 1 + names.len())?;

    // Deleting them releases all their addresses and interfaces.
    cluster.kubectl(&format!("delete pods --wait=false {}", names.join(" ")))?;
    wait_pod_count(host, 1)
}
