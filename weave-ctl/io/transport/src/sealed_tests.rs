//! Tests of encrypted control connections, including captured ones of Weave Net.
#![allow(clippy::unwrap_used)]

use tokio::net::TcpStream;
use weave_testkit::capture::{self, KeyLogEntry};
use zeroize::Zeroizing;

use super::establish::HandshakeParameters;
use super::tests::{features, pair};
use super::*;
use weave_membership::passwords::Passwords;
use weave_membership::roster::{Applicant, Credentials, Hex, Roster, SecretKey};
use weave_mesh::crypto::{KeyPair, Password, SessionKey};
use weave_mesh::gob::{Decoder, GobValue};
use weave_mesh::handshake::{FLAG_ENCRYPTED, HEADER, PeerFeatures};

const SAME: &str = "(WEAVE_PASSWORD or --password must be the same on all hosts)";

/// Performs a handshake between two peers, the first of which was dialled; returns the results and
/// the addresses.
async fn handshake_pair(
    password: Option<&str>,
    dialler: Option<&str>,
) -> [(
    Result<(EstablishedConnection, PeerFeatures), HandshakeFailure>,
    String,
); 2] {
    let (a, b) = pair().await;
    let addresses = [&a, &b].map(|stream| stream.local_addr().unwrap().to_string());
    let [a, b] = [
        (a, 1, password, Direction::Inbound),
        (b, 2, dialler, Direction::Outbound),
    ]
    .map(async |(stream, number, password, direction)| {
        let password: Option<Password> = password.map(|text| text.parse().unwrap());
        perform_handshake(stream, &features(number), password.as_ref(), direction).await
    });

    let (a, b) = tokio::join!(a, b);
    let [accepted, dialled] = addresses;
    [(a, accepted), (b, dialled)]
}

#[tokio::test]
async fn peers_with_the_same_password_connect() {
    let [(a, _), (b, _)] = handshake_pair(Some("wombat"), Some("wombat")).await;
    let (mut a, of_b) = a.unwrap();
    let (mut b, of_a) = b.unwrap();
    assert_eq!((of_a, of_b), (features(1), features(2)));
    assert!(a.session.is_some() && a.session == b.session);

    let message = MeshMessage::OverlayControl {
        index: 1,
        tag: 3,
        data: vec![9; 200_000],
    };
    let body = message.encode();
    for _ in 0..3 {
        let (sent, received) = tokio::join!(a.writer.send(&body), b.reader.next());
        assert_eq!((sent, received), (Ok(()), Ok(message.clone())));
        b.writer
            .send(&MeshMessage::Heartbeat.encode())
            .await
            .unwrap();
        assert_eq!(a.reader.next().await, Ok(MeshMessage::Heartbeat));
    }

    // An empty message, and one that exceeds the limit only because of the encryption.
    b.writer.send(&[]).await.unwrap();
    b.writer
        .send(&MeshMessage::Heartbeat.encode())
        .await
        .unwrap();
    assert_eq!(a.reader.next().await, Ok(MeshMessage::Heartbeat));
    assert_eq!(a.reader.skipped, 1);

    let error = a.writer.send(&vec![0; MAX_BODY - 15]).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "outgoing message exceeds maximum size: 10485761 > 10485760"
    );

    // A message that is not encrypted, or is too short, ends the connection.
    a.writer.write(&[0, 0, 0, 1, 0]).await.unwrap();
    let error = b.reader.next().await.unwrap_err();
    assert_eq!(error.to_string(), "Unable to decrypt TCP msg");

    b.writer
        .write(&[&[0, 0, 0, 17][..], &[0; 17]].concat())
        .await
        .unwrap();
    let error = a.reader.next().await.unwrap_err();
    assert_eq!(error.to_string(), "Unable to decrypt TCP msg");
}

#[tokio::test]
async fn every_connection_has_its_own_key() {
    let [(first, _), _] = handshake_pair(Some("p"), Some("p")).await;
    let [(second, _), _] = handshake_pair(Some("p"), Some("p")).await;
    assert!(first.unwrap().0.session != second.unwrap().0.session);
}

