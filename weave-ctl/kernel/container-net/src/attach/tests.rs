//! Tests of attaching, detaching and listing containers in real network namespaces.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddrV4, TcpListener, TcpStream};

use socket2::{Domain, Protocol, Socket, Type};
use weave_host_net::bridge::{BridgeConfig, ensure};
use weave_net_testkit::{Sleeper, ip, ip_link, new_host, new_netns, sysctl, with_own_run};
use weave_types::address::Cidr;
use weave_types::ipv6_range::Ipv6Range;

use super::*;
use crate::container::resolve;
use crate::detach::remove_addresses;
use crate::ps;
use crate::range_change::RangeChange;

const MTU: u32 = 1376;

async fn host() -> Netlink {
    let nl = new_host().await;
    let config = BridgeConfig {
        name: "weave".to_owned(),
        mac: [0x7a, 0x9f, 0x31, 0xc2, 0x4d, 0x18],
        mtu: MTU,
        ipv6: None,
    };
    ensure(&nl, &config).await.unwrap();
    nl
}

fn cidrs(texts: &[&str]) -> Vec<Cidr> {
    texts.iter().map(|t| t.parse().unwrap()).collect()
}

fn addresses(texts: &[&str]) -> Vec<IpNetwork> {
    texts.iter().map(|t| t.parse().unwrap()).collect()
}

fn request<'a>(ns: &'a Netns, port: &'a str, addrs: &[&str]) -> AttachRequest<'a> {
    AttachRequest {
        sources: Sources::None,
        ns,
        port,
        interface: Interface::default(),
        addrs: addresses(addrs),
        has_ipv6: true,
        bridge: "weave",
        multicast_route: true,
    }
}

/// Attaches as the daemon does, but without rules. Returns the MAC address in the port's alias.
async fn attach(nl: &Netlink, request: &AttachRequest<'_>) -> Result<Mac, NetError> {
    let pair = prepare(nl, request).await?;
    ip(nl.ns(), &format!("link set {} up", request.port)).await;
    pair.configure().await?;

    Ok(nl.link(request.port).await?.identity().unwrap().mac)
}

