//! Tests of the Docker API proxy between a scripted client and a scripted Docker engine.

use std::path::Path;
use std::sync::Arc;

use regex::Regex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use weave_containers::{CallAnswer, TrackerEvent};

use super::*;
use crate::inspect::tests::inspection;
use crate::lifecycle::Inbox;

/// Returns the settings of the examples in the specification.
pub(super) fn settings() -> RewriteSettings {
    let directory = |name: &str| Path::new("/vols").join(name);
    RewriteSettings {
        default_ipalloc: true,
        multicast: true,
        dns: Some(DnsSettings {
            address: Some("172.17.0.1".parse().unwrap()),
            domain: "weave.local.".to_owned(),
        }),
        hostname: HostnameRules {
            label: String::new(),
            pattern: Regex::new("(.*)").unwrap(),
            replacement: "$1".to_owned(),
        },
        directories: WaitDirectories {
            wait: directory("w"),
            wait_nomcast: directory("w-nomcast"),
            noop: directory("w-noop"),
        },
        rewrite_inspect: true,
    }
}

struct Fixture {
    _directory: tempfile::TempDir,
    engine: UnixListener,
    socket: std::path::PathBuf,
    /// What the proxy tells the task that follows the containers.
    inbox: Inbox,
    stop: Option<oneshot::Sender<()>>,
    serving: JoinHandle<()>,
}

impl Fixture {
    async fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let docker = EngineAddress::Unix(directory.path().join("docker.sock"));
        let engine = UnixListener::bind(directory.path().join("docker.sock")).unwrap();

        let socket = directory.path().join("weave.sock");
        let place = socket.to_str().unwrap().to_owned();
        let places = [(place.clone(), place.parse().unwrap())];
        let listening = ProxyListeners::bind(&places, Vec::new(), directory.path(), &docker)
            .await
            .unwrap();

        let (lifecycle, inbox) = LifecycleHandle::new();
        let seen = || ContainerAddress {
            mac: "02:00:00:00:00:01".to_owned(),
            address: "10.32.0.1".to_owned(),
            prefix_len: 12,
            ipv6: None,
        };
        let proxy = Arc::new(Proxy {
            docker,
            settings: RewriteSettings {
                dns: Some(DnsSettings {
                    address: None,
                    domain: "weave.local.".to_owned(),
                }),
                ..settings()
            },
            nameserver: Box::new(|| Box::pin(std::future::ready(settings().dns.unwrap().address))),
            lifecycle,
            find_address: Box::new(move |pid| {
                Box::pin(std::future::ready((pid == 4711).then(seen)))
            }),
        });

        let (stop, stopped) = oneshot::channel();
        let serving = tokio::spawn(proxy.serve(listening, None, async { drop(stopped.await) }));

        Self {
            _directory: directory,
            engine,
            socket,
            inbox,
            stop: Some(stop),
            serving,
        }
    }

    async fn expect_withdrawal(&mut self) {
        let event = self.inbox.recv().await.unwrap().event;
        assert!(
            matches!(event, TrackerEvent::CallWithdrawn { .. }),
            "{event:?}"
        );
    }

    async fn client(&self) -> UnixStream {
        UnixStream::connect(&self.socket).await.unwrap()
    }

    /// Accepts the next connection to the engine.
    async fn accept(&self) -> UnixStream {
        self.engine.accept().await.unwrap().0
    }

    /// Acts as the engine: reads one request, sends `answer`, and returns the request.
    async fn serve(&self, answer: &str) -> String {
        let mut stream = self.accept().await;
        let request = read_message(&mut stream).await;
        stream.write_all(answer.as_bytes()).await.unwrap();
        request
    }

    async fn end(mut self) {
        self.stop.take().unwrap().send(()).unwrap();
        self.serving.await.unwrap();
        assert!(!self.socket.exists());
    }
}

/// Reads exactly this text.
async fn expect(stream: &mut UnixStream, text: &str) {
    let mut got = vec![0; text.len()];
    stream.read_exact(&mut got).await.unwrap();
    assert_eq!(String::from_utf8_lossy(&got), text);
}

async fn read_head(stream: &mut UnixStream) -> String {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let byte = stream.read_u8().await;
        head.push(
            byte.unwrap_or_else(|e| panic!("{e} after {:?}", String::from_utf8_lossy(&head))),
        );
    }
    String::from_utf8(head).unwrap()
}

/// Reads a head, and a body by its length.
async fn read_message(stream: &mut UnixStream) -> String {
    let head = read_head(stream).await;
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("Content-Length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    stream.read_exact(&mut body).await.unwrap();
    head + &String::from_utf8(body).unwrap()
}

fn json(status: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    )
}

