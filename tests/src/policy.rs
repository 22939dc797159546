//! Helpers for network policy on virtual hosts, and two load tests of it. The test suite runs them
//! with small counts, `cargo xtask soak` with large ones.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use socket2::{Domain, SockRef, Socket, Type};
use weave_api_types::policy::Policy;

use crate::lab::{Container, Host, Lab, netns};
use crate::process::{LIMIT, Output, wait_for};

/// Returns a NetworkPolicy for the containers with the label `app`; `spec` has the remaining
/// fields.
pub fn network_policy(name: &str, app: &str, mut spec: Value) -> Value {
    spec["podSelector"] = json!({"matchLabels": {"app": app}});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name}, "spec": spec})
}

/// Returns two policies by which the app `client` may only connect to one TCP and UDP port of the
/// app `server`, and the server may do nothing but answer.
pub fn only_between(client: &str, server: &str, port: u16) -> [Value; 2] {
    let app = |name| json!([{"podSelector": {"matchLabels": {"app": name}}}]);
    let ports = json!([{"port": port}, {"port": port, "protocol": "UDP"}]);
    let both = ["Ingress", "Egress"];
    [
        network_policy(
            client,
            client,
            json!({"policyTypes": both, "egress": [{"to": app(server), "ports": ports}]}),
        ),
        network_policy(
            server,
            server,
            json!({"policyTypes": both, "ingress": [{"from": app(client), "ports": ports}]}),
        ),
    ]
}

/// Returns a ClusterNetworkPolicy of the tier `Admin` that denies all egress from the app `client`
/// to the app `server`.
pub fn deny_egress(client: &str, server: &str) -> Value {
    let pods = |app| json!({"pods": {"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": app}}}});
    let spec = json!({"tier": "Admin", "priority": 1, "subject": pods(client), "egress": [{"action": "Deny", "to": [pods(server)]}]});
    json!({"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": "deny"}, "spec": spec})
}

/// Runs `weave policy ARGS… -f FILE` on a file `policy.yaml` with this text.
///
/// # Errors
/// If the command cannot be run.
pub fn run_with_file(host: &Host, args: &[&str], text: &str) -> Result<Output> {
    let dir = tempfile::tempdir()?;
    let file = dir.path().join("policy.yaml");
    std::fs::write(&file, text)?;
    host.weave(&[&["policy"], args, &["-f", &file.to_string_lossy()]].concat())
}

/// Returns documents as the text of a file.
pub fn list(documents: &[Value]) -> String {
    json!({"kind": "List", "items": documents}).to_string()
}

/// Applies documents, which all hosts with containers must confirm.
pub fn apply(host: &Host, documents: &[Value]) -> Result<()> {
    let output = run_with_file(host, &["apply"], &list(documents))?;
    ensure!(output.success() && output.stderr.is_empty(), "{output}");
    Ok(())
}

/// Returns the policy section of the daemon's report.
pub fn report(host: &Host) -> Result<Policy> {
    Ok(host.report()?.policy.unwrap_or_default())
}

/// Returns the number of packets that the hosts have denied.
pub fn denied(lab: &Lab) -> Result<u64> {
    lab.hosts().iter().map(denied_by).sum()
}

fn denied_by(host: &Host) -> Result<u64> {
    let usage = report(host)?.usage;
    Ok(usage.denied.iter().map(|rule| rule.packets).sum())
}

/// Sends until the hosts deny a packet, and checks that the receiver gets none.
pub fn check_dropped<T, E>(
    lab: &Lab,
    receiver: &UdpSocket,
    send: impl Fn() -> Result<T, E>,
) -> Result<()> {
    let before = denied(lab)?;
    wait_for("a denial", LIMIT, || {
        let _ = send();
        Ok((denied(lab)? > before).then_some(()))
    })?;

    receiver.set_nonblocking(true)?;
    ensure!(receiver.recv(&mut [0]).is_err(), "the packet has arrived");
    Ok(receiver.set_nonblocking(false)?)
}

/// Waits until all hosts know the labels of the container with an address.
pub fn wait_known(lab: &Lab, address: IpAddr) -> Result<()> {
    lab.hosts()
        .iter()
        .try_for_each(|host| wait_known_to(host, address))
}

/// Like [`wait_known`], for one host.
pub fn wait_known_to(host: &Host, address: IpAddr) -> Result<()> {
    wait_for("the labels of a container", LIMIT, || {
        host.weave(&["policy", "show", &address.to_string()])?
            .ok()
            .map(|_| Some(()))
    })
}

