//! Tests over real sockets, which compare responses with those of Weave Net.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::oneshot;
use weave_api_types::Report;
use weave_api_types::v1::cluster::Secret;
use weave_compat::status::{PageLayout, StatusPage};
use weave_http::{Listener, serve};
use weave_ipam::mode::InitMode;
use weave_membership::passwords::Passwords;
use weave_mesh::crypto::Password;
use weave_node::ReportDetail;
use weave_testkit::golden;

use super::*;
use crate::for_tests::{self, ENDED, bare_config, config, router, router_with, start};

const TIMEOUT: Duration = Duration::from_secs(20);

struct TestHttpServer {
    socket: PathBuf,
    _directory: tempfile::TempDir,
    stop: oneshot::Sender<()>,
    task: tokio::task::JoinHandle<()>,
}

async fn server(router: Router) -> TestHttpServer {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("control.sock");
    let listener = Listener::bind(socket.to_str().unwrap())
        .await
        .unwrap()
        .unwrap();
    let (stop, stopped) = oneshot::channel();
    let task = tokio::spawn(serve(listener, router, async {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the test does not depend on the result"
        )]
        let _ = stopped.await;
    }));
    TestHttpServer {
        socket,
        _directory: directory,
        stop,
        task,
    }
}

#[derive(Debug, PartialEq)]
struct ParsedHttpResponse {
    status: u16,
    headers: BTreeMap<String, String>,
    body: String,
}

impl ParsedHttpResponse {
    /// Parses a response without the parts that may differ: the date, the connection headers, and
    /// hints for status 405.
    fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\n\n").unwrap_or((text.trim_end(), ""));
        let mut lines = head.lines();
        let status = lines
            .next()
            .unwrap()
            .split(' ')
            .nth(1)
            .unwrap()
            .parse()
            .unwrap();

        let mut headers: BTreeMap<String, String> = lines
            .map(|l| l.split_once(": ").unwrap())
            .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
            .collect();
        for name in ["date", "connection", "allow"] {
            headers.remove(name);
        }
        let length = headers
            .remove("content-length")
            .map_or(0, |l| l.parse().unwrap());

        Self {
            status,
            headers,
            body: body
                .get(..length)
                .unwrap_or_else(|| panic!("short: {text:?}"))
                .to_owned(),
        }
    }
}

async fn ask_on(
    mut stream: impl tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
    request: &str,
) -> ParsedHttpResponse {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut text = String::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut text))
        .await
        .unwrap()
        .unwrap();
    ParsedHttpResponse::parse(&text.replace("\r\n", "\n"))
}

async fn ask(
    server: &TestHttpServer,
    method: &str,
    path: &str,
    headers: &str,
    body: &str,
) -> ParsedHttpResponse {
    let stream = UnixStream::connect(&server.socket).await.unwrap();
    let length = body.len();
    let request = format!(
        "{method} {path} HTTP/1.1\r\nHost: weave\r\nConnection: close\r\n{headers}Content-Length: {length}\r\n\r\n{body}"
    );
    ask_on(stream, &request).await
}

const FORM: &str = "Content-Type: application/x-www-form-urlencoded\r\n";

fn recorded() -> Report {
    golden::report("04-three-dns.h1")
}

/// Returns the body of a successful response.
async fn get(server: &TestHttpServer, path: &str) -> String {
    let answer = ask(server, "GET", path, "Accept: application/json\r\n", "").await;
    assert_eq!(answer.status, 200, "{path}");
    answer.body
}

/// Starts a node whose address ring never comes into being, so that requests for addresses wait.
fn without_ring() -> ControlRouteState {
    let mut config = config();
    config.addresses.as_mut().unwrap().init = InitMode::Observer;
    start(config)
}

/// Returns the current report of a node.
async fn report_of(control: &ControlRouteState) -> Report {
    control.node.report(ReportDetail::All).await.unwrap().report
}

/// Waits until this number of requests for addresses is pending.
async fn wait_for_pending(control: &ControlRouteState, count: usize) {
    let reached = async {
        while report_of(control)
            .await
            .ipam
            .unwrap()
            .pending_allocates
            .len()
            != count
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, reached).await.unwrap();
}