#[tokio::test]
async fn requests_and_responses_are_forwarded_byte_for_byte() {
    let fixture = Fixture::new().await;
    let mut client = fixture.client().await;
    for _ in 0..2 {
        // Two requests on one connection.
        let request = "POST /v1.41/build?t=a%2Fb&x=%7B%22a%22%7D HTTP/1.1\r\nHost: docker\r\nX-Registry-CONFIG: e30=\r\n\
                       x-a: 1\r\nX-A: 2\r\nContent-Length: 5\r\n\r\nhello";
        client.write_all(request.as_bytes()).await.unwrap();
        let mut engine = fixture.accept().await;
        expect(&mut engine, request).await;

        let answer = "HTTP/1.1 207 Whatever It Is\r\nApi-Version: 1.41\r\nDocker-EXPERIMENTAL: false\r\n\
                      Transfer-Encoding: chunked\r\n\r\n";
        engine.write_all(answer.as_bytes()).await.unwrap();
        // The head and each chunk are forwarded at once.
        expect(&mut client, answer).await;
        for _ in 0..2 {
            engine.write_all(b"3\r\nabc\r\n").await.unwrap();
            expect(&mut client, "3\r\nabc\r\n").await;
        }

        // More than 64 KiB in one chunk.
        let large = format!("20000\r\n{}\r\n0\r\n\r\n", "x".repeat(0x20000));
        engine.write_all(large.as_bytes()).await.unwrap();
        let (mut got, mut body) = (Vec::new(), 0);
        while !got.ends_with(b"\r\n0\r\n\r\n") {
            assert!(client.read_buf(&mut got).await.unwrap() > 0);
        }
        for line in String::from_utf8(got).unwrap().split("\r\n") {
            body += if line.starts_with('x') { line.len() } else { 0 };
        }
        assert_eq!(body, 0x20000);
    }

    fixture.end().await;
}

