//! Properties checked by the fuzz targets `sleeve_*` in `tests/fuzz/`, and by ordinary tests with
//! mutated input. See `weave-ctl/control/mesh/src/fuzzing.rs`.

use std::net::SocketAddr;
use std::time::Duration;

use weave_mesh::crypto::SessionKey;
use weave_types::Now;

use super::packet::{self, Df, SEALED_OVERHEAD, SleeveHeaders};
use super::seal::{OpenError, Opener, Sealer};
use super::{PathEvent, SleeveEncryption, fragment, icmp};
use weave_paths::weave_net::forwarder::{Forwarder, ForwarderAction};
use weave_paths::weave_net::pmtu::MIN_MTU;

/// Decodes any bytes as an unencrypted packet. Encoding the decoded records must give the same
/// records.
pub fn packet(data: &[u8]) {
    let Ok((_, records)) = packet::split(data) else {
        return;
    };

    assert!(
        super::stream::packets(data)
            .iter()
            .all(|packet| packet.end <= data.len())
    );

    let mut reassembler = super::reassembly::Reassembler::default();
    let read: Vec<_> = packet::records(records).filter_map(Result::ok).collect();
    let mut written = Vec::new();
    for record in &read {
        #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
        let _ = packet::kind(record.frame);
        if let Some(probe) = super::probe::decode(record.frame) {
            assert_eq!(
                super::probe::decode(&super::probe::encode(probe)),
                Some(probe)
            );
        }

        if let Some((fragment, data)) = super::reassembly::FragmentHeader::parse(record.frame) {
            assert!(record.frame.starts_with(&fragment.header()));
            assert!(
                reassembler
                    .add(record.src, fragment, data)
                    .is_none_or(|whole| whole.len() == usize::from(fragment.total))
            );
        }

        assert_eq!(
            packet::append_record(&mut written, record.src, record.dst, record.frame),
            Ok(())
        );
    }

    assert!(packet::records(&written).eq(read.into_iter().map(Ok)));
}

/// Decrypts arbitrary bytes as an encrypted packet, which must fail. The same bytes, encrypted
/// here, must be accepted once.
pub fn open(data: &[u8]) {
    let opener = Opener::new(&fixed_session(false));
    let mut forged = data.to_vec();
    assert!(opener.open(&mut forged).is_err());
    assert_eq!(forged, data);

    let mut sealed = vec![1; SEALED_OVERHEAD];
    sealed.extend_from_slice(data);
    assert_eq!(
        Sealer::new(&fixed_session(true)).seal(Df::from(data.len().is_multiple_of(2)), &mut sealed),
        Ok(())
    );
    assert!(
        opener
            .open(&mut sealed.clone())
            .is_ok_and(|records| records == data)
    );
    assert_eq!(opener.open(&mut sealed), Err(OpenError::Replay));
}

/// Returns one end of a session with a fixed key.
fn fixed_session(outbound: bool) -> SleeveEncryption {
    SleeveEncryption {
        key: SessionKey::new([7; 32]),
        outbound,
        aes_gcm: false,
    }
}

/// Feeds a [`Forwarder`] with events in any order. Each event has three bytes: type and two bytes
/// of data.
pub fn forwarder(data: &[u8]) {
    let first = data.first().copied().unwrap_or_default();
    let address = |port| SocketAddr::from(([10, 0, 0, 1], port));
    let remote = (first & 1 != 0).then_some(address(6783));
    let headers = SleeveHeaders {
        ipv6: false,
        sealed: first & 4 != 0,
    };
    let mut now = Now::ZERO;
    let mut forwarder = Forwarder::new(now, 1, remote, headers);

    for [kind, high, low] in data.as_chunks::<3>().0 {
        let value = u16::from_be_bytes([*high, *low]);
        let before = (forwarder.usable(), forwarder.remote(), forwarder.limits());
        let actions = match kind % 8 {
            0 => forwarder.on_event(
                now,
                PathEvent::Heartbeat {
                    conn_uid: u64::from(value & 1),
                    from: address(value),
                },
            ),
            1 => forwarder.on_event(now, PathEvent::FragmentationTest),
            2 => forwarder.on_event(now, PathEvent::MtuTest { mtu: value }),
            3 => forwarder.on_event(now, PathEvent::TooBig { path_mtu: value }),
            4 => forwarder.on_control(now, *high, &value.to_be_bytes()[usize::from(low & 1)..]),
            // The MTU in use is often the one under test.
            5 => forwarder.on_control(now, 3, &forwarder.limits().mtu.to_be_bytes()),
            _ => {
                now = match value {
                    0..1000 => now + Duration::from_millis(u64::from(value)),
                    _ => now.max(forwarder.next_deadline()),
                };
                let actions = forwarder.tick(now);
                assert!(
                    forwarder.next_deadline() > now,
                    "the next deadline must be in the future"
                );
                actions
            }
        };

        check(&forwarder, before, &actions);
    }
}

