//! Tests of streams on a virtual network, in virtual time.
#![allow(clippy::unwrap_used)]

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

const LATENCY: Duration = Duration::from_millis(20);

#[derive(Default)]
struct VirtualNetwork {
    hosts: Mutex<HashMap<SocketAddr, Arc<Endpoint>>>,
    loss_percent: AtomicU64,
    sent: Mutex<Vec<Vec<u8>>>,
}

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 6783))
}

/// Returns a number that depends on `seed` only, and looks random.
fn noise(seed: usize) -> u64 {
    let mixed = (seed as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9) >> 20
}

impl VirtualNetwork {
    /// Starts a host, in place of an earlier one at its address.
    fn host(self: &Arc<Self>, host: u8) -> (Arc<Endpoint>, mpsc::Receiver<IncomingUdpStream>) {
        let network = Arc::clone(self);
        let (wire, mut in_flight) = mpsc::unbounded_channel();

        let send = move |datagram: &[u8], to, _| {
            let mut sent = network.sent.lock();
            sent.push(datagram.to_vec());

            if noise(sent.len()) % 100 >= network.loss_percent.load(Ordering::Relaxed)
                && let Some(receiver) = network.hosts.lock().get(&to)
            {
                #[expect(
                    clippy::let_underscore_must_use,
                    reason = "the test does not depend on the result"
                )]
                let _ = wire.send((
                    Instant::now() + LATENCY,
                    Arc::clone(receiver),
                    datagram.to_vec(),
                ));
            }
        };

        let (endpoint, incoming) = Endpoint::new([host; 32], Box::new(send));
        tokio::spawn(async move {
            while let Some((at, receiver, datagram)) = in_flight.recv().await {
                tokio::time::sleep_until(at).await;
                receiver.receive(address(host), &datagram);
            }
        });

        self.hosts
            .lock()
            .insert(address(host), Arc::clone(&endpoint));
        (endpoint, incoming)
    }

    fn take_sent(&self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.sent.lock())
    }
}

async fn pair() -> (Arc<VirtualNetwork>, UdpStream, UdpStream) {
    let network = Arc::<VirtualNetwork>::default();
    let (dialler, _) = network.host(1);
    let (_, mut incoming) = network.host(2);

    let mut dialled = dialler.dial(address(2)).await.unwrap();
    let mut accepted = incoming.recv().await.unwrap().accept();
    dialled.write_u8(7).await.unwrap();
    assert_eq!(accepted.read_u8().await.unwrap(), 7);
    (network, dialled, accepted)
}

async fn error_within(limit: Duration, stream: &mut UdpStream) -> io::ErrorKind {
    timeout(limit, stream.read_u8())
        .await
        .unwrap()
        .unwrap_err()
        .kind()
}

