//! Watches of the API server while it is overloaded, and after a restore.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use futures_util::StreamExt as _;
use hyper_util::rt::TokioIo;
use serde_json::json;
use tokio::sync::watch;
use weave_tests::kubernetes::{Cluster, disk, eventually, network_policy, pod_spec, request_tcp};
use weave_tests::lab::netns;
use weave_tests::process::{BackgroundProcess, LIMIT};

use super::traffic::{echo, without_loss};
use super::{ATTEMPT, ping, step, with_cluster};

/// Port of `kubectl proxy`, which passes requests on to the real API server.
const UPSTREAM_PORT: u16 = 8001;
/// Port at which the nodes reach the [`Front`].
const FRONT_PORT: u16 = 8002;
/// Time for which an overloaded server asks to be left alone.
const RETRY_AFTER: Duration = Duration::from_secs(3);

#[test]
#[ignore = "needs root, Kubernetes"]
fn nodes_wait_and_resume_their_watches_after_an_error_in_the_stream() {
    with_cluster("watches", 3, |cluster| {
        let mut proxy = cluster.client("kubectl")?;
        proxy.args(["proxy", "--accept-hosts=.*"]);
        let _proxy = BackgroundProcess::start(proxy.arg(format!("--port={UPSTREAM_PORT}")))?;
        let front = Front::default();
        let _runtime = front.serve(cluster)?;
        step("install weave", || install(cluster))?;

        let specs = [("client", "h1"), ("server", "h2"), ("guarded", "h3")];
        let [client, server, guarded] =
            cluster.run_pods(specs.map(|(name, node)| pod_spec(name, node)))?;
        for pod in [&server, &guarded] {
            pod.serve()?;
            ping(&client, pod)?;
        }
        let (_, connection) = request_tcp(&client.netns, server.address(), LIMIT)?;

        without_loss(&[client.udp_to(server.address())?], || {
            step("each watch ends with an error, three times", || {
                let start = Instant::now();
                front.requests.send_replace(Vec::new());
                front.is_overloaded.send_replace(true);
                eventually("three watches of the pods from each node", || {
                    ensure!(front.count("/api/v1/pods", true) >= 9);
                    Ok(())
                })?;

                ensure!(start.elapsed() >= 2 * RETRY_AFTER, "the nodes don't wait");
                Ok(())
            })?;
            step("a policy from that time takes effect afterwards", || {
                let closed = json!({"podSelector": {"matchLabels": {"name": "guarded"}}});
                cluster.apply(&[network_policy("closed", closed)])?;
                request_tcp(&client.netns, guarded.address(), LIMIT)?;

                front.is_overloaded.send_replace(false);
                eventually("the policy", || {
                    ensure!(request_tcp(&client.netns, guarded.address(), ATTEMPT).is_err());
                    Ok(())
                })
            })
        })?;

        for path in ["/api/v1/pods", "/api/v1/nodes", "/api/v1/namespaces"] {
            ensure!(front.count(path, false) == 0, "{path} was listed again");
        }
        echo(&connection)
    });
}

