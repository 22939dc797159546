//! Tests of network policy with real containers on two hosts. They run the cases in tests/netpol
//! whose names begin with `e2e-`, and check which connections work within a host, over the fast
//! path and over sleeve.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use anyhow::{Context, Result, ensure};
use socket2::{Domain, Socket};
use weave_common::policy::{SCTP, TCP, UDP};
use weave_policy::workload::Port;
use weave_tests::lab::{Container, Host, Lab, Options, Plan, netns};
use weave_tests::policy::{self, begin_connection};
use weave_tests::process::{LIMIT, wait_for};

use super::cases::{self, CaseState, CaseStep, Cell};

/// Sockets at one address of a pod. None of them blocks.
struct ProbeSockets {
    container: Container,
    listeners: Vec<TcpListener>,
    servers: Vec<UdpSocket>,
    client: UdpSocket,
    /// Raw socket, as not every kernel has SCTP. `UdpSocket` is used for its `send_to` and
    /// `recv_from`.
    sctp: UdpSocket,
}

impl ProbeSockets {
    fn open(container: &Container, ip: IpAddr) -> Result<Self> {
        netns::inside(container.netns(), || {
            Ok(Self {
                container: container.clone(),
                listeners: vec![
                    open_socket(ip, libc::SOCK_STREAM, TCP, 80)?.into(),
                    open_socket(ip, libc::SOCK_STREAM, TCP, 81)?.into(),
                ],
                servers: vec![
                    open_socket(ip, libc::SOCK_DGRAM, UDP, 80)?.into(),
                    open_socket(ip, libc::SOCK_DGRAM, UDP, 81)?.into(),
                ],
                client: open_socket(ip, libc::SOCK_DGRAM, UDP, 0)?.into(),
                sctp: open_socket(ip, libc::SOCK_RAW, SCTP, 0)?.into(),
            })
        })
    }
}

/// Opens and binds a non-blocking socket. A TCP socket also listens.
fn open_socket(ip: IpAddr, kind: i32, protocol: u8, port: u16) -> Result<Socket> {
    let address = SocketAddr::new(ip, port);
    let socket = Socket::new(
        Domain::for_address(address),
        kind.into(),
        Some(i32::from(protocol).into()),
    )?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    if protocol == TCP {
        socket.listen(1000)?;
    }

    Ok(socket)
}

/// Returns the queued probes of a step with their senders. Those of earlier steps, sent under other
/// rules, are skipped.
fn received(socket: &UdpSocket, step: u8) -> impl Iterator<Item = ([u8; 12], SocketAddr)> {
    let next = || {
        let mut buffer = [0; 100];
        let (len, from) = socket.recv_from(&mut buffer).ok()?;
        Some((*buffer[..len].last_chunk::<12>()?, from))
    };
    // A probe is the last 12 bytes, as a raw IPv4 socket also returns the IP header. See `send` for
    // its layout.
    std::iter::from_fn(next).filter(move |(probe, _)| probe[0] == 200 && probe[4] == step)
}

fn cidrs([ipv4, ipv6]: [IpAddr; 2]) -> Vec<String> {
    vec![format!("{ipv4}/16"), format!("{ipv6}/64")]
}

/// Runs `weave COMMAND ARGS CONTAINER`.
fn run_for(host: &Host, command: &str, args: Vec<String>, container: &Container) -> Result<String> {
    let args: Vec<_> = args.iter().map(String::as_str).collect();
    host.weave(&[&[command], &args[..], &[&container.id()]].concat())?
        .ok()
}

/// Containers that represent the pods of the current step.
struct PodContainers<'a> {
    lab: &'a Lab,
    state: CaseState,
    sockets: BTreeMap<IpAddr, ProbeSockets>,
    /// Number of `attach` commands so far, which makes container names unique.
    created: usize,
}