/// Starts a TCP connection from the namespace of the calling thread, without waiting for it.
pub fn begin_connection(from: IpAddr, to: SocketAddr) -> Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&SocketAddr::new(from, 0).into())?;
    match socket.connect(&to.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error.into()),
        _ => Ok(socket.into()),
    }
}

/// Attached container with the label `app`.
pub struct App {
    pub container: Container,
    pub ip: IpAddr,
}

impl App {
    /// Creates and attaches a container, whose label is its name without digits at the end.
    pub fn attach(host: &Host, name: &str) -> Result<Self> {
        let container = host.container(name)?;
        let label = format!(
            "--label=app={}",
            name.trim_end_matches(|c: char| c.is_ascii_digit())
        );
        let ip = host
            .attach(&container, &[&label])?
            .pop()
            .context("no address")?
            .into();
        Ok(Self { container, ip })
    }

    /// Launches all hosts, and returns three containers: `client` and an outsider (`stranger`) on
    /// the first host, and `server` on the last. Waits until all of them reach the server, and all
    /// hosts know their labels.
    pub fn launch_trio(lab: &Lab) -> Result<[Self; 3]> {
        lab.launch_all(&[])?;
        let (first, last) = (lab.host(1)?, lab.host(lab.hosts().len())?);
        let apps = [
            Self::attach(first, "client")?,
            Self::attach(first, "stranger")?,
            Self::attach(last, "server")?,
        ];

        for app in &apps {
            app.container.wait_ping(apps[2].ip)?;
            wait_known(lab, app.ip)?;
        }
        Ok(apps)
    }

    /// Returns the container's IPv4 address.
    pub fn ipv4(&self) -> Result<std::net::Ipv4Addr> {
        Ok(self.ip.to_string().parse()?)
    }

    /// Calls a function in the container.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        netns::inside(self.container.netns(), work)
    }

    /// Returns a UDP socket in the container; port 0 is any.
    pub fn udp(&self, port: u16) -> Result<UdpSocket> {
        let socket = self.inside(|| Ok(UdpSocket::bind((self.ip, port))?))?;
        socket.set_read_timeout(Some(LIMIT))?;
        Ok(socket)
    }

    /// Returns a TCP listener in the container.
    pub fn listen(&self, port: u16) -> Result<TcpListener> {
        let listener = self.inside(|| Ok(TcpListener::bind((self.ip, port))?))?;
        SockRef::from(&listener).set_read_timeout(Some(LIMIT))?;
        Ok(listener)
    }

    /// Connects to a listener, and returns both ends.
    pub fn connect(&self, listener: &TcpListener) -> Result<[TcpStream; 2]> {
        self.inside(|| connect(listener))
    }

    /// Checks that a connection to a listener fails.
    pub fn cannot_connect(&self, listener: &TcpListener) -> Result<()> {
        let to = listener.local_addr()?;
        let tried =
            self.inside(|| Ok(TcpStream::connect_timeout(&to, Duration::from_millis(400))))?;
        ensure!(
            tried.is_err(),
            "{} has connected to {to}",
            self.container.id()
        );
        Ok(())
    }
}

fn connect(listener: &TcpListener) -> Result<[TcpStream; 2]> {
    let client =
        TcpStream::connect_timeout(&listener.local_addr()?, LIMIT).context("no connection")?;
    client.set_read_timeout(Some(LIMIT))?;
    let (server, from) = listener.accept()?;
    ensure!(from == client.local_addr()?, "{from} has connected");

    let ends = [client, server];
    exchange(&ends)?;
    Ok(ends)
}

/// Waits for a packet, and returns its sender. The call is repeated after EINTR, which sockets with
/// a timeout return when a child process ends.
pub fn receive_sender_address(socket: &UdpSocket) -> std::io::Result<SocketAddr> {
    match socket.recv_from(&mut [0]) {
        Err(error) if error.kind() == ErrorKind::Interrupted => receive_sender_address(socket),
        result => Ok(result?.1),
    }
}

/// Sends a byte each way.
pub fn exchange([first, second]: &[TcpStream; 2]) -> Result<()> {
    for (mut from, mut to) in [(first, second), (second, first)] {
        from.write_all(b"x")?;
        to.read_exact(&mut [0])?;
    }
    Ok(())
}

