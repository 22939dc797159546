//! Tests with packets captured from Weave Net 2: the decoder accepts them, and the encoder produces
//! the same bytes.
#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{SocketAddr, SocketAddrV4};

use weave_mesh::crypto::SessionKey;
use weave_types::Now;
use weave_types::name::PeerName;

use super::cipher::SecretboxCipher;
use super::fragment::{
    self,
    tests::{Parts, assemble},
};
use super::packet::{self, PLAIN_OVERHEAD, SEALED_OVERHEAD, SleeveFrameKind, SleeveHeaders};
use super::seal::{OpenError, Opener};
use super::{PathEvent, SleeveEncryption, SpecialFrame};
use weave_paths::weave_net::forwarder::{CONTROL_ACK, CONTROL_MTU, Forwarder, ForwarderAction};

const PLAIN: &[u8] = include_bytes!("../../../../../tests/testkit/fixtures/pcap/01-plain-udp.pcap");
const SEALED: &[u8] =
    include_bytes!("../../../../../tests/testkit/fixtures/pcap/02-encrypted-udp.pcap");
const BLACK_HOLE: &[u8] =
    include_bytes!("../../../../../tests/testkit/fixtures/pcap/03-pmtu-blackhole1300-udp.pcap");
const RELAY: &[u8] =
    include_bytes!("../../../../../tests/testkit/fixtures/pcap/10-relay-h2view.pcap");
const RELAY_SEALED: &[u8] =
    include_bytes!("../../../../../tests/testkit/fixtures/pcap/11-relay-encrypted-h2view.pcap");

const KEYS: &str =
    include_str!("../../../../../tests/testkit/fixtures/pcap/02-encrypted.h1.keylog");
const RELAY_KEYS: &str =
    include_str!("../../../../../tests/testkit/fixtures/pcap/11-relay-encrypted.h2.keylog");

/// UDP datagram between host `from` and host `to`.
struct Datagram {
    from: u8,
    to: u8,
    df: bool,
    payload: Vec<u8>,
}

/// Returns the complete datagrams of a capture (little-endian pcap, Ethernet).
fn datagrams(pcap: &[u8]) -> Vec<Datagram> {
    let mut datagrams = Vec::new();
    let mut incomplete: HashMap<(u8, [u8; 2]), Parts> = HashMap::new();
    let mut rest = &pcap[24..];

    while !rest.is_empty() {
        let size = u32::from_le_bytes(rest[8..12].try_into().unwrap()) as usize;
        let (frame, tail) = rest[16..].split_at(size);
        rest = tail;
        let Some(ip) = fragment::parse(frame).filter(|ip| ip.header[9] == 17) else {
            continue;
        };

        let from = ip.header[15];
        let to = ip.header[19];
        let offset = usize::from(ip.fragment & 0x1fff) * 8;
        let more = ip.fragment & 0x2000 != 0;
        let id = (from, [ip.header[4], ip.header[5]]);
        let whole = if offset == 0 && !more {
            ip.payload.to_vec()
        } else {
            let parts = incomplete.entry(id).or_default();
            parts.insert(offset, (ip.payload.to_vec(), more));
            let Some(whole) = assemble(parts) else {
                continue;
            };
            incomplete.remove(&id);
            whole
        };

        assert_eq!(
            whole[..4],
            [0x1a, 0x7f, 0x1a, 0x7f],
            "source and destination port 6783"
        );
        assert_eq!(
            usize::from(u16::from_be_bytes([whole[4], whole[5]])),
            whole.len()
        );

        datagrams.push(Datagram {
            from,
            to,
            df: ip.fragment & 0x4000 != 0,
            payload: whole[8..].to_vec(),
        });
    }

    datagrams
}

fn name(host: u8) -> PeerName {
    PeerName::from_u64(0x7a00_0000_0000 + u64::from(host)).unwrap()
}

/// Summary of the records in a capture.
#[derive(Default)]
struct CaptureSummary {
    /// Connection UIDs by the two hosts of the connection, the lower number first.
    conn_uids: BTreeMap<(u8, u8), BTreeSet<u64>>,
    specials: Vec<(u8, SpecialFrame)>,
    frames: usize,
    relayed: usize,
}

