//! Tests of frames that wait for their path.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn held_frames_are_reported_and_leave_in_order_once_there_is_a_path() {
    const COUNT: u8 = 50;

    let (a, b) = pair(true).await;
    a.assert_ping(&b, 56).await;

    let demands = Arc::new(Mutex::new(Vec::new()));
    let reported = Arc::clone(&demands);
    a.engine.on_demand(move |peer| reported.lock().push(peer));
    let mut waiting = tables(&[&a, &b], &[], &[(&a, &[(&b, 1)])]);
    waiting.on_demand.insert(b.name);
    a.engine.set_tables(waiting);

    let target = SocketAddr::from((b.address(), 9000));
    let receiver =
        b.ns.run(move || UdpSocket::bind(target))
            .await
            .unwrap()
            .unwrap();
    let sender =
        a.ns.run(|| UdpSocket::bind("0.0.0.0:0"))
            .await
            .unwrap()
            .unwrap();

    for number in 0..COUNT {
        sender.send_to(&[number], target).unwrap();
    }
    a.wait_for("the held frames", |host| {
        host.engine.counters().held >= COUNT.into()
    })
    .await;
    assert_eq!(demands.lock().first(), Some(&b.name));

    a.engine
        .set_tables(tables(&[&a, &b], &[(&b, 1)], &[(&a, &[(&b, 1)])]));
    receiver.set_read_timeout(Some(20 * SECOND)).unwrap();
    for number in 0..COUNT {
        let mut datagram = [0];
        receiver.recv(&mut datagram).unwrap();
        assert_eq!(datagram, [number]);
    }
}