impl PodContainers<'_> {
    /// Returns the host of a pod, chosen by a checksum of its name so that pods are spread over
    /// both hosts.
    fn host_of(&self, pod: &str) -> Result<&Host> {
        self.lab
            .host(1 + pod.bytes().map(usize::from).sum::<usize>() % 2)
    }

    /// Detaches the pods that are gone or have new addresses, then attaches those that are new or
    /// changed.
    fn change_pods(&mut self, wanted: &CaseState) -> Result<()> {
        for (name, pod) in &self.state.pods {
            if wanted
                .pods
                .get(name)
                .is_none_or(|new| new.addresses != pod.addresses)
            {
                let [sockets, _] = pod.addresses.map(|ip| self.sockets.remove(&ip).unwrap());
                run_for(
                    self.host_of(name)?,
                    "detach",
                    cidrs(pod.addresses),
                    &sockets.container,
                )?;
            }
        }

        for (name, pod) in wanted
            .pods
            .iter()
            .filter(|(name, pod)| self.state.pods.get(*name) != Some(pod))
        {
            self.created += 1;
            let known = self
                .sockets
                .get(&pod.addresses[0])
                .map(|sockets| sockets.container.clone());
            let container = known.clone().map_or_else(
                || self.host_of(name)?.container(&format!("p{}", self.created)),
                Ok,
            )?;

            let labels = pod
                .labels
                .iter()
                .map(|(key, value)| format!("--label={key}={value}"));
            run_for(
                self.host_of(name)?,
                "attach",
                labels.chain(cidrs(pod.addresses)).collect(),
                &container,
            )?;

            if known.is_none() {
                for ip in pod.addresses {
                    self.sockets.insert(
                        ip,
                        wait_for("the address", LIMIT, || {
                            ProbeSockets::open(&container, ip).map(Some)
                        })?,
                    );
                }
            }
            if self.state.documents.is_empty() {
                policy::wait_known(self.lab, pod.addresses[0])?;
            }
        }

        Ok(())
    }

    /// Changes pods and documents to `wanted`.
    fn change_to(&mut self, wanted: CaseState) -> Result<()> {
        self.change_pods(&wanted)?;
        policy::apply(
            self.lab.admin()?,
            &wanted.documents.values().cloned().collect::<Vec<_>>(),
        )?;

        let deleted: Vec<_> = self
            .state
            .documents
            .keys()
            .filter(|name| !wanted.documents.contains_key(*name))
            .map(String::as_str)
            .collect();
        if !deleted.is_empty() {
            self.lab
                .admin()?
                .weave(&[&["policy", "delete"], &deleted[..]].concat())?
                .ok()?;
        }

        self.state = wanted;
        Ok(())
    }

    /// Tries all connections until the allowed ones work, and the hosts have dropped a packet for
    /// each of the others.
    fn check(&self, step: u8, expected: &BTreeMap<Cell, bool>) -> Result<()> {
        let forbidden = expected.values().filter(|is_allowed| !**is_allowed).count() as u64;
        let drops = policy::denied(self.lab)? + forbidden;
        let (mut arrived, mut working, mut streams) =
            (BTreeSet::new(), BTreeSet::new(), BTreeMap::new());

        // A forbidden packet ends the wait at once (inner `Err`). Missing packets and drops are
        // retried (outer `Err`).
        wait_for("all verdicts", LIMIT, || {
            for (ip, sockets) in &self.sockets {
                let open = expected
                    .keys()
                    .filter(|cell| cell.0 == *ip && !working.contains(*cell));
                netns::inside(sockets.container.netns(), || {
                    open.into_iter()
                        .try_for_each(|cell| send(sockets, *cell, step, &mut streams))
                })?;
                self.receive(step, &mut arrived, &mut working)?;
            }

            let dropped = policy::denied(self.lab)?;
            self.receive(step, &mut arrived, &mut working)?;
            working.extend(
                streams
                    .iter()
                    .filter(|(_, stream)| stream.peer_addr().is_ok())
                    .map(|(cell, _)| *cell),
            );

            let leaked = arrived.union(&working).find(|cell| !expected[cell]);
            if let Some(cell) = leaked {
                return Ok(Some(Err(anyhow::anyhow!(
                    "{cell:?} is forbidden, but has passed"
                ))));
            }

            let missing = expected
                .iter()
                .find(|(cell, is_allowed)| **is_allowed && !working.contains(*cell));
            ensure!(
                missing.is_none() && dropped >= drops,
                "{missing:?} does not pass; {dropped} of {drops} drops"
            );
            Ok(Some(Ok(())))
        })?
    }

    /// Reads all queued probes, echoes those over UDP, and accepts TCP connections. A UDP probe is
    /// added to `arrived`, and to `working` once its echo has come back. An SCTP probe is added to
    /// `working` when it arrives.
    fn receive(
        &self,
        step: u8,
        arrived: &mut BTreeSet<Cell>,
        working: &mut BTreeSet<Cell>,
    ) -> Result<()> {
        let port = |protocol, probe: [u8; 12]| Port {
            protocol,
            number: probe[3].into(),
        };
        for (ip, sockets) in &self.sockets {
            for server in &sockets.servers {
                for (probe, from) in received(server, step) {
                    arrived.insert((from.ip(), *ip, port(UDP, probe)));
                    server.send_to(&probe, from)?;
                }
            }

            working.extend(
                received(&sockets.sctp, step)
                    .map(|(probe, from)| (from.ip(), *ip, port(SCTP, probe))),
            );
            working.extend(
                received(&sockets.client, step)
                    .map(|(probe, from)| (*ip, from.ip(), port(UDP, probe))),
            );

            while sockets
                .listeners
                .iter()
                .any(|listener| listener.accept().is_ok())
            {}
        }

        Ok(())
    }
}