#[tokio::test]
async fn requests_of_old_clients_are_adapted() {
    let fixture = Fixture::new().await;
    let mut client = fixture.client().await;
    client
        .write_all(b"GET /info HTTP/1.1\r\nHost: /var/run/docker.sock\r\n\r\n")
        .await
        .unwrap();

    let got = fixture.serve(&json("200 OK", "{}")).await;
    assert_eq!(
        got,
        "GET /info HTTP/1.1\r\nHost:\r\nConnection: close\r\n\r\n"
    );
    expect(&mut client, "HTTP/1.1 200 OK\r\n").await;

    // Without keep-alive and chunks; the client has closed its sending side.
    let mut client = fixture.client().await;
    client
        .write_all(b"GET /info HTTP/1.0\r\n\r\n")
        .await
        .unwrap();
    client.shutdown().await.unwrap();

    let mut engine = fixture.accept().await;
    assert!(
        read_head(&mut engine)
            .await
            .starts_with("GET /info HTTP/1.0\r\n")
    );
    assert_eq!(
        engine.read(&mut [0]).await.unwrap(),
        0,
        "EOF reaches the engine"
    );

    engine
        .write_all(b"HTTP/1.0 200 OK\r\nContent-Type: application/json\r\n\r\n{\"a\":1}")
        .await
        .unwrap();
    drop(engine);
    let mut all = String::new();
    client.read_to_string(&mut all).await.unwrap();
    assert!(
        all.starts_with("HTTP/1.0 200 OK\r\n") && all.ends_with("\r\n\r\n{\"a\":1}"),
        "{all}"
    );

    // The client's EOF is forwarded after the request, never before.
    for _ in 0..20 {
        let mut client = fixture.client().await;
        let request = "POST /auth HTTP/1.1\r\nHost: docker\r\nContent-Length: 5\r\n\r\nhello";
        client.write_all(request.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();
        let mut engine = fixture.accept().await;
        let mut got = String::new();
        engine.read_to_string(&mut got).await.unwrap();
        assert_eq!(got, request);
    }

    // An absolute URI.
    let mut client = fixture.client().await;
    client
        .write_all(b"GET http://docker/info?x=1 HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await
        .unwrap();
    let got = fixture.serve(&json("200 OK", "{}")).await;
    assert_eq!(got, "GET /info?x=1 HTTP/1.1\r\nHost: docker\r\n\r\n");

    fixture.end().await;
}

#[tokio::test]
async fn a_disconnect_of_the_client_is_forwarded() {
    let fixture = Fixture::new().await;
    let mut client = fixture.client().await;
    client
        .write_all(b"GET /events HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await
        .unwrap();

    let mut engine = fixture.accept().await;
    read_head(&mut engine).await;
    engine
        .write_all(b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n")
        .await
        .unwrap();
    read_head(&mut client).await;

    drop(client);
    assert_eq!(engine.read(&mut [0]).await.unwrap(), 0);

    // Disconnect in the middle of a request body.
    let mut client = fixture.client().await;
    client
        .write_all(b"POST /load HTTP/1.1\r\nHost: docker\r\nContent-Length: 10\r\n\r\nabc")
        .await
        .unwrap();

    let mut engine = fixture.accept().await;
    let mut head = read_head(&mut engine).await.into_bytes();
    drop(client);
    engine.read_to_end(&mut head).await.unwrap();
    assert!(head.ends_with(b"\r\n\r\nabc"));

    fixture.end().await;
}

#[tokio::test]
async fn error_if_docker_does_not_listen() {
    let mut fixture = Fixture::new().await;
    // Replacing the listener closes the engine's socket.
    let nowhere = fixture.socket.with_file_name("none");
    fixture.engine = UnixListener::bind(&nowhere).unwrap();

    let mut client = fixture.client().await;
    client
        .write_all(b"GET /info HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await
        .unwrap();

    let head = read_head(&mut client).await;
    assert!(
        head.starts_with("HTTP/1.1 500 Internal Server Error\r\n"),
        "{head}"
    );
    assert!(
        head.contains("Content-Type: text/plain; charset=utf-8\r\n"),
        "{head}"
    );
    expect(&mut client, "Could not connect to target\n").await;

    fixture.end().await;
}

#[tokio::test]
async fn error_if_docker_closes_the_connection() {
    let fixture = Fixture::new().await;
    let mut client = fixture.client().await;
    client
        .write_all(b"GET /info HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await
        .unwrap();

    drop(fixture.accept().await);
    let head = read_head(&mut client).await;
    assert!(head.starts_with("HTTP/1.1 500 "), "{head}");
    expect(&mut client, "Could not make request to target: ").await;

    fixture.end().await;
}

#[tokio::test]
async fn hijacked_connections_carry_both_directions() {
    let fixture = Fixture::new().await;
    for (request, answer) in [
        (
            "POST /containers/a/attach?stream=1 HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: tcp\r\n\
             Content-Length: 0\r\n\r\n",
            "HTTP/1.1 101 UPGRADED\r\nContent-Type: application/vnd.docker.raw-stream\r\nConnection: Upgrade\r\n\
             Upgrade: tcp\r\n\r\n",
        ),
        (
            "POST /v1.12/exec/a/start HTTP/1.1\r\nHost: docker\r\nContent-Length: 2\r\n\r\n{}",
            "HTTP/1.1 200 OK\r\nContent-Type: application/vnd.docker.raw-stream\r\n\r\n",
        ),
        (
            "POST /session HTTP/1.1\r\nHost: docker\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n",
            "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: h2c\r\n\r\n",
        ),
    ] {
        let mut client = fixture.client().await;
        // Some clients do not wait for the response.
        client.write_all(request.as_bytes()).await.unwrap();
        client.write_all(b"early ").await.unwrap();

        let mut engine = fixture.accept().await;
        expect(&mut engine, request).await;

        engine.write_all(answer.as_bytes()).await.unwrap();
        engine.write_all(b"first").await.unwrap();
        expect(&mut client, answer).await;
        expect(&mut client, "first").await;
        expect(&mut engine, "early ").await;

        client.write_all(b"hello").await.unwrap();
        expect(&mut engine, "hello").await;

        // One direction ends, then the other.
        client.shutdown().await.unwrap();
        assert_eq!(engine.read(&mut [0]).await.unwrap(), 0, "{request}");
        engine.write_all(b"last").await.unwrap();
        drop(engine);
        let mut rest = String::new();
        client.read_to_string(&mut rest).await.unwrap();
        assert_eq!(rest, "last");
    }

    fixture.end().await;
}

#[tokio::test]
async fn requests_to_create_a_container_are_rewritten() {
    let fixture = Fixture::new().await;
    let create = async |body: &str| {
        let mut client = fixture.client().await;
        let length = body.len();
        let request = format!(
            "POST /v1.41/containers/create?name=web HTTP/1.1\r\nHost: docker\r\nContent-Type: application/json\r\n\
             Content-Length: {length}\r\n\r\n{body}"
        );
        client.write_all(request.as_bytes()).await.unwrap();
        client
    };

    let image = json(
        "200 OK",
        r#"{"Id":"sha256:0","Config":{"Entrypoint":["e"],"Cmd":["c"],"Env":null}}"#,
    );

    let mut client =
        create(r#"{"Image":"reg:5000/a b","Cmd":["x"],"Memory":9007199254740993}"#).await;
    assert!(
        fixture
            .serve(&image)
            .await
            .starts_with("GET /images/reg:5000/a%20b/json HTTP/1.1\r\n")
    );

    let sent = fixture.serve(&json("201 Created", r#"{"Id":"abc"}"#)).await;
    let (head, body) = sent.split_once("\r\n\r\n").unwrap();
    assert!(
        head.starts_with("POST /v1.41/containers/create?name=web HTTP/1.1\r\n"),
        "{head}"
    );
    assert_eq!(
        body,
        r#"{"Image":"reg:5000/a b","Cmd":["x"],"Memory":9007199254740993,"Entrypoint":["/w/w","e"],"Hostname":"web","Domainname":"weave.local","HostConfig":{"Memory":9007199254740993,"Binds":["/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["."]}}"#
    );

    assert!(
        read_head(&mut client)
            .await
            .starts_with("HTTP/1.1 201 Created\r\n")
    );
    expect(&mut client, r#"{"Id":"abc"}"#).await;

    // Forwarded byte for byte, without a request of the proxy to inspect the image.
    for body in [
        r#"{"Image":"i", "Env":["WEAVE_CIDR=none"] }"#,
        r#"{"HostConfig":{"NetworkMode":"host"}}"#,
        "no JSON",
        "[]",
        "",
    ] {
        let _client = create(body).await;
        let sent = fixture.serve(&json("201 Created", "{}")).await;
        assert_eq!(sent.split_once("\r\n\r\n").unwrap().1, body);
    }

    for (image, status, text) in [
        (
            json("404 Not Found", r#"{"message":"nope"}"#),
            "404 Not Found",
            "No such image: i\n",
        ),
        (
            json("500 Internal Server Error", r#"{"message":"broken"}"#),
            "500 Internal Server Error",
            "broken\n",
        ),
        (
            json("200 OK", r#"{"Id":"sha256:0","Config":null}"#),
            "500 Internal Server Error",
            "No command specified\n",
        ),
    ] {
        let mut client = create(r#"{"Image":"i"}"#).await;
        fixture.serve(&image).await;
        let head = read_head(&mut client).await;
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status}\r\n")),
            "{head}"
        );
        expect(&mut client, text).await;
    }

    let mut client = create(r#"{"Image":7}"#).await;
    read_head(&mut client).await;
    expect(
        &mut client,
        "Wrong type for Image field, expected string, but got number\n",
    )
    .await;

    fixture.end().await;
}

/// Inspection of a container whose command waits in `/w/w`.
fn waiting() -> String {
    let changes = serde_json::json!({
        "Config": {"Entrypoint": ["/w/w", "e"], "Hostname": "h"},
        "Mounts": [{"Destination": "/w", "RW": false}],
    });

    inspection(changes).to_string()
}

#[tokio::test]
async fn response_to_a_start_waits_for_the_attachment() {
    let mut fixture = Fixture::new().await;
    for (result, status) in [
        (Ok(()), "204 No Content"),
        (Err("for \"x\": no".to_owned()), "500 Internal Server Error"),
    ] {
        let mut client = fixture.client().await;
        client
            .write_all(
                b"POST /v1.41/containers/ab/start HTTP/1.1\r\nHost: docker\r\nContent-Length: 0\r\n\r\n",
            )
            .await
            .unwrap();

        assert!(
            fixture
                .serve(&json("200 OK", &waiting()))
                .await
                .starts_with("GET /containers/ab/json ")
        );
        fixture.serve("HTTP/1.1 204 No Content\r\n\r\n").await;

        let mut byte = [0];
        let mut answered = Box::pin(client.read(&mut byte));
        // The daemon attaches the container after Docker's event.
        let (_, reply) = fixture.inbox.recv().await.unwrap().reply.unwrap();
        let confirmation = fixture.inbox.recv().await.unwrap().event;
        assert!(matches!(
            confirmation,
            TrackerEvent::ProxyStartConfirmed { .. }
        ));
        assert!(futures_util::poll!(answered.as_mut()).is_pending());
        drop(answered);

        reply.send(CallAnswer::Attachment(result.clone())).unwrap();
        fixture.expect_withdrawal().await;
        let head = read_head(&mut client).await;
        assert!(
            head.starts_with(&format!("HTTP/1.1 {status}\r\n")),
            "{head}"
        );
        if let Err(text) = result {
            expect(&mut client, &format!("{text}\n")).await;
        }
    }

    // No attachment is expected if Docker refuses the start.
    let mut client = fixture.client().await;
    client
        .write_all(b"POST /containers/ab/restart HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await
        .unwrap();
    fixture.serve(&json("200 OK", &waiting())).await;
    fixture.serve("HTTP/1.1 304 Not Modified\r\n\r\n").await;
    assert!(read_head(&mut client).await.starts_with("HTTP/1.1 304 "));
    fixture.inbox.recv().await.unwrap();
    fixture.expect_withdrawal().await;

    let mut client = fixture.client().await;
    client
        .write_all(b"POST /containers/ab/start HTTP/1.1\r\nHost: docker\r\n\r\n")
        .await
        .unwrap();
    fixture.serve(&json("404 Not Found", "{}")).await;
    assert!(read_head(&mut client).await.starts_with("HTTP/1.1 404 "));
    expect(&mut client, "No such container: ab\n").await;

    fixture.end().await;
}

#[tokio::test]
async fn bodies_of_starts_and_execs_are_rewritten() {
    let fixture = Fixture::new().await;
    let own = &inspection(serde_json::json!({"Config": {"Entrypoint": ["e"]}})).to_string();
    for (path, kind, container, body, expected) in [
        (
            "start",
            "application/json",
            own,
            r#"{"HostConfig":{}}"#,
            None,
        ),
        (
            "start",
            "text/plain",
            &waiting(),
            r#"{"HostConfig":{}}"#,
            None,
        ),
        ("start", "application/json", &waiting(), "null", None),
        ("start", "application/json", &waiting(), "{}", None),
        (
            "start",
            "application/json",
            &waiting(),
            r#"{"HostConfig":{}}"#,
            Some(
                r#"{"HostConfig":{"Binds":["/vols/w:/w:ro"],"Dns":["172.17.0.1"],"DnsSearch":["."]}}"#,
            ),
        ),
        ("exec", "application/json", own, r#"{"Cmd":["ls"]}"#, None),
        (
            "exec",
            "application/json",
            &waiting(),
            r#"{"Cmd":["ls"]}"#,
            Some(r#"{"Cmd":["/w/w","ls"]}"#),
        ),
    ] {
        let mut client = fixture.client().await;
        let request = format!(
            "POST /containers/ab/{path} HTTP/1.1\r\nHost: docker\r\nContent-Type: {kind}\r\nContent-Length: {}\r\n\r\n\
             {body}",
            body.len()
        );
        client.write_all(request.as_bytes()).await.unwrap();

        fixture.serve(&json("200 OK", container)).await;
        let sent = fixture.serve(&json("409 Conflict", "{}")).await;
        assert_eq!(
            sent.split_once("\r\n\r\n").unwrap().1,
            expected.unwrap_or(body),
            "{path} {body}"
        );
        assert!(read_head(&mut client).await.starts_with("HTTP/1.1 409 "));
    }

    fixture.end().await;
}

#[tokio::test]
async fn inspection_shows_the_weave_address() {
    let mut fixture = Fixture::new().await;
    // With the inbox closed, the proxy doesn't wait for the task that follows the containers.
    fixture.inbox.close();

    let ours = r#"{"Id":"abc","State":{"Pid":4711},"NetworkSettings":{}}"#;
    let other = r#"{"Id":"abc", "State":{"Pid":4712},"NetworkSettings":{}}"#;
    for (answer, expected) in [
        (
            json("200 OK", ours),
            r#"{"Id":"abc","State":{"Pid":4711},"NetworkSettings":{"MacAddress":"02:00:00:00:00:01","IPAddress":"10.32.0.1","IPPrefixLen":12}}"#,
        ),
        (json("200 OK", other), other),
        (json("200 OK", "no JSON"), "no JSON"),
        (json("404 Not Found", ours), ours),
        (
            format!(
                "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n{other}\r\n0\r\n\r\n",
                other.len()
            ),
            other,
        ),
    ] {
        let mut client = fixture.client().await;
        client
            .write_all(b"GET /v1.41/containers/ab/json HTTP/1.1\r\nHost: docker\r\n\r\n")
            .await
            .unwrap();

        fixture.serve(&answer).await;
        let got = read_message(&mut client).await;
        let (head, body) = got.split_once("\r\n\r\n").unwrap();
        assert_eq!(body, expected);
        assert!(!head.contains("chunked"), "{head}");
    }

    fixture.end().await;
}