type State = (bool, Option<SocketAddr>, super::SleeveLimits);

/// Checks that every change is reported by an action, and that the limits stay within bounds.
fn check(forwarder: &Forwarder, before: State, actions: &[ForwarderAction]) {
    let reported = |action| actions.contains(&action);
    assert_eq!(
        before.0 != forwarder.usable(),
        reported(ForwarderAction::Changed)
    );
    assert_eq!(
        before.1 != forwarder.remote(),
        reported(ForwarderAction::Moved)
    );
    assert_eq!(
        before.2 != forwarder.limits(),
        reported(ForwarderAction::Limits)
    );

    let sends = actions
        .iter()
        .any(|action| matches!(action, ForwarderAction::Send(_)));
    assert!(!sends || forwarder.remote().is_some());

    let limits = forwarder.limits();
    assert!(limits.mtu >= MIN_MTU && limits.max_payload <= packet::MAX_PAYLOAD);
    assert!(actions.len() < 10);
}

/// Fragments any frame of a container, and creates an ICMP error for it. The first two bytes are
/// the MTU.
pub fn frame(data: &[u8]) {
    let Some((mtu, frame)) = data.split_first_chunk::<2>() else {
        return;
    };

    let mtu = u16::from_be_bytes(*mtu);
    let mut scratch = Vec::new();
    #[expect(clippy::let_underscore_must_use, reason = "only a panic is a failure")]
    let _ = packet::kind(frame);
    let kind = match fragment::kind(frame) {
        fragment::IpKind::Ipv4 { .. } => fragment::IpKind::Ipv4 { df: false },
        other => other,
    };
    fragment::split(frame, mtu, &mut scratch, |fragment| {
        assert!(fragment.len() <= usize::from(mtu) + packet::ETH_LEN);
        assert_eq!(fragment::kind(fragment), kind);
    });

    if let Some(answer) = icmp::too_big(frame, mtu) {
        assert!(answer.len() <= packet::ETH_LEN + usize::from(icmp::IPV6_MIN_MTU));
        assert_eq!(
            icmp::too_big(&answer, 0),
            None,
            "no ICMP error is sent in reply to an ICMP error"
        );
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_testkit::damage::run;
    use weave_types::name::PeerName;

    use super::super::SpecialFrame;
    use super::super::fragment::tests::frame as ipv4_frame;

    fn packets() -> Vec<Vec<u8>> {
        let [a, b] = [1, 2].map(|number| PeerName::from_u64(number).unwrap());
        let mut packet = a.to_bytes().to_vec();
        super::packet::append_special(&mut packet, a, b, SpecialFrame::Heartbeat { conn_uid: 1 });
        super::packet::append_record(&mut packet, b, a, &[7; 60]).unwrap();
        let probe = SpecialFrame::Probe(super::super::Probe::default());
        super::packet::append_special(&mut packet, a, b, probe);
        vec![packet[..42].to_vec(), packet]
    }

    #[test]
    fn packet() {
        run(super::packet, &packets());
    }

    #[test]
    fn open() {
        run(super::open, &packets());
    }

    #[test]
    fn forwarder() {
        // Heartbeat, acknowledgement, path MTU of 1500 bytes, its test, time, a smaller path MTU,
        // more time.
        let start = [
            [0, 0x1a, 0x7f],
            [4, 1, 0],
            [3, 5, 0xdc],
            [5, 0, 0],
            [7, 0xff, 0],
        ];
        let later = [[3, 5, 0x14], [5, 0, 0], [6, 0, 0], [0, 0, 1], [6, 0, 1]];
        let ticks = [[7, 0xff, 0]; 40];
        let history = [&start[..], &ticks, &later, &ticks].concat().concat();
        let quick = [&[[0xff, 0, 0]], &start[..], &ticks].concat().concat();
        run(super::forwarder, &[history, quick]);
    }

    #[test]
    fn frame() {
        let mtu = |frame: Vec<u8>| [&[4, 0x10][..], &frame].concat();
        let mut ipv6 = ipv4_frame(0, 0, &[0; 1400], 0);
        ipv6[12..21].copy_from_slice(&[0x86, 0xdd, 0x60, 0, 0, 0, 5, 0x60, 44]);
        let frames = [
            ipv4_frame(0, 0, &[1; 2000], 3),
            ipv4_frame(8, 0x4000, &[1; 1400], 0),
            ipv6,
        ];
        run(super::frame, &frames.map(mtu));
    }
}
