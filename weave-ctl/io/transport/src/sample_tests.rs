//! Recorded sample of the handshake with host keys (tests/data/README.md).
//!
//! TLS can't be replayed. So a bare TLS client sends what was recorded before and inside it.
#![allow(clippy::unwrap_used)]

use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio_rustls::TlsConnector;
use weave_membership::roster::{
    AdmissionRefusal, Applicant, Credentials, Fingerprint, Hex, Roster, SecretKey,
};
use weave_membership::tls::{client_config, provider};
use weave_mesh::crypto::SessionKey;
use weave_mesh::handshake::{DIALECT, KEYS, STREAM, header};
use weave_testkit::sample::Sample;

use crate::establish::{Direction, HandshakeOutcome, negotiate};
use crate::tests::{features, pair};
use crate::tls::Hello;

fn applicant() -> Applicant {
    Applicant {
        name: features(1).name,
        nickname: "host1".to_owned(),
    }
}

#[tokio::test]
async fn the_recorded_sample_of_the_handshake_is_accepted() {
    let mut sample = Sample::open(&format!("protocol-{}/handshake", DIALECT.1));
    let key = SecretKey::from(Hex([1; 32]));
    let roster = Roster::create(&Hex([2; 32]).into(), key.public(), applicant()).unwrap();
    let hello = serde_json::to_string(&Hello::Member(roster.chain(key.public()))).unwrap();
    let messages = [
        sample.recorded("hello", &hello).into_bytes(),
        sample.recorded_bytes("features", &features(2).encode()),
    ];
    sample.check_bytes("header of a stream", &header(&(STREAM..=STREAM)));

    let (accepted, mut dialled) = pair().await;
    let dialler = async {
        let mut bytes = sample.recorded_bytes("header", &header(&(KEYS..=KEYS)));
        dialled.write_all(&bytes).await.unwrap();
        dialled.read_exact(&mut bytes).await.unwrap();
        sample.check_bytes("header", &bytes);

        let connector = TlsConnector::from(Arc::new(client_config(&key, provider()).unwrap()));
        let mut tls = connector
            .connect(Ipv4Addr::LOCALHOST.into(), dialled)
            .await
            .unwrap();

        let mut answers = Vec::new();
        for message in messages {
            tls.write_u32(message.len().try_into().unwrap())
                .await
                .unwrap();
            tls.write_all(&message).await.unwrap();
            tls.flush().await.unwrap();

            let mut answer = vec![0; tls.read_u32().await.unwrap() as usize];
            tls.read_exact(&mut answer).await.unwrap();
            answers.push(answer);
        }

        sample.check_json(
            "hello",
            &serde_json::from_slice::<Hello>(&answers[0]).unwrap(),
        );

        let (_, connection) = tls.get_ref();
        connection
            .export_keying_material([0; 32], b"EXPORTER-weave-overlays", None)
            .unwrap()
    };

    let ours = features(1);
    let credentials = Credentials::new(key.clone(), roster);
    let listener = negotiate(
        accepted,
        &ours,
        None,
        None,
        Some(&credentials),
        None,
        Direction::Inbound,
    );

    let (secret, result) = tokio::join!(dialler, listener);
    let (link, peer) = result.unwrap();
    assert!(matches!(peer, HandshakeOutcome::Peer(theirs) if theirs == features(2)));
    assert!(link.session == Some(SessionKey::new(secret)));
}

#[test]
fn the_recorded_sample_of_joining_is_only_extended() {
    use AdmissionRefusal::*;

    let mut sample = Sample::open(&format!("protocol-{}/joining", DIALECT.1));
    let token = weave_membership::roster::token::JoinToken {
        cluster: Fingerprint::from_bytes([1; 16]),
        issuer: Fingerprint::from_bytes([2; 16]),
        secret: Hex([3; 16]),
        addresses: Vec::new(),
        settings: Vec::new(),
    };
    let records = vec!["record".to_owned()];

    sample.check_json("request", &Hello::Join(token.proof(), applicant()));
    sample.check_json("ID of the token", &token.proof().fingerprint());
    sample.check_json("admission", &Hello::Joined(records.clone()));
    sample.check_json("refusal", &Hello::Refused(Revoked, records));
    sample.check_json(
        "refusals of tokens",
        &[
            UnknownToken,
            UsedToken,
            NoFreeUse,
            BurntToken,
            ExpiredToken,
            NotAdmin,
        ],
    );
    sample.check_json(
        "refusals of hosts",
        &[
            NotMember,
            Expired,
            NameTaken,
            NameOwnsAddresses,
            Nickname,
            NotSaved,
            Unacceptable,
        ],
    );
    sample.check_json("refusal of a nickname", &NicknameTaken);
}