#[tokio::test]
async fn a_cancelled_read_loses_no_encrypted_data() {
    let [(a, _), (b, _)] = handshake_pair(Some("wombat"), Some("wombat")).await;
    let mut a = a.unwrap().0;
    let mut b = b.unwrap().0;

    let mut sealed = MeshMessage::Heartbeat.encode();
    let tag = a.writer.sealer.as_mut().unwrap().seal(&mut sealed).unwrap();
    let size = u32::try_from(TAG + sealed.len()).unwrap();

    for byte in [&size.to_be_bytes(), tag.as_slice(), &sealed].concat() {
        assert!(futures_util::FutureExt::now_or_never(b.reader.next()).is_none());
        a.writer.write(&[byte]).await.unwrap();
    }
    assert_eq!(b.reader.next().await, Ok(MeshMessage::Heartbeat));
}

#[tokio::test]
async fn both_ends_detect_different_passwords() {
    const PEER_ENCRYPTS: &str =
        "no password specificed, but peer requested an encrypted connection";
    const PEER_IS_PLAIN: &str = "password specified, but peer requested an unencrypted connection";
    const UNDECRYPTABLE: &str = "Unable to decrypt TCP msg";
    const HAS: &str = "has a password, but this host has none";
    const NONE: &str = "has no password, but this host has one";
    const OTHER: &str = "has another password";

    // Repeated, because the order in which the peers finish must not matter.
    for _ in 0..20 {
        for (ours, dialler, our_error, dialler_error) in [
            (
                Some("a"),
                Some("b"),
                (UNDECRYPTABLE, OTHER),
                (UNDECRYPTABLE, OTHER),
            ),
            (Some("a"), None, (PEER_IS_PLAIN, NONE), (PEER_ENCRYPTS, HAS)),
            (None, Some("b"), (PEER_ENCRYPTS, HAS), (PEER_IS_PLAIN, NONE)),
        ] {
            let [(a, accepted), (b, dialled)] = handshake_pair(ours, dialler).await;
            let text = |(cause, theirs): (&str, &str), remote: &str| {
                format!("{cause}: the peer at {remote} {theirs} {SAME}")
            };
            assert_eq!(a.unwrap_err().to_string(), text(our_error, &dialled));
            assert_eq!(b.unwrap_err().to_string(), text(dialler_error, &accepted));
        }
    }
}

/// A host accepts the new and the previous password during a change.
#[tokio::test]
async fn both_passwords_are_accepted_during_a_change() {
    let [new, old, other] = ["new", "old", "other"].map(|text| text.parse::<Password>().unwrap());
    let passwords = Passwords {
        current: new.clone(),
        previous: Some(old.clone()),
    };

    for (dialler, accepted) in [(&new, true), (&old, true), (&other, false)] {
        let (a, b) = pair().await;
        let ours = features(1);
        let theirs = features(2);
        let (a, b) = tokio::join!(
            negotiate(
                a,
                &ours,
                Some(&passwords.current),
                passwords.previous.as_ref(),
                None,
                None,
                Direction::Inbound
            ),
            perform_handshake(b, &theirs, Some(dialler), Direction::Outbound)
        );

        if !accepted {
            assert!(matches!(a, Err(HandshakeFailure::Password { .. })));
            assert!(matches!(b, Err(HandshakeFailure::Password { .. })));
            continue;
        }

        let (mut a, of_b) = a.unwrap();
        let (mut b, of_a) = b.unwrap();
        assert!(
            of_a == features(1)
                && matches!(of_b, HandshakeOutcome::Peer(of_b) if of_b == features(2))
        );
        assert!(a.session == b.session && a.proofs.unwrap().remote_has(dialler));

        let body = MeshMessage::Heartbeat.encode();
        for (from, to) in [
            (&mut a.writer, &mut b.reader),
            (&mut b.writer, &mut a.reader),
        ] {
            from.send(&body).await.unwrap();
            assert_eq!(to.next().await, Ok(MeshMessage::Heartbeat));
        }
    }
}

/// Returns the handshake error if the remote sends `bytes` and then resets or closes the
/// connection.
async fn handshake_error(bytes: &[u8], password: Option<&str>, reset: bool) -> String {
    let (stream, mut remote) = pair().await;
    let address = remote.local_addr().unwrap().to_string();
    remote.write_all(bytes).await.unwrap();

    if reset {
        // Weave Net resets the connection while received data is still unread.
        socket2::SockRef::from(&remote)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
    } else {
        remote.shutdown().await.unwrap();
    }

    let password: Option<Password> = password.map(|text| text.parse().unwrap());
    let ours = features(1);
    let handshake = perform_handshake(stream, &ours, password.as_ref(), Direction::Inbound);
    let error = if reset {
        let reset = async {
            // Header and flag, at least.
            let mut ours = [0; 8];
            remote.read_exact(&mut ours).await.unwrap();
            drop(remote);
        };
        tokio::join!(handshake, reset).0
    } else {
        handshake.await
    };

    error.unwrap_err().to_string().replace(&address, "THEM")
}

