//! Recorded sample of the UDP packets between weave hosts (tests/data/README.md). `golden_tests`
//! has those of Weave Net.
#![allow(clippy::unwrap_used)]

use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::DIALECT;
use weave_testkit::sample::Sample;
use weave_types::name::PeerName;

use super::packet::{self, Df};
use super::reassembly::{FragmentContent, FragmentHeader};
use super::seal::{Opener, Sealer};
use super::{Probe, SleeveEncryption, probe};

/// Encodes a probe. It is a reply if `observed` is a socket address.
fn probe_frame(observed: &str) -> Vec<u8> {
    let observed = observed.parse().ok();

    probe::encode(Probe {
        token: 0x0102_0304_0506_0708,
        is_reply: observed.is_some(),
        mtu: 0,
        tunnels: 5,
        observed,
    })
}

fn fragment_frame(content: FragmentContent) -> Vec<u8> {
    let fragment = FragmentHeader {
        content,
        hop_limit: 9,
        id: 1,
        offset: 2,
        total: 300,
    };

    [&fragment.header()[..], b"part"].concat()
}

#[test]
fn the_recorded_sample_of_sleeves_packets_is_unchanged() {
    let mut sample = Sample::open(&format!("protocol-{}/udp-packets", DIALECT.1));
    let [from, to, session_id] = [1, 2, 3].map(|name| PeerName::from_u64(name).unwrap());

    for (name, frame, df) in [
        ("frame", (2..22).collect::<Vec<u8>>(), Df::Set),
        ("probe", probe_frame("none"), Df::Clear),
        ("reply over IPv4", probe_frame("192.0.2.1:6783"), Df::Clear),
        (
            "reply over IPv6",
            probe_frame("[2001:db8::1]:6783"),
            Df::Clear,
        ),
        (
            "fragment of frames",
            fragment_frame(FragmentContent::Frames),
            Df::Set,
        ),
        (
            "fragment of a probe",
            fragment_frame(FragmentContent::Probe),
            Df::Set,
        ),
    ] {
        for (cipher, aes_gcm) in [("AES-GCM", true), ("XSalsa20", false)] {
            let session = |outbound| SleeveEncryption {
                key: SessionKey::new([7; 32]),
                outbound,
                aes_gcm,
            };

            let mut bytes = Vec::new();
            packet::start(&mut bytes, session_id, true);
            packet::append_record(&mut bytes, from, to, &frame).unwrap();
            Sealer::new(&session(true)).seal(df, &mut bytes).unwrap();
            sample.check_bytes(&format!("{name} with {cipher}"), &bytes);

            let records = Opener::new(&session(false)).open(&mut bytes).unwrap();
            assert_eq!(
                packet::records(records).next().unwrap().unwrap().frame,
                frame
            );
        }
    }
}