impl CaptureSummary {
    /// Adds the records of a decrypted packet to the summary, and checks that the encoder produces
    /// the same bytes.
    fn check_records(&mut self, datagram: &Datagram, records: &[u8]) {
        let mut written = Vec::new();
        for record in packet::records(records) {
            let record = record.unwrap();
            self.frames += 1;
            let known = [name(1), name(2), name(3)];
            assert!(known.contains(&record.src) && known.contains(&record.dst));

            match packet::kind(record.frame) {
                SleeveFrameKind::Special(special) => {
                    assert_eq!(
                        (record.src, record.dst),
                        (name(datagram.from), name(datagram.to))
                    );
                    assert_eq!(packet::special_df(special), datagram.df, "{special:?}");
                    if let SpecialFrame::Heartbeat { conn_uid } = special {
                        let keys = (
                            datagram.from.min(datagram.to),
                            datagram.from.max(datagram.to),
                        );
                        self.conn_uids.entry(keys).or_default().insert(conn_uid);
                    }
                    self.specials.push((datagram.from, special));
                    packet::append_special(&mut written, record.src, record.dst, special);
                }
                kind => {
                    assert_eq!(kind, SleeveFrameKind::Data);
                    self.relayed += usize::from(
                        record.src != name(datagram.from) || record.dst != name(datagram.to),
                    );
                    packet::append_record(&mut written, record.src, record.dst, record.frame)
                        .unwrap();
                }
            }
        }

        assert_eq!(written, records);
    }

    fn expect(&self, conn_uids: &[((u8, u8), u64)], frames: usize) {
        let conn_uids = conn_uids
            .iter()
            .map(|(keys, uid)| (*keys, BTreeSet::from([*uid])));
        assert_eq!(self.conn_uids, conn_uids.collect());
        assert_eq!(self.frames, frames);
    }
}

fn plain(pcap: &[u8], packets: usize) -> CaptureSummary {
    let mut capture = CaptureSummary::default();
    let datagrams = datagrams(pcap);
    assert_eq!(datagrams.len(), packets);

    for datagram in datagrams {
        let (sender, records) = packet::split(&datagram.payload).unwrap();
        assert_eq!(sender, name(datagram.from));
        let mut start = Vec::new();
        packet::start(&mut start, sender, false);
        assert_eq!(start, datagram.payload[..PLAIN_OVERHEAD]);
        capture.check_records(&datagram, records);
    }

    capture
}

/// Returns opener and cipher for both directions of each logged connection, by sender and receiver.
/// The opener decrypts as the receiver, the cipher encrypts as the sender.
fn keys(keylog: &str) -> HashMap<(u8, u8), (Opener, SecretboxCipher)> {
    let mut keys = HashMap::new();
    for line in keylog.lines() {
        let fields: HashMap<_, _> = line.split(' ').filter_map(|f| f.split_once('=')).collect();
        let host = |end: &str| fields[end].parse::<SocketAddrV4>().unwrap().ip().octets()[3];
        let key: Vec<u8> = (0..64)
            .step_by(2)
            .map(|at| u8::from_str_radix(&fields["sessionkey"][at..at + 2], 16).unwrap())
            .collect();
        let key = SessionKey::new(key.try_into().unwrap());

        let local = host("local");
        let remote = host("remote");
        let outbound = fields["outbound"] == "true";
        for (from, to, outbound) in [(remote, local, outbound), (local, remote, !outbound)] {
            let key = key.clone();
            let theirs = SecretboxCipher::new(&key, !outbound);
            keys.insert(
                (from, to),
                (
                    Opener::new(&SleeveEncryption {
                        key,
                        outbound,
                        aes_gcm: false,
                    }),
                    theirs,
                ),
            );
        }
    }

    keys
}