#[tokio::test(start_paused = true)]
async fn bytes_pass_both_ways_in_small_datagrams_despite_loss() {
    let bytes: Vec<_> = (0..1 << 20).map(|at| noise(at) as u8).collect();
    let exchange = async |stream: &mut UdpStream| {
        let (mut reader, mut writer) = tokio::io::split(stream);
        let write = async {
            writer.write_all(&bytes).await?;
            writer.shutdown().await
        };
        let mut received = Vec::new();
        tokio::try_join!(write, reader.read_to_end(&mut received)).unwrap();
        assert!(received == bytes);
    };

    for percent in [0, 1, 2, 3, 5] {
        let (network, mut dialled, mut accepted) = pair().await;
        network.loss_percent.store(percent, Ordering::Relaxed);

        let started = Instant::now();
        tokio::join!(exchange(&mut dialled), exchange(&mut accepted));
        println!("{percent} % loss: {:?}", started.elapsed());
        assert!(
            network
                .take_sent()
                .iter()
                .all(|datagram| datagram.len() <= 1200)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_stopped_or_restarted_end_is_noticed_at_once() {
    let reset = io::ErrorKind::ConnectionReset;
    let (_, mut dialled, accepted) = pair().await;
    drop(accepted);
    assert_eq!(error_within(2 * LATENCY, &mut dialled).await, reset);

    let (network, mut dialled, _accepted) = pair().await;
    let stopping = Arc::clone(&network.hosts.lock()[&address(2)]);
    stopping.reset_all();
    assert_eq!(error_within(2 * LATENCY, &mut dialled).await, reset);

    let (network, mut dialled, _accepted) = pair().await;
    let _restarted = network.host(2);
    dialled.write_u8(1).await.unwrap();
    assert_eq!(error_within(3 * LATENCY, &mut dialled).await, reset);
}

#[tokio::test(start_paused = true)]
async fn an_idle_stream_is_cheap_and_a_dead_one_times_out() {
    const IP_AND_UDP: usize = 28;

    let (network, mut dialled, mut accepted) = pair().await;
    network.take_sent();

    // The heartbeats of the mesh, as TLS records.
    let mut heartbeat = [0; 27];
    for _ in 0..20 {
        dialled.write_all(&heartbeat).await.unwrap();
        accepted.write_all(&heartbeat).await.unwrap();
        dialled.read_exact(&mut heartbeat).await.unwrap();
        accepted.read_exact(&mut heartbeat).await.unwrap();
        assert!(
            timeout(Duration::from_secs(30), dialled.read_u8())
                .await
                .is_err()
        );
    }

    let bytes: usize = network
        .take_sent()
        .iter()
        .map(|sent| IP_AND_UDP + sent.len())
        .sum();
    let rate = bytes as f64 / 600.0 / 2.0;
    println!("each end sends {rate:.1} B/s");
    assert!(rate < 12.0);

    network.loss_percent.store(100, Ordering::Relaxed);
    dialled.write_u8(1).await.unwrap();
    assert_eq!(
        error_within(Duration::from_secs(11), &mut dialled).await,
        io::ErrorKind::TimedOut
    );
    assert_eq!(
        error_within(Duration::from_secs(8), &mut accepted).await,
        io::ErrorKind::TimedOut
    );
}

#[tokio::test(start_paused = true)]
async fn spoofed_datagrams_leave_no_state_and_are_not_amplified() {
    let (network, mut dialled, mut accepted) = pair().await;
    let (id, _) = DatagramBody::decode(&network.take_sent()[0]).unwrap();
    let (victim, mut incoming) = network.host(3);
    let connected = Arc::clone(&network.hosts.lock()[&address(2)]);

    for kind in 0..9 {
        for length in [0, 7, 8, 40, 2000] {
            let datagram = [&PREFIX[..], &[9; 8], &[kind], &vec![0; length]].concat();
            for endpoint in [&victim, &connected] {
                endpoint.receive(address(1), &datagram);
                assert!(network.take_sent().concat().len() <= datagram.len());
            }
        }
    }

    connected.receive(address(9), &DatagramBody::Reset.encode(id));

    victim.receive(address(8), &DatagramBody::Hello.encode(5));
    let Some((_, DatagramBody::Cookie(cookie))) = DatagramBody::decode(&network.take_sent()[0])
    else {
        panic!("no cookie");
    };

    let open = DatagramBody::Open(cookie, Vec::new()).encode(5);
    victim.receive(address(9), &open);
    assert!(victim.streams.lock().is_empty());
    victim.receive(address(8), &open);
    assert_eq!(incoming.try_recv().unwrap().remote(), address(8));

    assert!(timeout(2 * COOKIE_PERIOD, incoming.recv()).await.is_err());
    victim.receive(address(8), &open);
    assert!(victim.streams.lock().is_empty());

    dialled.write_u8(1).await.unwrap();
    assert_eq!(accepted.read_u8().await.unwrap(), 1);
}

/// Anybody with an address of their own reaches smoltcp before the handshake.
#[test]
fn hostile_segments_cause_no_panic() {
    let mut numbers = (0..).map(noise);
    let mut below = |limit: usize| numbers.next().unwrap() as usize % limit;

    for _ in 0..300 {
        let mut ends = [tcp::Tcp::connect(), tcp::Tcp::listen()];
        let mut in_flight = Vec::<Vec<u8>>::new();
        for step in 0..40 {
            let now = Duration::from_millis(70) * step;
            let end = &mut ends[step as usize % 2];
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the test does not depend on the result"
            )]
            let _ = end.socket().send_slice(&vec![0; below(1500)]);
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the test does not depend on the result"
            )]
            let _ = end.socket().recv_slice(&mut vec![0; below(1500)]);
            for mut segment in std::mem::take(&mut in_flight) {
                while below(4) == 0 {
                    segment[4 + below(12)] ^= 1 << below(8);
                }
                in_flight.extend(end.poll(now, Some(&segment)));
            }
            in_flight.extend(end.poll(now, None));
        }
    }
}
