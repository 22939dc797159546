//! Tests of the allowed addresses that need a peer which lies about its name, or a tree.

use weave_types::allowed::AllowedAddresses;

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn a_neighbour_hands_over_only_floods_of_other_hosts_and_only_in_a_partial_mesh() {
    let (a, b, c) = (
        SleeveHost::new(1).await,
        SleeveHost::new(2).await,
        SleeveHost::new(3).await,
    );
    a.connect(&b, 1, true).await;
    b.connect(&c, 2, true).await;

    let all = [&a, &b, &c];
    a.engine
        .set_tables(tables(&all, &[(&c, 1)], &[(&a, &[(&b, 1)])]));
    b.engine
        .set_tables(tables(&all, &[(&a, 1), (&c, 2)], &[(&a, &[(&c, 2)])]));
    let mut of_c = tables(&all, &[(&a, 2)], &[]);
    c.engine.set_tables(of_c.clone());
    a.assert_ping(&c, 56).await;

    // The host in the middle could have made up whatever it passes on.
    let allowed = AllowedAddresses {
        owners: all
            .map(|host| (IpAddr::V4(host.address()).into(), host.name))
            .into(),
        ..AllowedAddresses::default()
    };
    c.engine.set_allowed(Some(Arc::new(allowed)));

    let receiver =
        c.ns.run(|| UdpSocket::bind("0.0.0.0:9000"))
            .await
            .unwrap()
            .unwrap();
    receiver.set_read_timeout(Some(20 * SECOND)).unwrap();

    let source = SocketAddr::from((a.address(), 0));
    let sender =
        a.ns.run(move || UdpSocket::bind(source))
            .await
            .unwrap()
            .unwrap();
    sender.set_broadcast(true).unwrap();

    for (shares_tree, refused) in [
        (false, Ipv4Addr::BROADCAST),
        (false, c.address()),
        (true, c.address()),
    ] {
        of_c.shares_tree = shares_tree;
        c.engine.set_tables(of_c.clone());
        let before = c.engine.counters().drop_forged_origin;
        sender.send_to(b"no", (refused, 9000)).unwrap();
        c.wait_for("the refusal", |host| {
            host.engine.counters().drop_forged_origin > before
        })
        .await;
    }

    sender.send_to(b"ok", (Ipv4Addr::BROADCAST, 9000)).unwrap();
    let mut first = [0; 2];
    receiver.recv(&mut first).unwrap();
    assert_eq!(&first, b"ok");

    // The kernel floods an ARP request for an unknown address.
    assert_eq!(c.engine.counters().flood_filtered, 0);
    let unknown = Ipv4Addr::from_bits(c.address().to_bits() + 1);
    sender.send_to(b"no", (unknown, 9000)).unwrap();
    c.wait_for("the refusal of ARP", |host| {
        host.engine.counters().flood_filtered > 0
    })
    .await;
}