#[tokio::test]
async fn responses_match_weave_net() {
    let server = server(router_with(recorded())).await;
    let text = golden::text("05-http-codes.txt").replace("\r\n", "\n");
    let mut asked = 0;

    for record in text.split("\n### ") {
        let (request, answer) = record.trim_start_matches("### ").split_once('\n').unwrap();
        let (method, rest) = request.split_once(' ').unwrap();
        let (path, options) = rest.split_once(' ').unwrap_or((rest, ""));
        if options.contains("invalid") {
            continue; // the text of a resolver's error is the resolver's own
        }

        // These need a host or other peers; the end-to-end tests cover them.
        let needs_cluster = ["/expose/", "/peer/", "/10.44.0.0/"]
            .iter()
            .any(|part| path.contains(part));
        if needs_cluster || (path == "/name" && !options.is_empty()) {
            continue;
        }

        let form: Vec<&str> = options
            .split("--data-urlencode ")
            .skip(1)
            .map(str::trim)
            .collect();
        let headers = match options.strip_prefix("-H ") {
            Some(header) => format!("{header}\r\n"),
            None if form.is_empty() => String::new(),
            None => FORM.to_owned(),
        };
        let ours = ask(&server, method, path, &headers, &form.join("&")).await;

        // Weave Net lists owners in random order.
        let [first, second] = [("c1", 1), ("x1", 2)]
            .map(|(id, host)| format!(r#"{{"containerid":"{id}","addrs":["10.32.0.{host}/12"]}}"#));
        let answer = answer.replace(&format!("{second},{first}"), &format!("{first},{second}"));
        assert_eq!(ours, ParsedHttpResponse::parse(&answer), "{request}");
        asked += 1;
    }

    assert_eq!(asked, 42);
}

#[tokio::test]
async fn new_password_arrives_byte_for_byte() {
    let passwords = Some(Passwords {
        current: Password::new(b"a&b=%20\n".to_vec()),
        previous: None,
    });
    let control = start(weave_node::Config {
        passwords,
        ..config()
    });
    let server = server(router(&control)).await;

    let change =
        |password: &[u8]| serde_json::json!({"password": Secret::new(password)}).to_string();
    for (path, body, status, is_changing) in [
        ("/v1/password/change", change(b"a&b=%20\n"), 200, false),
        ("/v1/password/change", change(b"a&b=%20"), 200, true),
        ("/v1/password/finish", "{}".to_owned(), 200, false),
        ("/v1/password/change", change(b""), 400, false),
    ] {
        assert_eq!(ask(&server, "POST", path, "", &body).await.status, status);
        let change = report_of(&control).await.router.password_change;
        assert_eq!(change.is_some(), is_changing, "{path} {body:?}");
    }
}

#[tokio::test]
async fn a_host_that_can_create_the_ring_is_ready() {
    for (hosts, status) in [(None, 200), (Some(3), ErrorCode::NotReady.status())] {
        let mut config = config();
        config.addresses.as_mut().unwrap().init = InitMode::Consensus(hosts);
        let control = start(config);
        let server = server(router(&control)).await;
        let answer = ask(&server, "GET", "/v1/ready", "", "").await;
        assert_eq!(answer.status, status, "{answer:?}");
        // A ring would keep this host from joining another cluster.
        assert!(report_of(&control).await.ipam.unwrap().entries.is_empty());
    }
}

#[tokio::test]
async fn errors_under_v1_are_json_with_a_code() {
    use ErrorCode::{
        Forbidden, InvalidRequest, MethodNotAllowed, NotFound, NotReady, Rejected, TooLarge,
    };
    let server = server(router(&without_ring())).await;
    let lock = "/v1/cluster/lock";
    let large = " ".repeat((64 << 10) + 1);
    for (method, path, headers, body, code) in [
        ("GET", "/v1", "", "", NotFound),
        ("POST", "/v1/nothing", "", "", NotFound),
        ("GET", "/v1/ready", "", "", NotReady),
        ("GET", "/v1/ready", "Origin: null\r\n", "", Forbidden),
        ("GET", lock, "", "", MethodNotAllowed),
        ("POST", lock, "", "{", InvalidRequest),
        ("POST", lock, "", "[true]", InvalidRequest),
        ("POST", lock, "", r#"{"force":"hunter2"}"#, InvalidRequest),
        ("POST", lock, "", &large, TooLarge),
        ("POST", lock, "", "{}", Rejected),
    ] {
        let answer = ask(&server, method, path, headers, body).await;
        let error: weave_api_types::v1::Error = serde_json::from_str(&answer.body).unwrap();
        assert_eq!(
            (answer.status, error.code),
            (code.status(), code),
            "{error}"
        );
        assert_eq!(answer.headers["content-type"], "application/json");
        assert!(!error.message.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn names_are_registered_and_removed() {
    let server = server(router(&start(config()))).await;
    for (method, path, status, live) in [
        (
            "PUT",
            "/name/c1/10.32.0.1?fqdn=a.weave.local&check-alive=true",
            204,
            1,
        ),
        (
            "PUT",
            "/name/ended/10.32.0.9?fqdn=a.weave.local&check-alive=true",
            204,
            1,
        ),
        ("PUT", "/name/c1/10.32.0.1?fqdn=b.weave.local", 204, 2),
        ("PUT", "/name/c2/10.32.0.2?fqdn=a.weave.local", 204, 3),
        ("PUT", "/name/c3/10.32.0.3?fqdn=c.weave.local", 204, 4),
        (
            "PUT",
            "/name/weave:extern/10.0.0.1?fqdn=d.weave.local",
            204,
            5,
        ),
        ("DELETE", "/name/c1/10.32.0.1?fqdn=a", 204, 4),
        ("DELETE", "/name/weave:extern/bad", 400, 4),
        ("DELETE", "/name/weave:extern", 204, 3),
        ("DELETE", "/name?fqdn=a", 204, 2),
        ("DELETE", "/name?fqdn=", 204, 0),
    ] {
        assert_eq!(
            ask(&server, method, path, "", "").await.status,
            status,
            "{path}"
        );
        assert_eq!(
            get(&server, "/name")
                .await
                .matches("\"Tombstone\":0")
                .count(),
            live,
            "{path}"
        );
    }

    let entry = r#"{"ContainerID":"c3","Origin":1,"Addr":"10.32.0.3","Hostname":"c.weave.local.","Version":1,"#;
    assert!(get(&server, "/name").await.contains(entry));
    assert_eq!(get(&server, "/dns-address-port").await, "172.17.0.1:53");
}

#[tokio::test]
async fn parameters_come_from_query_and_form() {
    let control = start(config());
    let server = server(router(&control)).await;
    let targets = async || report_of(&control).await.router.targets;

    ask(
        &server,
        "POST",
        "/connect?peer=replaced",
        "",
        "peer=not-a-form",
    )
    .await;
    assert_eq!(targets().await, ["replaced"]);

    let answer = ask(
        &server,
        "POST",
        "/connect?peer=c",
        FORM,
        "peer=a&replace=true&peer=b%3A1",
    )
    .await;
    assert_eq!((answer.status, answer.body.as_str()), (200, ""));
    assert_eq!(targets().await, ["a", "b:1", "c"]);

    ask(&server, "POST", "/ip/a%2Fb?check-alive=true", "", "").await;
    assert!(get(&server, "/ip").await.contains(r#""containerid":"a/b""#));

    let ended = ask(
        &server,
        "PUT",
        &format!("/ip/{ENDED}/10.32.0.7/12"),
        FORM,
        "check-alive=true",
    )
    .await;
    assert_eq!((ended.status, ended.body.as_str()), (200, "cancelled"));
}

#[tokio::test]
async fn errors_have_their_status() {
    let server = server(router_with(recorded())).await;
    let answer = ask(&server, "POST", "/connect", FORM, "peer=a:x&peer=b:y").await;
    assert_eq!(
        (answer.status, answer.body.lines().count()),
        (400, 2),
        "{}",
        answer.body
    );

    let answer = ask(&server, "POST", "/connect", FORM, &"peer=x&".repeat(20_000)).await;
    assert_eq!(answer.status, 413);

    let answer = ask(&server, "PUT", "/status", "", "").await;
    assert_eq!((answer.status, answer.body.as_str()), (405, ""));
    for path in ["/status", "/report", "/metrics", "/ring", "/domain"] {
        let answer = ask(&server, "HEAD", path, "", "").await;
        assert_eq!((answer.status, answer.body.as_str()), (405, ""), "{path}");
    }
}

#[tokio::test]
async fn report_is_json_or_formatted() {
    let server = server(router_with(recorded())).await;
    let json = ask(
        &server,
        "GET",
        "/report",
        "Accept: application/json\r\n",
        "",
    )
    .await;
    assert_eq!(json.body, golden::text("04-three-dns.h1.report.json"));
    assert_eq!(json.headers["content-type"], "application/json");

    let other = ask(
        &server,
        "GET",
        "/report",
        "Accept: application/json, */*\r\n",
        "",
    )
    .await;
    assert_eq!(other.status, 400);

    let text = ask(
        &server,
        "GET",
        "/report?format=%7B%7Blen+.DNS.Entries%7D%7D%0A",
        "",
        "",
    )
    .await;
    assert_eq!((text.status, text.body.as_str()), (200, "3\n"));

    let two = ask(&server, "GET", "/report?format=a&format=b", "", "").await;
    assert_eq!(
        (two.status, two.body.as_str()),
        (400, "error: must supply one format parameter\n")
    );
}

#[tokio::test]
async fn routes_of_disabled_components_do_not_exist() {
    let server = server(router(&start(bare_config()))).await;
    for (method, path) in [
        ("GET", "/ip"),
        ("POST", "/ip/c"),
        ("GET", "/ring"),
        ("GET", "/ipinfo/defaultsubnet"),
        ("GET", "/ipinfo/tracker"),
        ("GET", "/name"),
        ("PUT", "/name/c/10.32.0.1"),
        ("GET", "/domain"),
        ("GET", "/dns-address"),
    ] {
        let answer = ask(&server, method, path, "", "").await;
        assert_eq!(
            (answer.status, answer.body.as_str()),
            (404, "404 page not found\n"),
            "{path}"
        );
        assert_eq!(answer.headers["x-content-type-options"], "nosniff");
    }

    let page = ask(&server, "GET", "/status/ipam", "", "").await;
    assert_eq!(
        (page.status, page.body.as_str()),
        (500, "error during template execution\n")
    );
    assert_eq!(ask(&server, "GET", "/metrics", "", "").await.status, 200);
    let gone = ask(&server, "DELETE", "/peer/host2", "", "").await;
    assert_eq!((gone.status, gone.body.as_str()), (200, ""));
}

#[tokio::test]
async fn an_empty_list_of_owners_is_null() {
    let server = server(router(&start(config()))).await;
    let answer = ask(&server, "GET", "/ip", "", "").await;
    assert_eq!(answer.body, "{\"owned\":null}\n");
}

#[tokio::test]
async fn not_ready_is_503_with_the_body() {
    let health = for_tests::recorded(recorded());
    let status = &health.status;
    status.is_ready.store(false, Ordering::SeqCst);
    let server = server(status_router(health.clone())).await;

    for page in ["", "/targets", "/connections", "/peers", "/ipam"] {
        let early = ask(&server, "GET", &format!("/status{page}"), "", "").await;
        status.is_ready.store(true, Ordering::SeqCst);
        let late = ask(&server, "GET", &format!("/status{page}"), "", "").await;
        status.is_ready.store(false, Ordering::SeqCst);
        assert_eq!((early.status, late.status), (503, 200));
        assert_eq!(early.body, late.body);
    }

    assert_eq!(
        ask(&server, "GET", "/report?format=x", "", "").await.status,
        200
    );
}

#[tokio::test]
async fn status_and_metrics_listeners_have_fewer_routes() {
    let status = server(status_router(for_tests::recorded(recorded()))).await;
    let metrics = server(metrics_router(for_tests::recorded(recorded()).status)).await;
    assert_eq!(
        ask(&status, "POST", "/connect", FORM, "peer=a")
            .await
            .status,
        404
    );
    assert_eq!(ask(&status, "GET", "/ip", "", "").await.status, 404);
    assert_eq!(ask(&status, "GET", "/metrics", "", "").await.status, 200);
    assert_eq!(ask(&metrics, "GET", "/status", "", "").await.status, 404);
    let answer = ask(&metrics, "GET", "/metrics", "", "").await;
    assert_eq!(
        answer.headers["content-type"],
        "text/plain; version=0.0.4; charset=utf-8"
    );
}

#[tokio::test]
async fn a_disconnect_cancels_the_request() {
    let control = without_ring();
    let server = server(router(&control)).await;

    let mut stream = UnixStream::connect(&server.socket).await.unwrap();
    stream
        .write_all(b"POST /ip/forever HTTP/1.1\r\nHost: weave\r\n\r\n")
        .await
        .unwrap();
    wait_for_pending(&control, 1).await;

    drop(stream);
    wait_for_pending(&control, 0).await;
}

#[tokio::test]
async fn a_pending_request_may_end_after_the_stop_signal() {
    let control = without_ring();
    let server = server(router(&control)).await;

    let stream = UnixStream::connect(&server.socket).await.unwrap();
    let asked = tokio::spawn(ask_on(
        stream,
        "POST /ip/forever HTTP/1.1\r\nHost: weave\r\n\r\n",
    ));
    wait_for_pending(&control, 1).await;

    server.stop.send(()).unwrap();
    control
        .node
        .tell(weave_node::NodeInput::Stop {
            will_restart: false,
        })
        .await;

    assert_eq!(asked.await.unwrap().body, "cancelled");
    tokio::time::timeout(TIMEOUT, server.task)
        .await
        .unwrap()
        .unwrap();
    assert!(UnixStream::connect(&server.socket).await.is_err());
}

#[tokio::test]
async fn unix_socket_replaces_a_stale_one() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("control.sock");
    let name = path.to_str().unwrap();

    // Left over by a killed daemon.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    let listener = Listener::bind(name).await.unwrap().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    let task = tokio::spawn(serve(listener, router_with(recorded()), async {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the test does not depend on the result"
        )]
        let _ = stopped.await;
    }));

    let stream = UnixStream::connect(&path).await.unwrap();
    let request = "GET /ipinfo/defaultsubnet HTTP/1.1\r\nHost: weave\r\nConnection: close\r\n\r\n";
    assert_eq!(ask_on(stream, request).await.body, "10.32.0.0/12");

    stop.send(()).unwrap();
    tokio::time::timeout(TIMEOUT, task).await.unwrap().unwrap();
    assert!(!path.exists());

    std::fs::write(&path, "precious").unwrap();
    assert!(Listener::bind(name).await.is_err());
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
}

#[tokio::test]
async fn invalid_addresses_fail_and_blank_ones_are_ignored() {
    assert!(Listener::bind(" ").await.unwrap().is_none());
    let taken = Listener::bind("127.0.0.1:0").await.unwrap().unwrap();
    let addr = taken.local_addr().unwrap().to_string();
    let error = Listener::bind(&addr).await.unwrap_err().to_string();
    assert!(
        error.starts_with(&format!(
            "Unable to create http listener socket: listen {addr}: "
        )),
        "{error}"
    );
}

#[tokio::test]
async fn status_pages_are_json_or_aligned() {
    let server = server(router_with(recorded())).await;
    let json = "Accept: application/json\r\n";
    let report = golden::report("04-three-dns.h1");
    for (path, page) in StatusPage::ALL {
        let answer = ask(&server, "GET", path, json, "").await;
        assert_eq!(answer.status, 200, "{path}");
        assert_eq!(answer.headers["content-type"], "application/json");
        let value: serde_json::Value = serde_json::from_str(&answer.body).unwrap();
        assert_eq!(Some(value), page.json(&report), "{path}");

        let aligned = ask(&server, "GET", &format!("{path}?aligned=true"), "", "").await;
        assert_eq!(
            Some(aligned.body),
            page.render(&report, PageLayout::Aligned),
            "{path}"
        );

        let other = ask(
            &server,
            "GET",
            path,
            "Accept: application/json, */*\r\n",
            "",
        )
        .await;
        assert_eq!(
            Some(other.body),
            page.render(&report, PageLayout::Fixed),
            "{path}"
        );
    }

    let server = self::server(router(&start(bare_config()))).await;
    let off = ask(&server, "GET", "/status/ipam", json, "").await;
    assert_eq!(
        (off.status, off.body.as_str()),
        (500, "error during template execution\n")
    );
}

#[tokio::test]
async fn requests_of_web_pages_are_refused() {
    let server = server(router(&start(config()))).await;
    let refused = (403, "web pages may not use this interface\n");
    for (method, path, headers) in [
        ("POST", "/connect?peer=a", "Origin: http://evil.example\r\n"),
        ("POST", "/forget", "Origin: null\r\n"),
        (
            "GET",
            "/report?format=x",
            "Origin: http://127.0.0.1:6784\r\n",
        ),
    ] {
        let answer = ask(&server, method, path, headers, "").await;
        assert_eq!((answer.status, answer.body.as_str()), refused, "{headers}");
    }

    // DNS rebinding: the page's own domain name resolves to the loopback address.
    let listener = Listener::bind("127.0.0.1:0").await.unwrap().unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(serve(
        listener,
        router(&start(config())),
        std::future::pending(),
    ));
    let stream = TcpStream::connect(address).await.unwrap();
    let request = "GET /status HTTP/1.1\r\nHost: evil.example:6784\r\nConnection: close\r\n\r\n";
    let answer = ask_on(stream, request).await;
    assert_eq!((answer.status, answer.body.as_str()), refused);
    assert_eq!(get(&server, "/status/targets").await, "[]\n");
}
