//! TLS 1.3 with raw public keys at both ends (RFC 7250), for connections and for the key exchange
//! (wire.md 13.3, 14.2). Sessions are never resumed, so that each handshake proves both keys.

use std::sync::Arc;
use std::time::Duration;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{AlwaysResolvesClientRawPublicKeys, Resumption};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{AlwaysResolvesServerRawPublicKeys, NoServerSessionStorage};
use rustls::sign::CertifiedKey;
use rustls::time_provider::TimeProvider;
use rustls::version::TLS13;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, ServerConfig,
    SignatureScheme,
};
use zeroize::Zeroizing;

use crate::roster::{Hex, PublicKey, SecretKey};

/// Returns the cryptography for TLS.
#[expect(
    deprecated,
    reason = "rustls advises against ring only because it has no post-quantum key exchange"
)]
#[must_use]
pub fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// DER headers that precede the 32 bytes of an Ed25519 private key (PKCS #8) and public key (RFC
/// 8410).
const PRIVATE_PREFIX: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
const PUBLIC_PREFIX: &[u8] = b"\x30\x2a\x30\x05\x06\x03\x2b\x65\x70\x03\x21\x00";

/// Verifier that accepts any key, as long as the remote proves that it has the private half. After
/// the handshake, the caller checks the key against the roster.
#[derive(Debug)]
struct AnyKey;

/// Implements the methods that both kinds of verifiers have.
macro_rules! verify_signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(Error::General("TLS 1.2 is not offered".to_owned()))
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            key: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = provider().signature_verification_algorithms;
            verify_tls13_signature_with_raw_key(
                message,
                &key.as_ref().into(),
                signature,
                &algorithms,
            )
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }

        fn requires_raw_public_keys(&self) -> bool {
            true
        }
    };
}

impl ServerCertVerifier for AnyKey {
    verify_signatures!();

    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }
}

impl ClientCertVerifier for AnyKey {
    verify_signatures!();

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }
}

/// Constant time of day: raw keys do not expire, and the control plane reads no clock.
#[derive(Debug)]
struct NoClock;

impl TimeProvider for NoClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(Duration::ZERO))
    }
}

fn certified_key(key: &SecretKey) -> Result<Arc<CertifiedKey>, Error> {
    let private = Zeroizing::new([PRIVATE_PREFIX, &Hex::from(key.clone()).0].concat());
    let public = [PUBLIC_PREFIX, key.public().as_bytes()].concat();
    let signer = ring::sign::any_eddsa_type(&private.as_slice().into())?;
    Ok(Arc::new(CertifiedKey::new(vec![public.into()], signer)))
}

/// Returns the configuration of a client with this key.
///
/// # Errors
/// Fails if the provider does not support TLS 1.3.
pub fn client_config(key: &SecretKey, provider: CryptoProvider) -> Result<ClientConfig, Error> {
    let ours = certified_key(key)?;
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyKey))
        .with_client_cert_resolver(Arc::new(AlwaysResolvesClientRawPublicKeys::new(ours)));

    config.resumption = Resumption::disabled();
    config.time_provider = Arc::new(NoClock);
    Ok(config)
}

/// Returns the configuration of a server with this key.
///
/// # Errors
/// Fails if the provider does not support TLS 1.3.
pub fn server_config(key: &SecretKey, provider: CryptoProvider) -> Result<ServerConfig, Error> {
    let ours = certified_key(key)?;
    let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(AnyKey))
        .with_cert_resolver(Arc::new(AlwaysResolvesServerRawPublicKeys::new(ours)));

    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.time_provider = Arc::new(NoClock);
    Ok(config)
}

/// Returns the key that the remote has proved; `None` during the handshake, or if it is not
/// Ed25519.
#[must_use]
pub fn peer_key(tls: &CommonState) -> Option<PublicKey> {
    if tls.is_handshaking() {
        return None;
    }
    let key = tls.peer_certificates()?.first()?;
    key.strip_prefix(PUBLIC_PREFIX)?
        .try_into()
        .ok()
        .map(PublicKey::from_bytes)
}