/// Sends a probe for one cell. For TCP, starts a connection unless one is already pending or
/// established.
fn send(
    sockets: &ProbeSockets,
    cell @ (from, to, port): Cell,
    step: u8,
    streams: &mut BTreeMap<Cell, TcpStream>,
) -> Result<()> {
    // The probe has the form of an SCTP common header (RFC 9260 section 3.1), also over UDP. Byte 0
    // (in the source port) marks it as a probe, byte 3 is the destination port, and byte 4 (in the
    // verification tag) is the step.
    let probe = [200, 0, 0, port.number as u8, step, 0, 0, 0, 0, 0, 0, 0];
    match port.protocol {
        TCP if streams
            .get(&cell)
            .is_some_and(|stream| matches!(stream.take_error(), Ok(None))) => {}
        TCP => drop(streams.insert(cell, begin_connection(from, (to, port.number).into())?)),
        // A probe that cannot be sent now is repeated.
        UDP => drop(sockets.client.send_to(&probe, (to, port.number))),
        _ => drop(sockets.sctp.send_to(&probe, (to, 0))),
    }
    Ok(())
}

/// Runs all `e2e-` cases on two hosts, once their connection in `status connections` contains
/// `overlay`.
fn run(name: &str, plan: Plan, overlay: &str) {
    plan.test(name, |lab| {
        // The cases assign fixed addresses, so keep the allocation range apart from them.
        lab.launch_all(&["--ipalloc-range=10.48.0.0/16"])?;
        for host in lab.hosts() {
            host.wait_connections(1, overlay)?;
        }

        lab.grant_all("10.32.0.0/16")?;
        lab.grant_all("fd00:32::/32")?;

        let mut cluster = PodContainers {
            lab,
            state: CaseState::default(),
            sockets: BTreeMap::new(),
            created: 0,
        };

        for (
            number,
            CaseStep {
                name,
                state,
                expected,
            },
        ) in (1..).zip(cases::steps(&cases::recorded(), "e2e-"))
        {
            cluster
                .change_to(state)
                .and_then(|()| cluster.check(number, &expected))
                .context(name)?;
        }

        // Make sure that the cases ran: their initial cluster alone has nine pods.
        ensure!(cluster.created > 9);
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn verdicts_hold_on_the_fast_path_and_within_a_host() {
    run(
        "pol-fast",
        Plan::mesh(2).trusted().dual_stack(),
        "established unencrypted fastdp",
    );
}

#[test]
#[ignore = "needs root"]
fn verdicts_hold_if_the_second_host_has_no_fast_path() {
    run(
        "pol-mixed",
        Plan::mesh(2)
            .trusted()
            .dual_stack()
            .host_options(2, Options::new().no_fastdp()),
        "established unencrypted sleeve",
    );
}

#[test]
#[ignore = "needs root"]
fn verdicts_hold_if_the_first_host_has_no_fast_path() {
    run(
        "pol-sleeve",
        Plan::mesh(2)
            .trusted()
            .dual_stack()
            .host_options(1, Options::new().no_fastdp()),
        "established unencrypted sleeve",
    );
}
