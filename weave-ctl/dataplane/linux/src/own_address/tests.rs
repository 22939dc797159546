#![allow(clippy::unwrap_used)]

use std::net::UdpSocket;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::time::Duration;

use super::*;
use crate::testing::{ip, new_host};

const GIVEN: [&str; 2] = ["172.18.0.2", "fd18::2"];
const GATEWAY: [&str; 2] = ["172.18.0.1", "fd18::1"];

/// Container with the weave interfaces `eth0` and `eth2`, and the exit `eth1`.
struct Scene {
    host: Netlink,
    guest: Netlink,
}

impl Scene {
    async fn new() -> Self {
        let (host, guest) = (new_host().await, new_host().await);
        let strict = ["arp_ignore", "rp_filter"].map(|name| (format!("net/ipv4/conf/all/{name}"), "1"));
        guest.ns().sysctl(strict.into()).await.unwrap();
        let path = format!(
            "/proc/{}/fd/{}",
            std::process::id(),
            guest.ns().as_fd().as_raw_fd()
        );
        for (n, ipv4, ipv6) in [
            (0, "10.40.0", "fd40"),
            (1, "172.18.0", "fd18"),
            (2, "10.41.0", "fd41"),
        ] {
            ip(
                host.ns(),
                &format!("link add eth{n} type veth peer name eth{n} netns {path}"),
            )
            .await;
            for (side, last) in [(&host, 1), (&guest, 2)] {
                ip(side.ns(), &format!("link set eth{n} up")).await;
                ip(side.ns(), &format!("address add {ipv4}.{last}/24 dev eth{n}")).await;
                ip(
                    side.ns(),
                    &format!("address add {ipv6}::{last}/64 dev eth{n} nodad"),
                )
                .await;
            }
        }
        ip(guest.ns(), "route add default via 172.18.0.1").await;
        ip(guest.ns(), "route add 224.0.0.0/4 dev eth0").await;
        Self { host, guest }
    }

    async fn apply(&self, name: &str) {
        let link = self.guest.link(name).await.unwrap();
        let weave = Interface {
            port: self.host.link(name).await.unwrap(),
            addresses: self.guest.all_addresses_in(None, link.index).await.unwrap(),
            link,
        };
        let gateway = Gateway {
            address: GATEWAY[0].parse().unwrap(),
            mac: self.host.link("eth1").await.unwrap().mac.unwrap(),
        };
        let exit = self.guest.link("eth1").await.unwrap();
        apply(&self.guest, &exit, gateway, &weave, &[]).await.unwrap();
    }

    async fn addresses(&self, name: &str) -> Vec<String> {
        let link = self.guest.link(name).await.unwrap();
        let all = self.guest.addresses(link.index).await.unwrap();
        all.iter().map(ToString::to_string).collect()
    }

    /// Checks flows in both directions, and the source of outbound traffic.
    async fn check(&self, own: [&'static str; 2]) {
        for family in 0..2 {
            let (inside, outside) = ((&self.guest, own[family]), (&self.host, GATEWAY[family]));
            assert_eq!(sender(outside, GIVEN[family], inside).await, GATEWAY[family]);
            assert_eq!(sender(inside, GATEWAY[family], outside).await, GIVEN[family]);
        }
        assert_eq!(self.source_to("198.51.100.1").await, own[0]);
        assert_ne!(self.source_to(GATEWAY[1]).await, GIVEN[1]);
    }

    async fn source_to(&self, to: &str) -> String {
        let path = underlay::path_to(&self.guest, to.parse::<IpAddr>().unwrap()).await;
        path.unwrap().source.to_string()
    }
}

/// Sends a datagram, and returns the source with which it arrives.
async fn sender(client: (&Netlink, &'static str), to: &str, server: (&Netlink, &'static str)) -> String {
    let bind = async |(side, address): (&Netlink, &'static str)| {
        side.ns()
            .run(move || UdpSocket::bind((address, 0)).unwrap())
            .await
            .unwrap()
    };
    let (client, server) = (bind(client).await, bind(server).await);
    server.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    client
        .send_to(b"?", (to, server.local_addr().unwrap().port()))
        .unwrap();
    server.recv_from(&mut [0]).unwrap().1.ip().to_string()
}

#[tokio::test]
#[ignore = "needs root"]
async fn programs_see_the_weave_address_and_the_host_sees_dockers() {
    let scene = Scene::new().await;
    for (name, own) in [
        ("eth0", ["10.40.0.2", "fd40::2"]),
        ("eth2", ["10.41.0.2", "fd41::2"]),
    ] {
        scene.apply(name).await;
        scene.check(own).await;

        reveal(scene.guest.ns()).await.unwrap();
        assert!(
            scene
                .addresses("eth1")
                .await
                .contains(&"172.18.0.2/24".to_owned())
        );
        scene.check(own).await;

        scene.apply(name).await;
        ip(scene.host.ns(), "neighbour flush all").await;
        scene.check(own).await;
        assert_eq!(scene.addresses("eth1").await, [format!("{}/32", own[0])]);
    }
    let exit = scene.guest.link("eth1").await.unwrap();
    let given = given_addresses(&scene.guest, None, exit.index).await.unwrap();
    assert_eq!(
        Vec::from_iter(given.iter().map(|one| one.ip().to_string())),
        GIVEN
    );
}

#[tokio::test]
#[ignore = "needs root"]
async fn multicast_from_the_own_address_stays_on_the_weave_interface() {
    let scene = Scene::new().await;
    ip(scene.guest.ns(), "address add 10.40.0.9/24 dev eth0").await;
    scene.apply("eth0").await;
    for from in ["10.40.0.2", "0.0.0.0"] {
        assert_eq!(
            sender((&scene.guest, from), "224.0.0.1", (&scene.host, "0.0.0.0")).await,
            "10.40.0.2"
        );
    }
    assert_eq!(scene.addresses("eth0").await, ["10.40.0.2/24", "10.40.0.9/24"]);
}