#[tokio::test]
async fn an_early_close_is_reported_as_a_probable_password_mismatch() {
    let probably = |theirs: &str| format!(": the peer at THEM probably {theirs} {SAME}");
    let has = "has a password, but this host has none";
    let none = "has no password, but this host has one";

    assert_eq!(
        handshake_error(&HEADER, None, false).await,
        format!("EOF{}", probably(has))
    );
    assert_eq!(
        handshake_error(&HEADER, Some("p"), false).await,
        format!("EOF{}", probably(none))
    );

    let key = KeyPair::new(Zeroizing::new([5; 32])).public();
    let hello = [&HEADER, [FLAG_ENCRYPTED].as_slice(), &key].concat();
    assert_eq!(
        handshake_error(&hello, Some("p"), false).await,
        format!("EOF{}", probably("has another password"))
    );

    let truncated = [&hello, [0, 0, 0, 99, 1, 2, 3].as_slice()].concat();
    assert_eq!(
        handshake_error(&truncated, Some("p"), false).await,
        format!("unexpected EOF{}", probably("has another password"))
    );

    let reported = handshake_error(&hello, Some("p"), true).await;
    assert!(
        reported.ends_with(&probably("has another password")),
        "{reported}"
    );

    let reported = handshake_error(&HEADER, None, true).await;
    assert!(reported.ends_with(&probably(has)), "{reported}");
}

#[tokio::test]
async fn keys_of_low_order_are_refused() {
    let hello = [&HEADER, [FLAG_ENCRYPTED].as_slice(), &[0; 32], &[0; 100]].concat();
    assert_eq!(
        handshake_error(&hello, Some("p"), false).await,
        "the peer at THEM failed the key exchange: the remote's public key is of low order and gives no \
         secret"
    );
}

/// Returns a captured stream (header, flag, key, encrypted messages) and the cipher for its
/// messages.
fn captured(pcap: &[u8], secret: &KeyLogEntry, from_remote: bool) -> (Vec<u8>, TcpCipher) {
    let mut flow = (secret.local, secret.remote);
    if from_remote {
        flow = (flow.1, flow.0);
    }
    let stream = capture::streams(pcap).remove(&flow).unwrap();
    let key = SessionKey::new(secret.session_key);
    (stream, TcpCipher::new(&key, secret.outbound != from_remote))
}

fn key_pair(secret: &KeyLogEntry) -> KeyPair {
    KeyPair::new(Zeroizing::new(secret.local_private))
}

#[test]
fn session_keys_equal_those_of_weave_net() {
    let logs = [
        capture::ENCRYPTED_KEYS,
        capture::WRONG_PASSWORD_KEYS,
        capture::RELAY_KEYS,
        capture::VERSION_1_KEYS,
    ];
    let secrets: Vec<_> = logs.into_iter().flat_map(capture::secrets).collect();
    assert_eq!(secrets.len(), 8);

    for secret in secrets {
        let password = secret.password.parse().unwrap();
        let key = SessionKey::derive(&key_pair(&secret), secret.remote_public, &password).unwrap();
        assert_eq!(key.as_bytes(), &secret.session_key);
    }
}

