//! Pods, and servers and clients in their network namespaces. The servers and clients run as
//! threads of the test, which takes far less time than `kubectl exec`.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;
use std::{fs, io, thread};

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::{BOX, Cluster, eventually, init_pid};
use crate::lab::netns;
use crate::process::LIMIT;

/// TCP and UDP port of [`Pod::serve`].
pub const PORT: u16 = 8080;

/// Running pod.
#[derive(Debug, Clone)]
pub struct Pod {
    /// Name within its namespace.
    pub name: String,
    /// Address in the pod's status.
    pub ip: IpAddr,
    /// Path of the network namespace, for the functions of [`netns`].
    pub netns: String,
}

/// Answer of [`Pod::serve`].
#[derive(Debug, PartialEq, Eq)]
pub struct PodReply {
    /// Name of the answering pod.
    pub server: String,
    /// Source address that the pod has seen.
    pub client: IpAddr,
}

/// Returns the manifest of an idle pod on `node`, with the label `name=NAME` and with [`PORT`]
/// named `web`.
pub fn pod_spec(name: &str, node: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "labels": {"name": name}},
        "spec": {
            "nodeName": node, "automountServiceAccountToken": false, "dnsPolicy": "Default",
            "containers": [{"name": "box", "image": BOX, "ports": [{"name": "web", "containerPort": PORT}]}],
        },
    })
}

/// Returns a NetworkPolicy for the namespace of the pods.
pub fn network_policy(name: &str, spec: Value) -> Value {
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec})
}

impl Cluster<'_> {
    /// Creates pods and waits until they run.
    ///
    /// # Errors
    /// If one does not start.
    pub fn run_pods<const N: usize>(&self, specs: [Value; N]) -> Result<[Pod; N]> {
        self.apply(&specs)?;

        let mut pods = Vec::new();
        for spec in &specs {
            let namespace = spec["metadata"]["namespace"].as_str().unwrap_or("default");
            let name = spec["metadata"]["name"]
                .as_str()
                .context("a pod has no name")?;
            pods.push(self.pod_in(namespace, name)?);
        }

        pods.try_into().ok().context("a pod is missing")
    }

    /// Waits until a pod of the namespace `default` runs.
    ///
    /// # Errors
    /// If it does not start.
    pub fn pod(&self, name: &str) -> Result<Pod> {
        self.pod_in("default", name)
    }

    fn pod_in(&self, namespace: &str, name: &str) -> Result<Pod> {
        eventually(&format!("the pod {name}"), || {
            let pod = self.get(&format!("--namespace={namespace} pod/{name}"))?;
            ensure!(pod["status"]["phase"] == "Running", "{}", pod["status"]);

            let ip = pod["status"]["podIP"]
                .as_str()
                .unwrap_or_default()
                .parse()?;
            let host = self
                .lab
                .host_named(pod["spec"]["nodeName"].as_str().unwrap_or_default())?;

            let all = fs::read_dir(format!("/proc/{}/root/run/netns", init_pid(host)?))?.flatten();
            let netns = all
                .map(|entry| entry.path().display().to_string())
                .find(|path| has_address(path, ip));

            Ok(Pod {
                name: name.to_owned(),
                ip,
                netns: netns.with_context(|| format!("no network namespace has {ip}"))?,
            })
        })
    }
}

/// Returns whether the network namespace at `path` has this address.
fn has_address(path: &str, ip: IpAddr) -> bool {
    // In a namespace without addresses, `bind` may succeed for any address, but `connect` fails.
    netns::inside(path, || Ok(UdpSocket::bind((ip, 0))?.connect((ip, PORT))?)).is_ok()
}

impl Pod {
    /// Returns the address of [`Pod::serve`].
    pub fn address(&self) -> SocketAddr {
        (self.ip, PORT).into()
    }

    /// Returns a connected UDP socket of the pod, which waits up to [`LIMIT`] for a datagram.
    ///
    /// # Errors
    /// If the pod is gone.
    pub fn udp_to(&self, to: SocketAddr) -> Result<UdpSocket> {
        let socket = netns::inside(&self.netns, || Ok(UdpSocket::bind((self.ip, 0))?))?;
        socket.connect(to)?;
        socket.set_read_timeout(Some(LIMIT))?;
        Ok(socket)
    }

    /// Starts threads that answer each connection and datagram with the line that [`PodReply`]
    /// parses, and then echo the data. They run until this process ends.
    ///
    /// # Errors
    /// If the port is in use.
    pub fn serve(&self) -> Result<()> {
        self.serve_at(PORT)
    }

    /// As [`Pod::serve`], at another port.
    ///
    /// # Errors
    /// If the port is in use.
    pub fn serve_at(&self, port: u16) -> Result<()> {
        let (tcp, udp) = netns::inside(&self.netns, || {
            Ok((
                TcpListener::bind((self.ip, port))?,
                UdpSocket::bind((self.ip, port))?,
            ))
        })?;

        let name = self.name.clone();
        let line = move |client: SocketAddr| format!("{name} {}\n", client.ip());
        let greeting = line.clone();

        thread::spawn(move || {
            while let Ok((mut stream, client)) = tcp.accept() {
                let _client_may_be_gone = stream.write_all(greeting(client).as_bytes());
                thread::spawn(move || io::copy(&mut &stream, &mut &stream));
            }
        });

        thread::spawn(move || {
            let mut data = [0; 1 << 16];
            while let Ok((length, client)) = udp.recv_from(&mut data) {
                let _may_be_lost =
                    udp.send_to(&[line(client).as_bytes(), &data[..length]].concat(), client);
            }
        });

        Ok(())
    }
}

/// Connects from a network namespace to [`Pod::serve`]. Returns the answer and the open connection.
///
/// # Errors
/// If there is no answer within `limit`.
pub fn request_tcp(from: &str, to: SocketAddr, limit: Duration) -> Result<(PodReply, TcpStream)> {
    let stream = netns::inside(from, || Ok(TcpStream::connect_timeout(&to, limit)?))?;
    stream.set_read_timeout(Some(limit))?;
    Ok((reply(&stream)?, stream))
}

/// Sends `length` bytes from an unconnected socket in a network namespace to [`Pod::serve`].
///
/// # Errors
/// If there is no answer within `limit`, or it has a source other than `to`.
pub fn request_udp(from: &str, to: SocketAddr, length: usize, limit: Duration) -> Result<PodReply> {
    let socket = netns::inside(from, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(limit))?;
    socket.send_to(&vec![0; length], to)?;

    let mut data = [0; 256];
    let (_, source) = socket.recv_from(&mut data)?;
    ensure!(source == to, "{source} has answered instead of {to}");
    reply(&data[..])
}

fn reply(data: impl io::Read) -> Result<PodReply> {
    let line = BufReader::new(data).lines().next().context("no answer")??;
    let (server, client) = line.split_once(' ').context("the answer is incomplete")?;
    Ok(PodReply {
        server: server.to_owned(),
        client: client.parse()?,
    })
}
