//! Tests of the DNS server over loopback sockets, with simulated upstream servers.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::BTreeSet;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddrV4, TcpListener, TcpStream, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use parking_lot::Mutex;
use weave_types::name::PeerName;

use super::answer::LocalDomain;
use super::client_networks::HostAddresses;
use super::counters::QueryCounts;
use super::server::{Config, DnsListenMode, DnsServer};
use weave_names::entry::{EntryTags, NameScope};
use weave_names::zone::{SharedZone, ZoneAnswer};

/// Limit for every wait, far above the normal duration.
const TIMEOUT: Duration = Duration::from_secs(60);
const ANY: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0);

fn query(name: &str, id: u16) -> Message {
    let mut message = Message::new(id, MessageType::Query, OpCode::Query);
    message.metadata.recursion_desired = true;
    message.add_query(Query::query(Name::from_ascii(name).unwrap(), RecordType::A));
    message
}

fn answer_with(addr: [u8; 4]) -> ZoneAnswer {
    ZoneAnswer {
        addr: Some(addr.into()),
        ipv6: None,
        origin: PeerName::from_u64(1).unwrap(),
        scope: NameScope::Plain,
        local: true,
        reachable: true,
        tags: EntryTags::default(),
    }
}

fn zone() -> SharedZone {
    let zone = SharedZone::default();
    zone.write()
        .set("seven.weave.local.", vec![answer_with([10, 32, 0, 7])]);
    let many = (0..50).map(|i| answer_with([10, 32, 1, i])).collect();
    zone.write().set("many.weave.local.", many);
    zone
}

fn config(listen: SocketAddrV4) -> Config {
    Config {
        local: LocalDomain::new("weave.local.", 1).unwrap(),
        listen: DnsListenMode::At(listen),
        fallback_timeout: TIMEOUT,
        resolv_conf: None,
        upstream_port: 53,
        awaits_policy: false,
    }
}

/// Starts a server on a port that is free for both transports.
fn start(config: &Config) -> DnsServer {
    for _ in 0..100 {
        match DnsServer::start(config.clone(), zone()) {
            Ok(server) => return server,
            Err(error) if error.to_string().contains("(os error 98)") => {}
            Err(error) => panic!("{error}"),
        }
    }
    panic!("no free port");
}

fn client(to: SocketAddrV4) -> UdpSocket {
    let socket = UdpSocket::bind(ANY).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    socket
}

fn receive(socket: &UdpSocket) -> Message {
    let mut buffer = [0; 65_536];
    let length = socket.recv(&mut buffer).expect("an answer");
    Message::from_vec(&buffer[..length]).unwrap()
}

fn resolve(to: SocketAddrV4, query: &Message) -> Message {
    let socket = client(to);
    socket.send(&query.to_vec().unwrap()).unwrap();
    receive(&socket)
}