#[test]
#[ignore = "needs root, Kubernetes"]
fn policies_follow_a_restore_of_etcd() {
    with_cluster("restore", 2, |cluster| {
        step("a new cluster encrypts", || {
            cluster.apply_file(&cluster.default_manifest()?)?;
            cluster.wait_network()?;
            cluster
                .lab()
                .host(1)?
                .wait_connections(1, "established encrypted")
        })?;

        let specs = [("client", "h1"), ("before", "h2"), ("after", "h2")];
        let [client, before, after] =
            cluster.run_pods(specs.map(|(name, node)| pod_spec(name, node)))?;
        for pod in [&before, &after] {
            pod.serve()?;
            ping(&client, pod)?;
        }

        let closing = |name: &str| {
            network_policy(
                name,
                json!({"podSelector": {"matchLabels": {"name": name}}}),
            )
        };
        let wait_until_open = |expected: [bool; 2]| {
            eventually("the policies", || {
                let open = [&before, &after]
                    .map(|pod| request_tcp(&client.netns, pod.address(), ATTEMPT).is_ok());
                ensure!(open == expected, "open: {open:?}");
                Ok(())
            })
        };

        cluster.back_up_etcd()?;
        step(
            "a policy that the backup lacks, at a much later version",
            || {
                let filler = (0..300).map(|n| json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": format!("c{n}")}}));
                cluster.create(&filler.collect::<Vec<_>>())?;
                cluster.apply(&[closing("before")])?;
                wait_until_open([false, true])
            },
        )?;
        step(
            "after the restore, it is gone, and a new one applies",
            || {
                cluster.restore_etcd()?;
                eventually("the API server", || cluster.apply(&[closing("after")]))?;
                wait_until_open([true, false])
            },
        )
    });
}

/// Installs weave, and makes it talk to the [`Front`].
fn install(cluster: &Cluster) -> Result<()> {
    let server = format!("http://{}:{FRONT_PORT}", cluster.lab().host(1)?.ipv4()?);
    // The client needs one even without TLS, and the image has none.
    let authority = "/var/run/secrets/kubernetes.io/serviceaccount/ca.crt";
    let kubeconfig = json!({
        "current-context": "front",
        "contexts": [{"name": "front", "context": {"cluster": "front", "namespace": "kube-system"}}],
        "clusters": [{"name": "front", "cluster": {"server": server, "certificate-authority": authority}}],
    });
    for host in cluster.lab().hosts() {
        let directory = disk(host).join("disk/var/lib/weave");
        fs::create_dir_all(&directory)?;
        fs::write(directory.join("kubeconfig"), kubeconfig.to_string())?;
    }

    cluster.apply_file(&cluster.manifest()?)?;
    cluster.kubectl(
        "--namespace=kube-system set env daemonset/weave-net --containers=weave KUBECONFIG=/var/lib/weave/kubeconfig",
    )?;
    cluster.wait_network()
}

/// Stands in front of the API server, which sends errors within a watch only under real overload.
#[derive(Clone, Default)]
struct Front {
    is_overloaded: watch::Sender<bool>,
    /// Path of each request, and whether it was a watch.
    requests: watch::Sender<Vec<(String, bool)>>,
}

impl Front {
    /// Serves on the first node until the returned runtime is dropped.
    fn serve(&self, cluster: &Cluster) -> Result<tokio::runtime::Runtime> {
        let host = cluster.lab().host(1)?;
        host.open_port("tcp", FRONT_PORT)?;
        let router = axum::Router::new()
            .fallback(answer)
            .with_state(self.clone());

        // The runtime's threads inherit the network namespace.
        netns::inside(host.netns(), || {
            let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, FRONT_PORT))?;
            listener.set_nonblocking(true)?;
            let runtime = tokio::runtime::Runtime::new()?;
            runtime.spawn(async {
                axum::serve(tokio::net::TcpListener::from_std(listener)?, router).await
            });
            Ok(runtime)
        })
    }

    fn count(&self, path: &str, is_watch: bool) -> usize {
        let requests = self.requests.borrow();
        let wanted = (path.to_owned(), is_watch);

        requests.iter().filter(|seen| **seen == wanted).count()
    }
}

async fn answer(State(front): State<Front>, request: Request) -> Response {
    let uri = request.uri();
    let is_watch = uri.query().is_some_and(|all| all.contains("watch=true"));
    let is_check = uri.query().is_some_and(|all| all.contains("NotOlderThan"));
    let seen = (!is_check).then(|| (uri.path().to_owned(), is_watch));
    front.requests.send_modify(|all| all.extend(seen));

    let error = json!({"type": "ERROR", "object": {
        "kind": "Status", "apiVersion": "v1", "status": "Failure", "reason": "TooManyRequests",
        "message": "overloaded", "code": 429, "details": {"retryAfterSeconds": RETRY_AFTER.as_secs()},
    }});
    if is_watch && *front.is_overloaded.borrow() {
        return format!("{error}\n").into_response();
    }

    let mut is_overloaded = front.is_overloaded.subscribe();
    let end = async move {
        let _stopped = is_overloaded.wait_for(|is| *is && is_watch).await;
    };
    match forward(request).await {
        Ok(response) => {
            response.map(|body| Body::from_stream(body.into_data_stream().take_until(end)))
        }
        Err(_) => StatusCode::BAD_GATEWAY.into_response(),
    }
}

async fn forward(request: Request) -> Result<Response> {
    let stream = tokio::net::TcpStream::connect((Ipv4Addr::LOCALHOST, UPSTREAM_PORT)).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection);

    Ok(sender.send_request(request).await?.map(Body::new))
}
