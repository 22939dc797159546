//! Parsing and resolution of the peers that a user names.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};

use weave_node_handle::peer_names::{ParsedPeers, resolve, resolve_again};
use weave_transport as transport;

/// Restricts the tests of `localhost` to IPv4: the name may have both families.
const LOCAL: Option<IpAddr> = Some(IpAddr::V4(Ipv4Addr::LOCALHOST));

#[tokio::test]
async fn the_address_that_answers_is_chosen() {
    let [v4, v6] = ["127.0.0.1", "::1"].map(|text| text.parse::<IpAddr>().unwrap());
    let listener = transport::listen(Some(v4), 0).unwrap();
    let port = listener.local_addr().unwrap().port();

    let text = "127.0.0.9,127.0.0.1,::1";
    let first = ParsedPeers::new(&[text.to_owned()], port).known.remove(0);
    assert_eq!(first.addr, SocketAddr::from(([127, 0, 0, 9], port)));

    let moved = resolve_again(text, first.addr, port, None).await.unwrap();
    assert_eq!((moved.text.as_str(), moved.addr.ip()), (text, v4));

    // A machine may have IPv6 turned off.
    if TcpListener::bind((v6, 0)).is_ok() {
        let _ipv6 = transport::listen(Some(v6), port).unwrap();
        let peer = resolve(text, port, None).await.unwrap();
        assert_eq!(peer.addr.ip(), v6, "IPv6 comes first");
        let again = resolve_again(text, moved.addr, port, None).await;
        assert_eq!(again, None, "an address that answers is kept");
    }
}

#[tokio::test]
async fn a_changed_address_is_detected() {
    let here = SocketAddr::from(([127, 0, 0, 1], 6783));
    let gone = SocketAddr::from(([127, 0, 0, 99], 6783));
    assert_eq!(resolve_again("localhost", here, 6783, LOCAL).await, None);
    assert_eq!(resolve_again("127.0.0.99", gone, 6783, LOCAL).await, None);
    assert_eq!(
        resolve_again("no.such.host.invalid", gone, 6783, LOCAL).await,
        None
    );

    let peer = resolve_again("localhost:7000", gone, 6783, LOCAL).await;
    let at = SocketAddr::from(([127, 0, 0, 1], 7000));
    assert_eq!(
        peer.map(|p| (p.text, p.addr)),
        Some(("localhost:7000".to_owned(), at))
    );
}

#[tokio::test]
async fn an_unknown_host_name_is_an_error() {
    let error = resolve("no.such.host.invalid:7000", 6783, None).await;
    let expected = "cannot resolve peer \"no.such.host.invalid\": ";
    assert!(
        error
            .as_ref()
            .is_err_and(|error| error.to_string().starts_with(expected)),
        "{error:?}"
    );

    assert!(
        resolve("localhost", 6783, None)
            .await
            .is_ok_and(|p| p.addr.port() == 6783)
    );
}

#[tokio::test]
async fn host_and_port_are_parsed() {
    // The loopback interface has the index 1 in every network namespace.
    for (text, expected) in [
        ("10.0.0.1", "10.0.0.1:6783"),
        ("10.0.0.1:7783", "10.0.0.1:7783"),
        ("[fd00::1]:7783", "[fd00::1]:7783"),
        ("fe80::1%lo", "[fe80::1%1]:6783"),
        ("[fe80::1%lo]:7783", "[fe80::1%1]:7783"),
    ] {
        let peer = resolve(text, 6783, None).await.unwrap();
        assert_eq!(peer.addr.to_string(), expected);
    }

    for invalid in ["", ":6783", "host:port", "host:70000", "a b", "[fd00::1"] {
        let error = resolve(invalid, 6783, None).await.unwrap_err().to_string();
        assert!(
            error.contains("should be host[:port]"),
            "{invalid}: {error}"
        );
    }

    let error = resolve("a:b:c", 6783, None).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "address a:b:c:0: too many colons in address"
    );
}

#[test]
fn peers_are_classified_without_dns_queries() {
    let texts = [
        "10.0.0.1",
        "two.test:7000",
        "fd00::1",
        "[fd00::2]:7000",
        "::ffff:10.0.0.3",
        "fe80::1",
        "a b",
    ];
    let parsed = ParsedPeers::new(&texts.map(str::to_owned), 6783);

    let known: Vec<String> = parsed
        .known
        .iter()
        .map(|peer| peer.addr.to_string())
        .collect();
    let expected = [
        "10.0.0.1:6783",
        "[fd00::1]:6783",
        "[fd00::2]:7000",
        "10.0.0.3:6783",
    ];
    assert_eq!(known, expected);
    assert_eq!(parsed.names, ["two.test:7000"]);

    let error_contains = |at: usize, part: &str| {
        parsed
            .errors
            .get(at)
            .is_some_and(|line| line.contains(part))
    };
    assert!(error_contains(0, "link-local") && error_contains(1, "host[:port]"));
}