fn connect(to: SocketAddrV4) -> TcpStream {
    let stream = TcpStream::connect(to).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn frame(message: &Message) -> Vec<u8> {
    let bytes = message.to_vec().unwrap();
    let length = u16::try_from(bytes.len()).unwrap();
    [&length.to_be_bytes()[..], &bytes].concat()
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Message> {
    let mut length = [0; 2];
    stream.read_exact(&mut length)?;
    let mut bytes = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut bytes)?;
    Ok(Message::from_vec(&bytes).unwrap())
}

fn address(message: &Message) -> Option<Ipv4Addr> {
    match message.answers.first().map(|record| &record.data) {
        Some(RData::A(a)) => Some(a.0),
        _ => None,
    }
}

/// Returns the addresses in a response, which must have only A records.
fn all_addresses(message: &Message) -> BTreeSet<Ipv4Addr> {
    message
        .answers
        .iter()
        .map(|record| match &record.data {
            RData::A(a) => a.0,
            _ => panic!(),
        })
        .collect()
}

/// Upstream server that answers each query with the messages returned by `reply`. Stops when
/// dropped.
struct UpstreamServer {
    address: SocketAddrV4,
    udp: UdpSocket,
    tcp: TcpListener,
    /// First labels of the requested names, prefixed with `tcp ` for queries over TCP.
    asked: Arc<Mutex<Vec<String>>>,
}

impl UpstreamServer {
    fn new(
        listen: SocketAddrV4,
        reply: impl Fn(Message, bool) -> Vec<Message> + Clone + Send + 'static,
    ) -> Self {
        let (tcp, udp) = (0..100)
            .find_map(|_| {
                let tcp = TcpListener::bind(listen).unwrap();
                let udp = UdpSocket::bind(tcp.local_addr().unwrap()).ok()?;
                Some((tcp, udp))
            })
            .unwrap();
        let address = SocketAddrV4::new(*listen.ip(), tcp.local_addr().unwrap().port());
        let asked = Arc::new(Mutex::new(Vec::new()));

        let query_log = asked.clone();
        let socket = udp.try_clone().unwrap();
        let replies = reply.clone();
        std::thread::spawn(move || {
            let mut buffer = [0; 4096];
            while let Ok((length @ 1.., from)) = socket.recv_from(&mut buffer) {
                let query = Message::from_vec(&buffer[..length]).unwrap();
                query_log.lock().push(first_label(&query));
                for answer in replies(query, false) {
                    socket.send_to(&answer.to_vec().unwrap(), from).unwrap();
                }
            }
        });

        let query_log = asked.clone();
        let listener = tcp.try_clone().unwrap();
        std::thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                let Ok(query) = read_frame(&mut stream) else {
                    continue;
                };
                query_log
                    .lock()
                    .push(format!("tcp {}", first_label(&query)));
                for answer in reply(query, true) {
                    #[expect(
                        clippy::let_underscore_must_use,
                        reason = "the test does not depend on the result"
                    )]
                    let _ = stream.write_all(&frame(&answer));
                }
            }
        });

        Self {
            address,
            udp,
            tcp,
            asked,
        }
    }

    fn queried_labels(&self) -> Vec<String> {
        self.asked.lock().clone()
    }
}

impl Drop for UpstreamServer {
    fn drop(&mut self) {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the test does not depend on the result"
        )]
        let _ = socket2::SockRef::from(&self.udp).shutdown(Shutdown::Both);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the test does not depend on the result"
        )]
        let _ = socket2::SockRef::from(&self.tcp).shutdown(Shutdown::Both);
    }
}

fn first_label(message: &Message) -> String {
    let name = message.queries[0].name.to_ascii();
    name.split('.').next().unwrap().to_owned()
}

/// Returns a response with one address.
fn reply(query: &Message, addr: [u8; 4]) -> Message {
    let mut answer = Message::new(query.metadata.id, MessageType::Response, OpCode::Query);
    let asked = query.queries[0].clone();
    answer.add_answer(Record::from_rdata(
        asked.name.clone(),
        60,
        RData::A(A(addr.into())),
    ));
    answer.add_query(asked);
    answer
}

fn with_address(addr: [u8; 4]) -> impl Fn(Message, bool) -> Vec<Message> + Clone + Send + 'static {
    move |query, _| vec![reply(&query, addr)]
}

fn silent(_: Message, _: bool) -> Vec<Message> {
    vec![]
}

fn loopback(last: u8, port: u16) -> SocketAddrV4 {
    SocketAddrV4::new(Ipv4Addr::new(127, 0, 0, last), port)
}

/// Replaces the file atomically.
fn write_resolv_conf(path: &Path, others: &[&UpstreamServer]) {
    let lines = others
        .iter()
        .map(|o| format!("nameserver {}\n", o.address.ip()));
    let new = path.with_extension("new");
    std::fs::write(&new, lines.collect::<String>()).unwrap();
    std::fs::rename(&new, path).unwrap();
}