/// Replays each end of the captured connections, and decrypts all messages.
#[tokio::test]
async fn captured_connections_of_weave_net_decrypt() {
    let mut messages = 0;
    for (pcap, keys) in [
        (capture::ENCRYPTED, capture::ENCRYPTED_KEYS),
        (capture::RELAY, capture::RELAY_KEYS),
    ] {
        // The keys of the relay's remote ends were not captured, but the relay's own messages can
        // be decrypted.
        let from_local = pcap == capture::RELAY;
        for secret in capture::secrets(keys) {
            let (stream, mut remote) = pair().await;
            let (bytes, _) = captured(pcap, &secret, true);
            let ours = features(1);
            let password = secret.password.parse().unwrap();
            let parameters = HandshakeParameters {
                ours: &ours,
                secret: Some((key_pair(&secret), &password)),
                previous: None,
                node_key: None,
                direction: if secret.outbound {
                    Direction::Outbound
                } else {
                    Direction::Inbound
                },
                header_timeout: Duration::from_secs(60),
                read_timeout: Duration::from_secs(60),
            };

            let reply = tokio::spawn(async move {
                remote.write_all(&bytes).await.unwrap();
                remote.shutdown().await.unwrap();
                remote
            });

            let (mut connected, theirs) = parameters.perform(stream).await.unwrap();
            let host = secret.remote.ip().octets()[3];
            assert_eq!(theirs.name.to_bytes(), [0x7a, 0, 0, 0, 0, host]);
            assert_eq!(theirs.nickname, format!("host{host}"));

            let end = loop {
                match connected.reader.next().await {
                    Ok(_) => messages += 1,
                    Err(error) => break error,
                }
            };
            assert_eq!(
                (end.to_string().as_str(), connected.reader.skipped),
                ("EOF", 0)
            );
            drop(reply.await.unwrap());

            if from_local {
                let (bytes, mut opener) = captured(pcap, &secret, false);
                let mut sealed = sealed_messages(&bytes).into_iter();
                let features =
                    PeerFeatures::decode(&open(&mut opener, sealed.next().unwrap()).unwrap())
                        .unwrap();
                assert_eq!(features.nickname, "host2");
                for message in sealed {
                    let opened = open(&mut opener, message).unwrap();
                    assert!(MeshMessage::decode(&opened).unwrap().is_some());
                    messages += 1;
                }
            }
        }
    }

    // The expected number was counted with an independent decoder.
    assert_eq!(messages, 27 + 41);
}

/// Returns the encrypted messages after header, flag and key.
fn sealed_messages(stream: &[u8]) -> Vec<&[u8]> {
    let (hello, mut rest) = stream.split_at(HEADER.len() + 33);
    assert_eq!(hello[HEADER.len()], FLAG_ENCRYPTED);

    let mut messages = Vec::new();
    while let Some((size, tail)) = rest.split_first_chunk::<4>() {
        let (message, tail) = tail.split_at(u32::from_be_bytes(*size) as usize);
        messages.push(message);
        rest = tail;
    }

    assert!(rest.is_empty());
    messages
}

fn open(opener: &mut TcpCipher, sealed: &[u8]) -> Result<Vec<u8>, Undecryptable> {
    let (tag, message) = sealed.split_first_chunk().unwrap();
    let mut message = message.to_vec();
    opener.open(tag, &mut message).map(|()| message)
}

/// Takes the role of host1, whose password differs from that of host2.
#[tokio::test]
async fn weave_net_with_another_password() {
    let secrets = capture::secrets(capture::WRONG_PASSWORD_KEYS);
    let mut reported = Vec::new();
    for secret in &secrets {
        let (bytes, mut opener) = captured(capture::WRONG_PASSWORD, secret, false);
        let own = open(&mut opener, sealed_messages(&bytes)[0]).unwrap();
        assert_eq!(PeerFeatures::decode(&own).unwrap().nickname, "host1");

        let (bytes, mut opener) = captured(capture::WRONG_PASSWORD, secret, true);
        for message in sealed_messages(&bytes) {
            assert_eq!(open(&mut opener, message), Err(Undecryptable));
        }
        reported.push(handshake_error(&bytes, Some(&secret.password), false).await);
    }

    reported.sort();
    assert_eq!(
        reported,
        [
            format!("EOF: the peer at THEM probably has another password {SAME}"),
            format!("Unable to decrypt TCP msg: the peer at THEM has another password {SAME}"),
        ]
    );
}

/// host2 has a password and dials host1, which has none.
#[tokio::test]
async fn weave_net_with_a_password_at_one_end_only() {
    let streams = capture::streams(capture::PASSWORD_OR_NONE);
    assert_eq!(streams.len(), 4);
    for ((from, _), stream) in streams {
        if from.port() == 6783 {
            let reported = handshake_error(&stream, Some("p"), false).await;
            let text = "password specified, but peer requested an unencrypted connection: the peer at THEM has \
                        no password, but this host has one";
            assert_eq!(reported, format!("{text} {SAME}"));
        } else {
            // host2 has read host1's flag, and closed the connection before it sent its own.
            let reported = handshake_error(&stream, None, true).await;
            let text = ": the peer at THEM probably has a password, but this host has none";
            assert!(reported.ends_with(&format!("{text} {SAME}")), "{reported}");
        }
    }
}