fn sealed(pcap: &[u8], packets: usize, keylog: &str) -> CaptureSummary {
    let keys = keys(keylog);
    let mut capture = CaptureSummary::default();
    let datagrams = datagrams(pcap);
    assert_eq!(datagrams.len(), packets);

    for datagram in datagrams {
        let (sender, _) = packet::split(&datagram.payload).unwrap();
        assert_eq!(sender, name(datagram.from));
        let number = u64::from_be_bytes(datagram.payload[6..14].try_into().unwrap());
        assert_eq!(number >> 63 != 0, datagram.df);

        let (opener, theirs) = &keys[&(datagram.from, datagram.to)];
        let mut opened = datagram.payload.clone();
        let mut records = opener.open(&mut opened).unwrap().to_vec();
        capture.check_records(&datagram, &records);
        assert_eq!(
            opener.open(&mut datagram.payload.clone()),
            Err(OpenError::Replay)
        );

        let tag = theirs.seal(number, &mut records).unwrap();
        assert_eq!(datagram.payload[14..SEALED_OVERHEAD], tag);
        assert_eq!(datagram.payload[SEALED_OVERHEAD..], records);
    }

    capture
}

#[test]
fn unencrypted_packets_match_the_capture() {
    let capture = plain(PLAIN, 73);
    capture.expect(&[((1, 2), 12_400_655_149_262_150_001)], 85);

    for host in [1, 2] {
        assert!(
            capture
                .specials
                .contains(&(host, SpecialFrame::FragmentationTest))
        );
        assert!(
            capture
                .specials
                .contains(&(host, SpecialFrame::MtuTest { mtu: 1438 }))
        );
    }

    assert_eq!(capture.relayed, 0);
    plain(BLACK_HOLE, 84).expect(&[((1, 2), 6_722_030_063_911_567_799)], 86);
}

#[test]
fn encrypted_packets_match_the_capture() {
    let capture = sealed(SEALED, 75, KEYS);
    capture.expect(&[((1, 2), 7_090_652_550_026_890_871)], 87);

    for host in [1, 2] {
        assert!(
            capture
                .specials
                .contains(&(host, SpecialFrame::FragmentationTest))
        );
        assert!(
            capture
                .specials
                .contains(&(host, SpecialFrame::MtuTest { mtu: 1414 }))
        );
    }
}

#[test]
fn relayed_packets_match_the_capture() {
    let conn_uids = [
        ((1, 2), 14_579_552_339_322_520_007),
        ((2, 3), 15_961_067_478_861_396_442),
    ];
    let capture = plain(RELAY, 70);
    capture.expect(&conn_uids, 74);
    assert!(capture.relayed > 0);

    let conn_uids = [
        ((1, 2), 8_341_742_022_355_791_402),
        ((2, 3), 8_423_544_458_513_484_876),
    ];
    let capture = sealed(RELAY_SEALED, 50, RELAY_KEYS);
    capture.expect(&conn_uids, 54);
    assert!(capture.relayed > 0);
}

/// Runs the MTU search in the place of Weave Net 2: the kernel reports a path MTU of 1500 bytes,
/// and packets of up to 1300 bytes arrive. The tests must be those in the capture.
#[test]
fn the_mtu_search_sends_the_tests_of_weave_net_2() {
    let captured = plain(BLACK_HOLE, 84)
        .specials
        .into_iter()
        .filter_map(|special| {
            let (1, SpecialFrame::MtuTest { mtu }) = special else {
                return None;
            };
            Some(mtu)
        });

    let there = SocketAddr::from(([172, 31, 0, 2], 6783));
    let mut forwarder = Forwarder::new(Now::ZERO, 1, Some(there), SleeveHeaders::default());
    let mut actions = forwarder.on_control(Now::ZERO, CONTROL_ACK, &[]);
    actions.extend(forwarder.on_event(Now::ZERO, PathEvent::TooBig { path_mtu: 1500 }));

    let mut tested = Vec::new();
    let mut now = Now::ZERO;
    // The capture ends before either side verifies the result.
    while now < Now::from_secs(20) {
        for action in std::mem::take(&mut actions) {
            if let ForwarderAction::Send(SpecialFrame::MtuTest { mtu }) = action {
                tested.push(mtu);
                if mtu + 62 <= 1300 {
                    actions.extend(forwarder.on_control(now, CONTROL_MTU, &mtu.to_be_bytes()));
                }
            }
        }

        if actions.is_empty() {
            now = forwarder.next_deadline();
            actions = forwarder.tick(now);
        }
    }

    assert_eq!(tested, captured.collect::<Vec<_>>());
    assert_eq!(forwarder.limits().mtu, 1238);
}