/// Starts a server with these upstream servers, which share one port.
fn start_with(others: &[&UpstreamServer], timeout: Duration) -> (DnsServer, tempfile::TempDir) {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("resolv.conf");
    write_resolv_conf(&path, others);
    let server = start(&Config {
        fallback_timeout: timeout,
        resolv_conf: Some(path),
        upstream_port: others.first().map_or(53, |o| o.address.port()),
        ..config(ANY)
    });
    (server, dir)
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_over_both_transports() {
    let server = start(&config(ANY));
    let to = server.handle().address();
    assert_eq!(
        address(&resolve(to, &query("Seven.weave.local.", 1))),
        Some([10, 32, 0, 7].into())
    );

    let all: BTreeSet<Ipv4Addr> = (0..50).map(|i| [10, 32, 1, i].into()).collect();
    let mut asked = query("many.weave.local.", 2);
    let plain = resolve(to, &asked);
    assert!(plain.metadata.truncation && all_addresses(&plain).is_subset(&all));

    let mut edns = Edns::new();
    edns.set_max_payload(700);
    asked.set_edns(edns.clone());
    let larger = resolve(to, &asked);
    assert!(larger.metadata.truncation && larger.answers.len() > plain.answers.len());

    edns.set_max_payload(4096);
    asked.set_edns(edns);
    let largest = resolve(to, &asked);
    assert!(!largest.metadata.truncation && all_addresses(&largest) == all);

    let mut stream = connect(to);
    stream
        .write_all(&frame(&query("many.weave.local.", 3)))
        .unwrap();
    let whole = read_frame(&mut stream).unwrap();
    assert!(!whole.metadata.truncation && all_addresses(&whole) == all);

    let nowhere = resolve(to, &query("example.com.", 4));
    assert_eq!(
        nowhere.metadata.response_code,
        ResponseCode::ServFail,
        "no upstream"
    );
    let counts = server.handle().counts();
    let expected = QueryCounts {
        local: 5,
        failed: 1,
        ..QueryCounts::default()
    };
    assert_eq!(counts, expected);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn port_is_free_only_after_stop() {
    let server = start(&config(ANY));
    let to = server.handle().address();

    let error = DnsServer::start(config(to), zone())
        .err()
        .expect("in use")
        .to_string();
    assert!(
        error.starts_with(&format!("cannot listen for DNS queries on TCP {to}: "))
            && error.contains("--dns-listen-address"),
        "{error}"
    );

    // An open connection with a query does not delay the stop.
    let mut stream = connect(to);
    stream
        .write_all(&frame(&query("seven.weave.local.", 1)))
        .unwrap();
    read_frame(&mut stream).unwrap();

    server.stop().await;
    let again = DnsServer::start(config(to), zone()).expect("free");
    assert!(address(&resolve(to, &query("seven.weave.local.", 1))).is_some());
    again.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn responses_leave_from_the_queried_address() {
    let server = start(&config(SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, 0)));
    let to = loopback(77, server.handle().address().port());
    // A connected socket accepts only responses from the address that it queried.
    assert!(address(&resolve(to, &query("seven.weave.local.", 1))).is_some());

    let mut stream = connect(to);
    stream
        .write_all(&frame(&query("seven.weave.local.", 1)))
        .unwrap();
    assert!(address(&read_frame(&mut stream).unwrap()).is_some());
    server.stop().await;
}

/// Returns the addresses on which a server listens, apart from 127.0.0.1.
fn listening(server: &DnsServer) -> Vec<Ipv4Addr> {
    let all = server.handle().addresses().into_iter().map(|a| *a.ip());
    all.filter(|ip| *ip != Ipv4Addr::LOCALHOST).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn listeners_follow_the_addresses_of_the_bridge() {
    let ours = loopback(78, 0);
    let others = loopback(79, 0);
    let gone = loopback(80, 0);
    // Another program uses the port on one of the addresses.
    let holder = TcpListener::bind(others).unwrap();
    let port = holder.local_addr().unwrap().port();

    let config = Config {
        listen: DnsListenMode::Follow(port),
        ..config(ANY)
    };
    let server = DnsServer::start(config, zone()).unwrap();
    assert_eq!(
        server.handle().address(),
        SocketAddrV4::new(Ipv4Addr::UNSPECIFIED, port)
    );
    assert!(listening(&server).is_empty());

    server
        .handle()
        .set_addresses(host_addresses(None, &[ours, others, gone]))
        .await;
    assert_eq!(listening(&server), [*ours.ip(), *gone.ip()]);

    let to = |address: SocketAddrV4| SocketAddrV4::new(*address.ip(), port);
    for address_of_ours in [ours, gone] {
        assert!(
            address(&resolve(
                to(address_of_ours),
                &query("seven.weave.local.", 1)
            ))
            .is_some()
        );
    }

    // The server must release the removed address and use the one that has become free.
    drop(holder);
    server
        .handle()
        .set_addresses(host_addresses(None, &[ours, others]))
        .await;
    assert_eq!(listening(&server), [*ours.ip(), *others.ip()]);
    UdpSocket::bind(to(gone)).expect("free again");
    for address_of_ours in [ours, others] {
        assert!(
            address(&resolve(
                to(address_of_ours),
                &query("seven.weave.local.", 1)
            ))
            .is_some()
        );
    }

    // With Docker, the server listens on Docker's bridge and releases the loopback address.
    let docker = Some(*gone.ip());
    server
        .handle()
        .set_addresses(host_addresses(docker, &[ours]))
        .await;
    assert_eq!(server.handle().address(), to(gone));
    assert_eq!(server.handle().addresses(), [to(ours), to(gone)]);
    assert!(address(&resolve(to(gone), &query("seven.weave.local.", 1))).is_some());

    server.stop().await;
    TcpListener::bind(to(ours)).expect("free again");
}

fn host_addresses(docker: Option<Ipv4Addr>, exposed: &[SocketAddrV4]) -> HostAddresses {
    let exposed = exposed
        .iter()
        .map(|address| std::net::IpAddr::V4(*address.ip()).into());

    HostAddresses {
        docker,
        exposed: exposed.collect(),
        ..HostAddresses::default()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_upstream_server_answers_for_a_dead_one() {
    let dead = UpstreamServer::new(loopback(31, 0), silent);
    let live = UpstreamServer::new(
        loopback(32, dead.address.port()),
        with_address([192, 0, 2, 32]),
    );
    let (server, _dir) = start_with(&[&dead, &live], TIMEOUT);
    let to = server.handle().address();

    assert_eq!(server.handle().upstream().len(), 2);
    for i in 0..20 {
        let answer = resolve(to, &query(&format!("a{i}.example."), i));
        assert_eq!(
            (answer.metadata.id, address(&answer)),
            (i, Some([192, 0, 2, 32].into()))
        );
    }

    let mut stream = connect(to);
    stream.write_all(&frame(&query("b.example.", 1))).unwrap();
    assert!(address(&read_frame(&mut stream).unwrap()).is_some());

    assert!(
        live.queried_labels().len() >= 21 && live.queried_labels().contains(&"tcp b".to_owned())
    );
    assert!(
        !dead.queried_labels().is_empty(),
        "the dead server was asked too"
    );
    assert_eq!(server.handle().counts().forwarded, 21);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_upstream_server_decides_although_it_is_slower_and_loses_a_query() {
    let has_lost_one = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let first = UpstreamServer::new(loopback(41, 0), move |query, _| {
        if !has_lost_one.swap(true, std::sync::atomic::Ordering::Relaxed) {
            return Vec::new();
        }

        std::thread::sleep(Duration::from_millis(200));
        vec![reply(&query, [192, 0, 2, 41])]
    });
    let second = UpstreamServer::new(
        loopback(42, first.address.port()),
        with_address([192, 0, 2, 42]),
    );
    let (server, _dir) = start_with(&[&first, &second], TIMEOUT);

    for id in 0..3 {
        let answer = resolve(
            server.handle().address(),
            &query(&format!("a{id}.corp.example."), id),
        );
        assert_eq!(address(&answer), Some([192, 0, 2, 41].into()));
    }

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn silent_upstream_servers_cause_servfail() {
    let dead = UpstreamServer::new(loopback(33, 0), silent);
    let (server, _dir) = start_with(&[&dead], Duration::from_millis(300));
    let to = server.handle().address();

    let answer = resolve(to, &query("Example.com.", 5));
    assert_eq!(
        (answer.metadata.id, answer.metadata.response_code),
        (5, ResponseCode::ServFail)
    );
    assert_eq!(answer.queries[0].name.to_ascii(), "Example.com.");
    assert_eq!(server.handle().counts().failed, 1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn next_upstream_server_is_asked_after_a_refusal() {
    let refusing = UpstreamServer::new(loopback(34, 0), |query, _| {
        let mut answer = reply(&query, [0; 4]);
        answer.answers.clear();
        answer.metadata.response_code = ResponseCode::Refused;
        vec![answer]
    });
    let good = UpstreamServer::new(
        loopback(35, refusing.address.port()),
        with_address([192, 0, 2, 35]),
    );
    let (server, dir) = start_with(&[&refusing, &good], TIMEOUT);

    let answer = resolve(server.handle().address(), &query("a.example.", 5));
    assert_eq!(address(&answer), Some([192, 0, 2, 35].into()));
    server.stop().await;

    write_resolv_conf(&dir.path().join("resolv.conf"), &[&refusing]);
    let (server, _dir) = start_with(&[&refusing], TIMEOUT);
    let answer = resolve(server.handle().address(), &query("a.example.", 5));
    assert_eq!(
        answer.metadata.response_code,
        ResponseCode::Refused,
        "the refusal is returned if there is no other server"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn forged_responses_are_ignored() {
    let other = UpstreamServer::new(loopback(36, 0), |query, _| {
        let forged = |change: &dyn Fn(&mut Message)| {
            let mut answer = reply(&query, [203, 0, 113, 1]);
            change(&mut answer);
            answer
        };
        vec![
            forged(&|m| m.metadata.id ^= 1),
            forged(&|m| m.queries[0].name = Name::from_ascii("other.example.").unwrap()),
            forged(&|m| m.queries[0].query_type = RecordType::AAAA),
            forged(&|m| m.metadata.message_type = MessageType::Query),
            reply(&query, [192, 0, 2, 36]),
        ]
    });
    let (server, _dir) = start_with(&[&other], TIMEOUT);

    let answer = resolve(server.handle().address(), &query("a.example.", 5));
    assert_eq!(address(&answer), Some([192, 0, 2, 36].into()));
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn identical_queries_are_sent_upstream_once() {
    let gate = Arc::new((Mutex::new(false), parking_lot::Condvar::new()));
    let waiting = gate.clone();
    let other = UpstreamServer::new(loopback(37, 0), move |query, _| {
        waiting.1.wait_while(&mut waiting.0.lock(), |open| !*open);
        vec![reply(&query, [192, 0, 2, 37])]
    });
    let (server, _dir) = start_with(&[&other], TIMEOUT);
    let to = server.handle().address();

    let clients: Vec<_> = (0..20u16)
        .map(|i| {
            let name = if i % 2 == 0 {
                "Same.example."
            } else {
                "sAME.example."
            };
            let socket = client(to);
            socket.send(&query(name, i).to_vec().unwrap()).unwrap();
            (i, name, socket)
        })
        .collect();

    *gate.0.lock() = true;
    gate.1.notify_all();
    for (i, name, socket) in &clients {
        let answer = receive(socket);
        assert_eq!(
            (answer.metadata.id, address(&answer)),
            (*i, Some([192, 0, 2, 37].into()))
        );
        assert_eq!(answer.queries[0].name.to_ascii(), *name);
    }

    let first = other.queried_labels().len();
    assert!(
        first <= 3,
        "only repetitions of one query may be sent: {:?}",
        other.queried_labels()
    );

    let cached = resolve(to, &query("same.EXAMPLE.", 99));
    assert_eq!(
        (cached.metadata.id, cached.queries[0].name.to_ascii()),
        (99, "same.EXAMPLE.".to_owned())
    );
    assert_eq!(other.queried_labels().len(), first);
    assert!(server.handle().counts().cached >= 1);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn truncated_responses_make_clients_use_tcp() {
    let other = UpstreamServer::new(loopback(38, 0), |query, tcp| {
        let mut answer = reply(&query, [192, 0, 2, 38]);
        if !tcp {
            answer.answers.clear();
            answer.metadata.truncation = true;
        }
        vec![answer]
    });
    let (server, _dir) = start_with(&[&other], TIMEOUT);
    let to = server.handle().address();

    for _ in 0..2 {
        let answer = resolve(to, &query("large.example.", 1));
        assert!(answer.metadata.truncation && answer.answers.is_empty());
        let mut stream = connect(to);
        stream
            .write_all(&frame(&query("large.example.", 1)))
            .unwrap();
        let answer = read_frame(&mut stream).unwrap();
        assert!(!answer.metadata.truncation && address(&answer).is_some());
    }

    assert_eq!(
        other.queried_labels(),
        ["large", "tcp large", "large"],
        "only complete responses are cached"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_that_announces_an_overlong_query_is_closed() {
    let upstream = UpstreamServer::new(loopback(97, 0), with_address([192, 0, 2, 97]));
    let (server, _dir) = start_with(&[&upstream], TIMEOUT);

    let mut message = query("long.example.", 1).to_vec().unwrap();
    message.resize(4096, 0);

    let mut stream = connect(server.handle().address());
    stream
        .write_all(&[&4096u16.to_be_bytes()[..], &message].concat())
        .unwrap();

    let closed = read_frame(&mut stream).unwrap_err().kind();
    assert!(
        matches!(
            closed,
            io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset
        ),
        "{closed}"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_upstream_servers_are_used() {
    let old = UpstreamServer::new(loopback(39, 0), with_address([192, 0, 2, 39]));
    let new = UpstreamServer::new(
        loopback(40, old.address.port()),
        with_address([192, 0, 2, 40]),
    );
    let (server, dir) = start_with(&[&old], TIMEOUT);
    let to = server.handle().address();

    let asked = query("a.example.", 1);
    assert_eq!(address(&resolve(to, &asked)), Some([192, 0, 2, 39].into()));

    write_resolv_conf(&dir.path().join("resolv.conf"), &[&new]);
    let started = std::time::Instant::now();
    while started.elapsed() < TIMEOUT && server.handle().upstream() != [new.address.to_string()] {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    let answer = resolve(to, &asked);
    assert_eq!(
        address(&answer),
        Some([192, 0, 2, 40].into()),
        "responses from the old server are not in the cache"
    );
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_connections_with_several_queries() {
    let other = UpstreamServer::new(loopback(41, 0), with_address([192, 0, 2, 41]));
    let (server, _dir) = start_with(&[&other], TIMEOUT);
    let to = server.handle().address();

    let mut streams: Vec<_> = (0..100).map(|_| connect(to)).collect();
    for (i, stream) in (0u16..).zip(&mut streams) {
        let two = [
            frame(&query(&format!("n{i}.example."), 2 * i)),
            frame(&query("seven.weave.local.", 2 * i + 1)),
        ]
        .concat();
        let (first, second) = two.split_at(usize::from(i) % two.len());
        stream.write_all(first).unwrap();
        stream.write_all(second).unwrap();
    }

    for (i, stream) in (0u16..).zip(&mut streams) {
        let answers = [read_frame(stream).unwrap(), read_frame(stream).unwrap()];
        let ids = BTreeSet::from(answers.each_ref().map(|a| a.metadata.id));
        assert_eq!(ids, [2 * i, 2 * i + 1].into());
        assert!(answers.iter().all(|answer| address(answer).is_some()));
    }

    drop(streams);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn garbage_does_not_stop_the_server() {
    let server = start(&config(ANY));
    let to = server.handle().address();

    let socket = client(to);
    for length in [1, 2, 11, 12, 13, 100, 2048, 9000] {
        for byte in [0, 0x7f, 0xff] {
            socket.send(&vec![byte; length]).unwrap();
        }
    }

    let mut stream = connect(to);
    stream.write_all(&[0, 0, 0, 3, 1, 2, 3]).unwrap();
    assert_eq!(stream.read(&mut [0; 10]).unwrap(), 0, "closed");
    let mut stream = connect(to);
    stream.write_all(&[0xff; 100]).unwrap();

    let mut nonsense = query("seven.weave.local.", 9);
    nonsense.metadata.message_type = MessageType::Response;
    socket.send(&nonsense.to_vec().unwrap()).unwrap();
    socket
        .send(&query("seven.weave.local.", 10).to_vec().unwrap())
        .unwrap();

    let last = loop {
        let answer = receive(&socket);
        if answer.metadata.id != 9 && answer.metadata.response_code == ResponseCode::NoError {
            break answer;
        }
        assert_eq!(
            answer.metadata.response_code,
            ResponseCode::FormErr,
            "{answer:?}"
        );
    };
    assert_eq!(
        (last.metadata.id, address(&last)),
        (10, Some([10, 32, 0, 7].into()))
    );

    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_client_cannot_exhaust_the_server() {
    let other = UpstreamServer::new(loopback(42, 0), |query, _| {
        match first_label(&query).as_str() {
            "slow" => Vec::new(),
            _ => vec![reply(&query, [192, 0, 2, 42])],
        }
    });
    let (server, _dir) = start_with(&[&other], TIMEOUT);
    let to = server.handle().address();

    let greedy = client(to);
    for id in 0..2000 {
        greedy
            .send(&query(&format!("slow.n{id}.example."), id).to_vec().unwrap())
            .unwrap();
    }
    let refused = receive(&greedy);
    assert_eq!(refused.metadata.response_code, ResponseCode::ServFail);

    // The kernel drops all queries while the flood fills the server's socket. An answer shows that
    // the flood was read.
    let probe = client(to);
    let local = query("seven.weave.local.", 1).to_vec().unwrap();
    probe.set_read_timeout(Some(TIMEOUT / 600)).unwrap();
    let is_answered = (0..600).any(|_| {
        probe
            .send(&local)
            .and_then(|_| probe.recv(&mut [0; 512]))
            .is_ok()
    });
    assert!(is_answered, "no answer after the flood");

    let connections: Vec<TcpStream> = (0..300).map(|_| connect(to)).collect();
    // A client with another address.
    let socket = UdpSocket::bind(loopback(43, 0)).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(TIMEOUT)).unwrap();
    for id in 0..20 {
        socket
            .send(&query(&format!("n{id}.example."), id).to_vec().unwrap())
            .unwrap();
        assert!(address(&receive(&socket)).is_some());
    }

    let second = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::STREAM, None).unwrap();
    second.bind(&loopback(43, 0).into()).unwrap();
    second.connect(&to.into()).unwrap();
    let mut second = TcpStream::from(second);
    second.set_read_timeout(Some(TIMEOUT)).unwrap();
    second
        .write_all(&frame(&query("seven.weave.local.", 1)))
        .unwrap();
    assert!(address(&read_frame(&mut second).unwrap()).is_some());

    drop(connections);
    assert!(server.handle().counts().refused > 0);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_half_closes_gets_its_answers() {
    let other = UpstreamServer::new(loopback(61, 0), with_address([192, 0, 2, 61]));
    let (server, _dir) = start_with(&[&other], TIMEOUT);

    let mut stream = connect(server.handle().address());
    let queries = ["one.example.", "two.example."].map(|name| frame(&query(name, 1)));
    stream.write_all(&queries.concat()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();

    for _ in queries {
        assert_eq!(
            address(&read_frame(&mut stream).unwrap()),
            Some([192, 0, 2, 61].into())
        );
    }
    assert_eq!(
        read_frame(&mut stream).unwrap_err().kind(),
        io::ErrorKind::UnexpectedEof
    );
    server.stop().await;
}