/// Version 1 uses the same encryption, in byte strings of one gob stream (wire.md 2.9).
#[test]
fn captured_version_1_connections_decrypt() {
    let mut messages = 0;
    for secret in capture::secrets(capture::VERSION_1_KEYS) {
        for from_remote in [false, true] {
            let (stream, mut opener) = captured(capture::VERSION_1, &secret, from_remote);
            let mut decoder = Decoder::new(&stream[HEADER.len()..]);
            let features = decoder.next_value().unwrap().unwrap();
            let keys = features.as_map("features").unwrap();

            assert!(
                keys.iter()
                    .any(|(key, _)| key.as_str("key") == Ok("PublicKey"))
            );

            while let Some(value) = decoder.next_value().unwrap() {
                let GobValue::Bytes(sealed) = value else {
                    panic!("{value:?}");
                };
                let opened = open(&mut opener, &sealed).unwrap();
                // Sleeve's tags 1 to 3 are used only with peers that do not send `Overlays`.
                let known = MeshMessage::decode(&opened).unwrap().is_some();
                assert!(known != matches!(opened[0], 1..=3));
                messages += 1;
            }
        }
    }

    // Each message was captured at both ends.
    assert_eq!(messages, 2 * 20);
}

#[tokio::test]
async fn trust_is_exchanged() {
    let (a, b): (TcpStream, TcpStream) = pair().await;
    let password: Password = "p".parse().unwrap();
    let trusting = PeerFeatures {
        trusted: true,
        ..features(1)
    };
    let ours = features(2);
    let theirs = Some(&password);

    let (a, b) = tokio::join!(
        perform_handshake(a, &trusting, theirs, Direction::Inbound),
        perform_handshake(b, &ours, theirs, Direction::Outbound)
    );

    let (a, of_b) = a.unwrap();
    let (b, of_a) = b.unwrap();
    assert_eq!((a.trusted_by_us, of_b.trusted), (true, false));
    assert_eq!((b.trusted_by_us, of_a.trusted), (false, true));
    // The control connection is encrypted all the same.
    assert!(a.session.is_some() && b.session.is_some());
}

/// Returns the credentials of the creator of a cluster. Its key and its recovery key follow from
/// `number`.
fn creator(number: u8) -> Credentials {
    let key = SecretKey::from(Hex([number; 32]));
    let host = Applicant {
        name: features(1).name,
        nickname: String::new(),
    };
    let roster = Roster::create(&Hex([!number; 32]).into(), key.public(), host).unwrap();
    Credentials::new(key, roster)
}

#[tokio::test]
async fn both_ends_of_tls_get_the_same_new_key() {
    let ours = creator(1);
    let features = features(1);
    let mut keys = Vec::new();

    for _ in 0..2 {
        let (a, b) = pair().await;
        let end = |stream, direction| {
            negotiate(stream, &features, None, None, Some(&ours), None, direction)
        };

        let ((mut a, _), (mut b, _)) =
            tokio::try_join!(end(a, Direction::Inbound), end(b, Direction::Outbound)).unwrap();
        assert!(a.session.is_some() && a.session == b.session && !keys.contains(&a.session));

        let large = MeshMessage::Reconcile(vec![7; 1 << 20]);
        let body = large.encode();
        let ((), received) = tokio::try_join!(a.writer.send(&body), b.reader.next()).unwrap();
        assert_eq!(received, large);

        keys.push(a.session.take());
        drop(a);
        assert!(matches!(
            b.reader.next().await,
            Err(TransportError::Ended(_))
        ));
    }
}

#[tokio::test]
async fn a_stranger_inside_tls_is_told_only_that_it_is_refused() {
    let (a, b) = pair().await;
    let ours = creator(1);
    let theirs = creator(2);
    let features = features(1);

    let stranger = async {
        let mut link = EstablishedConnection::new(b, Duration::from_secs(60)).unwrap();
        establish::exchange_headers(&mut link, 3..=3, Direction::Outbound)
            .await
            .unwrap();
        assert_eq!(
            tls::encrypt(&mut link, &theirs.key, Direction::Outbound)
                .await
                .unwrap(),
            ours.key.public()
        );

        // The admissions of the listener itself do not help another key.
        let hello = tls::Hello::Member(ours.roster.chain(ours.key.public()));
        link.writer
            .send(&serde_json::to_vec(&hello).unwrap())
            .await
            .unwrap();
        assert_eq!(
            link.reader.frame(1000).await.unwrap().body(),
            br#"{"refused":["NotMember",[]]}"#
        );
        assert!(link.reader.frame(1000).await.is_err());
    };

    let (refused, ()) = tokio::join!(
        negotiate(
            a,
            &features,
            None,
            None,
            Some(&ours),
            None,
            Direction::Inbound
        ),
        stranger
    );
    assert!(matches!(refused, Err(HandshakeFailure::Unwelcome(..))));
}