/// Removes addresses from the interface behind `vethwepl1`.
async fn detach(nl: &Netlink, ns: &Netns, gone: &[&str]) {
    let port = nl.link("vethwepl1").await.unwrap();
    let gone = addresses(gone);
    let mut identity = port.identity().unwrap();
    identity
        .addrs
        .retain(|own| gone.iter().all(|removed| removed.ip() != *own));

    remove_addresses(nl, &port, Some(ns), &identity, &gone)
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_attached_container_is_configured_as_specified() {
    let nl = host().await;
    let ns = new_netns();
    let request = request(&ns, "vethwepl1234567", &["10.32.0.1/12", "10.2.1.5/24"]);

    let first = attach(&nl, &request).await.unwrap();
    let again = attach(&nl, &request).await.unwrap();
    assert_eq!(again, first);

    let inside = ip_link(&ns, "ethwe").await;
    assert_eq!(inside["mtu"], MTU);
    assert_eq!(inside["gso_max_size"], pair::GUEST_GSO_MAX);
    assert!(inside["flags"].as_array().unwrap().contains(&"UP".into()));
    assert_eq!(inside["address"], weave_netlink::mac_text(first));
    let addresses = ip(&ns, "addr show ethwe").await;
    assert!(addresses.contains("10.32.0.1/12") && addresses.contains("10.2.1.5/24"));
    let route = ip(&ns, "route show 224.0.0.0/4").await;
    assert_eq!(route.trim(), "224.0.0.0/4 dev ethwe scope link");
    assert_eq!(sysctl(&ns, "net/ipv4/neigh/ethwe/ucast_solicit").await, "1");
    assert_eq!(
        sysctl(&ns, "net/ipv4/neigh/ethwe/base_reachable_time_ms").await,
        "5000"
    );
    assert_eq!(sysctl(&ns, "net/ipv6/conf/ethwe/accept_ra").await, "0");

    let outside = ip_link(nl.ns(), "vethwepl1234567").await;
    assert_eq!(outside["mtu"], 65535, "the host end must accept any size");
    assert_eq!(outside["master"], "weave");
    assert_eq!(outside["linkinfo"]["info_slave_data"]["hairpin"], true);
    assert_eq!(
        sysctl(nl.ns(), "net/ipv6/conf/vethwepl1234567/accept_ra").await,
        "0"
    );
    assert_eq!(ip_link(nl.ns(), "weave").await["mtu"], MTU);
}

#[tokio::test]
#[ignore = "needs root"]
async fn options_are_applied() {
    let nl = host().await;
    let ns = new_netns();
    let custom = AttachRequest {
        interface: Interface {
            name: "eth0".to_owned(),
            mtu: 1400,
            hairpin: false,
            ..Interface::default()
        },
        multicast_route: false,
        ..request(&ns, "vethwepl1", &[])
    };

    attach(&nl, &custom).await.unwrap();
    assert_eq!(ip_link(&ns, "eth0").await["mtu"], 1400);
    assert_eq!(ip(&ns, "route show 224.0.0.0/4").await, "");
    let outside = ip_link(nl.ns(), "vethwepl1").await;
    assert_eq!(outside["linkinfo"]["info_slave_data"]["hairpin"], false);
}

#[tokio::test]
#[ignore = "needs root"]
async fn two_containers_communicate() {
    let nl = host().await;
    let first_ns = new_netns();
    let second_ns = new_netns();
    attach(&nl, &request(&first_ns, "vethwepl1", &["10.32.0.1/12"]))
        .await
        .unwrap();
    attach(&nl, &request(&second_ns, "vethwepl2", &["10.32.0.2/12"]))
        .await
        .unwrap();

    let address = SocketAddrV4::new(Ipv4Addr::new(10, 32, 0, 1), 80);
    let listener = first_ns
        .run(move || TcpListener::bind(address).unwrap())
        .await
        .unwrap();
    let server = std::thread::spawn(move || listener.accept().unwrap().0.write_all(b"hello"));

    let received = second_ns
        .run(move || {
            let mut text = String::new();
            TcpStream::connect(address)
                .unwrap()
                .read_to_string(&mut text)
                .unwrap();
            text
        })
        .await
        .unwrap();

    assert_eq!(received, "hello");
    server.join().unwrap().unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_new_address_is_announced() {
    let nl = host().await;
    let ns = new_netns();
    let socket = nl
        .ns()
        .run(|| {
            let arp = Protocol::from(i32::from(0x0806_u16.to_be()));
            let socket = Socket::new(Domain::PACKET, Type::RAW, Some(arp)).unwrap();
            socket
                .set_read_timeout(Some(Duration::from_secs(20)))
                .unwrap();
            socket
        })
        .await
        .unwrap();

    let done = attach(&nl, &request(&ns, "vethwepl7", &["10.32.0.9/12"]))
        .await
        .unwrap();
    let expected = arp::gratuitous(done, Ipv4Addr::new(10, 32, 0, 9));

    let received = tokio::task::spawn_blocking(move || {
        let mut frame = [0; 64];
        while let Ok(length) = (&socket).read(&mut frame) {
            if frame.get(..length) == Some(&expected) {
                return true;
            }
        }
        false
    });
    assert!(received.await.unwrap());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_failed_attachment_leaves_no_interface() {
    let nl = host().await;
    let ns = new_netns();

    // The kernel refuses a multicast address on an interface.
    let error = attach(&nl, &request(&ns, "vethwepl5", &["224.0.0.9/24"]))
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("add 224.0.0.9/24 to ethwe"),
        "{error}"
    );

    assert!(nl.find_link("vethwepl5").await.unwrap().is_none());
    let guest = Netlink::open(&ns).await.unwrap();
    assert!(guest.find_link("ethwe").await.unwrap().is_none());

    attach(&nl, &request(&ns, "vethwepl5", &["10.32.0.1/12"]))
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn errors_name_the_cause() {
    let nl = host().await;
    let ns = new_netns();
    let text =
        async |request: AttachRequest<'_>| attach(&nl, &request).await.unwrap_err().to_string();

    let no_bridge = AttachRequest {
        bridge: "none",
        ..request(&ns, "vethwepl1", &[])
    };
    assert_eq!(
        text(no_bridge).await,
        "bridge \"none\" not present; did you launch weave?"
    );

    ip(nl.ns(), "link add vethwepl1 type veth peer name x").await;
    let taken = text(request(&ns, "vethwepl1", &[])).await;
    assert!(
        taken.starts_with("could not create veth pair vethwepl1-vethwepg1: "),
        "{taken}"
    );
    assert!(
        nl.find_link("vethwepl1").await.unwrap().is_some(),
        "a device of another program is kept"
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn detaching_keeps_the_other_addresses_of_a_subnet() {
    let nl = host().await;
    let ns = new_netns();
    let assigned = ["10.2.1.1/24", "10.2.1.2/24", "10.32.0.1/12"];
    attach(&nl, &request(&ns, "vethwepl1", &assigned))
        .await
        .unwrap();
    let shown = || async {
        let all = ps::attached(&nl, "weave", &ns).await.unwrap();
        all.into_iter().map(|i| i.cidrs).collect::<Vec<_>>()
    };

    detach(&nl, &ns, &["10.2.1.1/24", "10.9.9.9/24"]).await;
    let mut left = shown().await;
    for l in &mut left {
        l.sort_unstable();
    }
    // 10.2.1.2 must survive, although by default the kernel removes all addresses of a subnet
    // together with the first one.
    assert_eq!(left, [cidrs(&["10.2.1.2/24", "10.32.0.1/12"])]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn containers_are_listed_and_get_a_new_mtu() {
    let nl = host().await;
    let first_ns = new_netns();
    let second_ns = new_netns();
    let first = Sleeper::in_ns(&first_ns).await;
    let second = Sleeper::in_ns(&second_ns).await;

    let attached = attach(&nl, &request(&first_ns, "vethwepl1", &["10.32.0.1/12"]))
        .await
        .unwrap();
    assert!(
        ps::attached(&nl, "weave", &second_ns)
            .await
            .unwrap()
            .is_empty()
    );
    attach(&nl, &request(&second_ns, "vethwepl2", &["10.32.0.2/12"]))
        .await
        .unwrap();

    // An interface whose host end is not a port of the bridge is ignored.
    ip(
        nl.ns(),
        &format!(
            "link add other type veth peer name eth9 netns {}",
            first.pid()
        ),
    )
    .await;

    let mut listed = ps::list_attached(&nl, "weave").await.unwrap();
    listed.sort_by_key(|c| c.cidrs.clone());
    let displays: Vec<_> = listed.iter().map(|c| c.display.clone()).collect();
    assert_eq!(
        displays,
        [
            format!("pid:{}", first.pid()),
            format!("pid:{}", second.pid())
        ]
    );
    let known = resolve(&displays[0]).unwrap().unwrap();
    assert_eq!(listed[0].id, known.id);
    assert_eq!(listed[0].mac, attached);
    assert_eq!(listed[0].cidrs, cidrs(&["10.32.0.1/12"]));

    assert_eq!(ps::set_guest_mtu(&nl, "weave", 1300).await.unwrap(), 2);
    assert_eq!(ps::set_guest_mtu(&nl, "weave", 1300).await.unwrap(), 0);
    for ns in [&first_ns, &second_ns] {
        assert_eq!(ip_link(ns, "ethwe").await["mtu"], 1300);
    }
    assert_eq!(ip_link(&first_ns, "eth9").await["mtu"], 1500);

    let error = ps::list_attached(&nl, "absent").await.unwrap_err();
    assert_eq!(error.to_string(), "Link not found");
}

#[test]
#[ignore = "needs root"]
fn all_spellings_of_a_named_namespace_have_the_same_id() {
    with_own_run(|| async {
        let nl = host().await;
        ip(nl.ns(), "netns add web").await;
        let web = resolve("netns:web").unwrap().unwrap();
        let holder = Sleeper::in_ns(&web.ns).await;
        let pid = format!("pid:{}", holder.pid());

        for text in [
            "netns:/run/netns/web",
            "netns:/var/run/netns/web",
            pid.as_str(),
        ] {
            let same = resolve(text).unwrap().unwrap();
            assert_eq!(
                (same.id.as_str(), same.ns.id()),
                ("netns:web", web.ns.id()),
                "{text}"
            );
            assert_eq!(same.display, text);
        }

        let port = web.port();
        let web_request = request(&web.ns, &port, &["10.32.0.3/12"]);
        let attached = attach(&nl, &web_request).await.unwrap();

        let listed = ps::list_attached(&nl, "weave").await.unwrap();
        let expected = ps::AttachedContainer {
            netns_id: nl.nsid_of(&web.ns).await.unwrap().unwrap(),
            id: "netns:web".to_owned(),
            display: "netns:web".to_owned(),
            mac: attached,
            cidrs: cidrs(&["10.32.0.3/12"]),
            ipv6: Vec::new(),
        };
        assert_eq!(listed, [expected]);
    });
}

/// The alias of the host end contains exactly the assigned addresses: removed addresses are deleted
/// from the alias, and addresses that the container has added itself are never included.
#[tokio::test]
#[ignore = "needs root"]
async fn the_alias_contains_the_assigned_addresses() {
    let nl = host().await;
    let ns = new_netns();
    let stored = || async {
        let port = nl.link("vethwepl1").await.unwrap();
        port.identity().unwrap()
    };

    let attached = attach(
        &nl,
        &request(&ns, "vethwepl1", &["10.32.0.1/12", "10.2.1.1/24"]),
    )
    .await
    .unwrap();

    ip(&ns, "link set ethwe name evil0").await;
    ip(&ns, "link set evil0 address 02:00:00:00:00:99").await;
    ip(&ns, "addr add 10.32.0.77/12 dev evil0").await;
    attach(&nl, &request(&ns, "vethwepl1", &["10.2.2.1/24"]))
        .await
        .unwrap();

    let identity =
        |texts: &[&str]| PortIdentity::new(attached, addresses(texts).iter().map(IpNetwork::ip));
    assert_eq!(
        stored().await,
        identity(&["10.32.0.1/12", "10.2.1.1/24", "10.2.2.1/24"])
    );
    let shown = ps::attached(&nl, "weave", &ns).await.unwrap();
    assert!(
        !shown[0].cidrs.contains(&"10.32.0.77/12".parse().unwrap()),
        "{shown:?}"
    );

    ip(&ns, "addr del 10.2.1.1/24 dev evil0").await;
    detach(&nl, &ns, &["10.2.1.1/24", "10.2.2.1/24"]).await;
    assert_eq!(stored().await, identity(&["10.32.0.1/12"]));
    assert!(!ip(&ns, "addr show evil0").await.contains("10.2.2.1"));
}

/// The container starts with IPv6 turned off, as under Docker, so attaching must turn it on.
#[tokio::test]
#[ignore = "needs root"]
async fn containers_get_ipv6_addresses_derived_from_their_ipv4_addresses() {
    let nl = host().await;
    let ns = new_netns();
    let ranges = ["fd77::/64", "fd78::/64"];
    let [old, new] =
        ranges.map(|prefix| Some(Ipv6Range::new(cidrs(&["10.32.0.0/12"])[0], prefix).unwrap()));

    ipv6::store_range(&nl, &nl.link("weave").await.unwrap(), old)
        .await
        .unwrap();
    let off = vec![("net/ipv6/conf/default/disable_ipv6".to_owned(), "1")];
    ns.sysctl(off).await.unwrap();
    let holder = Sleeper::in_ns(&ns).await;
    let shown = || async {
        let all = ps::attached(&nl, "weave", &ns).await.unwrap();
        all.iter().flat_map(|i| i.addresses()).collect::<Vec<_>>()
    };

    let given = [
        "10.32.0.1/12",
        "10.32.1.1/24",
        "10.2.1.1/24",
        "fd00:1::5/64",
    ];
    for _ in 0..2 {
        attach(&nl, &request(&ns, "vethwepl1", &given))
            .await
            .unwrap();
        let ipv6 = ["fd00:1::5/64", "fd77::1/64", "fd77::101/120"];
        assert_eq!(shown().await, addresses(&[&given[..3], &ipv6[..]].concat()));
    }

    let listed = ip(&ns, "-6 addr show ethwe").await;
    assert!(
        !listed.contains("fe80") && !listed.contains("tentative"),
        "{listed}"
    );

    let change = RangeChange { old, new };
    change.apply(&nl, "weave").await.unwrap();
    let mut ipv6 = shown().await.split_off(3);
    ipv6.sort_unstable();
    assert_eq!(
        ipv6,
        addresses(&["fd00:1::5/64", "fd78::1/64", "fd78::101/120"])
    );

    ipv6::store_range(&nl, &nl.link("weave").await.unwrap(), new)
        .await
        .unwrap();
    detach(&nl, &ns, &["10.32.0.1/12", "fd78::1/64", "10.2.1.1/24"]).await;
    let mut left = shown().await;
    left.sort_unstable();
    assert_eq!(
        left,
        addresses(&["10.32.1.1/24", "fd00:1::5/64", "fd78::101/120"])
    );

    drop(holder);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_pair_that_its_runtime_takes_back_is_not_created_again() {
    let nl = host().await;
    let ns = new_netns();
    attach(&nl, &request(&ns, "vethwepl1", &["10.32.0.1/12"]))
        .await
        .unwrap();

    let request = request(&ns, "vethwepl1", &["10.32.0.2/12"]);
    let pair = prepare_existing(&nl, &request).await.unwrap();
    nl.delete(pair.port()).await.unwrap();

    let during = pair.configure().await;
    assert!(matches!(during, Err(NetError::NotAttached)), "{during:?}");
    let before = prepare_existing(&nl, &request).await.map(drop);
    assert!(matches!(before, Err(NetError::NotAttached)), "{before:?}");

    assert!(nl.find_link("vethwepl1").await.unwrap().is_none());
}