/// Opens and closes `count` connections between two restricted containers, while an outsider tries
/// the same and UDP flows overrun the table of flows. The lab has two hosts with `--max-flows=16`.
pub fn many_connections(lab: &Lab, count: u32) -> Result<()> {
    let [client, outsider, server] = App::launch_trio(lab)?;
    apply(lab.host(1)?, &only_between("client", "server", 80))?;
    ensure!(report(lab.host(1)?)?.usage.flow_capacity == 16);

    // Otherwise closed connections use up the client's ports.
    client
        .container
        .exec(&["sysctl", "-qw", "net.ipv4.tcp_max_tw_buckets=2000"])?
        .ok()?;

    let (listener, _sink) = (server.listen(80)?, server.udp(80)?);
    let (to, lasting) = (listener.local_addr()?, client.connect(&listener)?);
    let mut attempts = 0;
    for _ in 0..count.div_ceil(100) {
        let attempt = outsider.inside(|| begin_connection(outsider.ip, to))?;
        attempts += 1;
        client.inside(|| {
            (0..100).try_for_each(|_| {
                UdpSocket::bind((client.ip, 0))?.send_to(b"x", to)?;
                let [first, mut second] = connect(&listener)?;
                drop(first);
                ensure!(second.read_to_end(&mut Vec::new())? == 0);
                Ok(())
            })
        })?;
        ensure!(attempt.peer_addr().is_err(), "the outsider has connected");
        exchange(&lasting)?;
    }

    // TCP would hide a wrongly dropped SYN by sending it again.
    let blocked = |host| Ok::<_, anyhow::Error>(report(lab.host(host)?)?.usage.blocked);
    ensure!(blocked(1)?.is_empty(), "{:?}", blocked(1)?);
    println!(
        "{count} connections, {attempts} attempts of an outsider, {} packets denied",
        denied(lab)?
    );
    ensure!(
        matches!(blocked(2)?[..], [(_, 80, count)] if count >= attempts),
        "{:?}",
        blocked(2)?
    );
    Ok(())
}

/// Attaches `count` containers to two hosts, several at a time. Each tries a forbidden port all the
/// while, and sends one allowed packet to the other host the moment it is attached. Checks that all
/// allowed packets arrive, and no forbidden one.
pub fn many_starts(lab: &Lab, count: usize) -> Result<()> {
    const CONCURRENCY: usize = 8;
    let [_, outsider, far] = App::launch_trio(lab)?;
    let near = App::attach(lab.host(1)?, "server1")?;
    apply(lab.host(1)?, &only_between("client", "server", 80))?;
    let (allowed, forbidden) = ([far.udp(80)?, near.udp(80)?], outsider.udp(81)?);

    let start = |number: usize| -> Result<IpAddr> {
        let host = lab.host(1 + number % 2)?;
        let container = host.container(&format!("c{number}"))?;
        let socket = netns::inside(container.netns(), || Ok(UdpSocket::bind("0.0.0.0:0")?))?;

        let attached = std::thread::scope(|scope| {
            let attaching =
                scope.spawn(|| host.weave(&["attach", "--label=app=client", &container.id()]));
            while !attaching.is_finished() {
                // Fails as long as there is no interface.
                let _ = socket.send_to(b"x", (outsider.ip, 81));
                std::thread::park_timeout(Duration::from_millis(1));
            }
            attaching.join().ok().context("attach has panicked")?
        })?;

        let server = allowed[number % 2].local_addr()?;
        let is_confirmed = !attached.stderr.contains("has not confirmed");
        let address: IpAddr = attached.ok()?.trim().parse()?;
        // `attach` waits only three seconds for a busy host, and then warns that it may still have
        // the old rules.
        if !is_confirmed {
            let [from, to] = [address.to_string(), server.to_string()];
            wait_for("the rules on the server's host", LIMIT, || {
                let server_host = [lab.hosts().len(), 1][number % 2];
                let check = lab
                    .host(server_host)?
                    .weave(&["policy", "check", &from, &to])?;
                Ok(check.success().then_some(()))
            })?;
        }

        socket.send_to(b"x", server)?;
        socket.send_to(b"x", (outsider.ip, 81))?;
        Ok(address)
    };

    for batch in (0..count).collect::<Vec<_>>().chunks(CONCURRENCY) {
        let started: Result<BTreeSet<IpAddr>> = std::thread::scope(|scope| {
            let threads: Vec<_> = batch
                .iter()
                .map(|number| scope.spawn(|| start(*number)))
                .collect();
            threads
                .into_iter()
                .map(|thread| thread.join().ok().context("a start has panicked")?)
                .collect()
        });
        let mut started = started?;

        for number in batch {
            let from = receive_sender_address(&allowed[number % 2])
                .with_context(|| format!("nothing from {started:?}"))?;
            ensure!(started.remove(&from.ip()), "packet from {from}");
        }
    }

    wait_for("the forbidden packets", LIMIT, || {
        Ok((denied(lab)? >= count as u64).then_some(()))
    })?;
    forbidden.set_nonblocking(true)?;
    let leaked = forbidden.recv_from(&mut [0]);
    ensure!(leaked.is_err(), "forbidden packet: {leaked:?}");
    Ok(())
}
