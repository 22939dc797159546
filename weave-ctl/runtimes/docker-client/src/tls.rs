//! TLS 1.2 and 1.3 for the Docker API proxy's TCP listeners (control.md 4.8) and for connections to
//! the Docker engine.
//!
//! `acceptor` builds the server side from `TlsOptions`. `connect` builds the client side from the
//! same environment variables and certificate files as Docker's own client.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};
use tokio_rustls::rustls::{
    ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion, version,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use weave_os::stream::Stream;

#[expect(
    deprecated,
    reason = "rustls advises against ring only because it has no post-quantum key exchange"
)]
fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// Supported TLS versions.
const VERSIONS: [&SupportedProtocolVersion; 2] = [&version::TLS13, &version::TLS12];
const PROTOCOL: &[u8] = b"http/1.1";
/// Name of the file with the CA certificates. This and the next two names follow Docker's
/// convention.
pub const CA: &str = "ca.pem";
/// Name of the file with this side's certificate.
pub const CERT: &str = "cert.pem";
/// Name of the file with this side's private key.
pub const KEY: &str = "key.pem";

/// Certificate files of the proxy's listeners.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TlsOptions {
    /// True if clients must present a certificate that the CA has signed.
    pub verify: bool,
    /// File with the CA certificates.
    pub ca: PathBuf,
    /// File with the proxy's certificate chain.
    pub cert: PathBuf,
    /// File with the proxy's private key.
    pub key: PathBuf,
}

/// Invalid TLS configuration.
#[derive(Debug, thiserror::Error)]
#[error("Could not configure tls for proxy: {0}")]
pub struct TlsError(String);

/// Creates the TLS acceptor of the proxy's listeners.
///
/// # Errors
/// Fails if a file is missing or damaged, or the key does not belong to the certificate.
pub fn acceptor(options: &TlsOptions) -> Result<TlsAcceptor, TlsError> {
    let provider = Arc::new(provider());
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&VERSIONS)
        .map_err(|e| TlsError(e.to_string()))?;
    let builder = if options.verify {
        let roots = Arc::new(load_ca(&options.ca)?);
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, provider.clone()).build();
        builder.with_client_cert_verifier(verifier.map_err(|e| TlsError(e.to_string()))?)
    } else {
        builder.with_no_client_auth()
    };

    let KeyPair { chain, secret } = load_key_pair(&options.cert, &options.key)?;
    let certified = CertifiedKey::from_der(chain, secret, &provider)
        .map_err(|e| key_mismatch(&options.key, &e))?;

    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(certified)));
    config.alpn_protocols = vec![PROTOCOL.to_vec()];
    Ok(TlsAcceptor::from(Arc::new(config)))
}

fn load_ca(path: &Path) -> Result<RootCertStore, TlsError> {
    let pem = fs::read(path).map_err(|e| ca_error(path, &e))?;

    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&pem) {
        let certificate = certificate.map_err(|e| ca_error(path, &e))?;
        roots.add(certificate).map_err(|e| ca_error(path, &e))?;
    }

    if roots.is_empty() {
        return Err(ca_error(path, &"no certificate in it"));
    }

    Ok(roots)
}

fn ca_error(path: &Path, error: &dyn std::fmt::Display) -> TlsError {
    let path = path.display();
    TlsError(format!(
        "Couldn't read CA certificate: open {path}: {error}"
    ))
}

/// Certificate chain with its private key.
struct KeyPair {
    chain: Vec<CertificateDer<'static>>,
    secret: PrivateKeyDer<'static>,
}

/// Reads a certificate chain and its private key.
fn load_key_pair(cert: &Path, key: &Path) -> Result<KeyPair, TlsError> {
    let chain = fs::read(cert).map_err(|e| file_error(cert, &e))?;
    let secret = fs::read(key).map_err(|e| file_error(key, &e))?;

    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&chain).collect();
    let chain = chain.map_err(|e| file_error(cert, &e))?;
    if chain.is_empty() {
        return Err(file_error(cert, &"no certificate in it"));
    }

    let secret = PrivateKeyDer::from_pem_slice(&secret).map_err(|e| file_error(key, &e))?;
    Ok(KeyPair { chain, secret })
}

/// Returns the error for a private key that has an unknown type or doesn't match the certificate.
fn key_mismatch(key: &Path, error: &dyn std::fmt::Display) -> TlsError {
    let why = format!("this key does not fit the certificate: {error}");
    file_error(key, &why)
}

fn file_error(path: &Path, error: &dyn std::fmt::Display) -> TlsError {
    TlsError(format!("{}: {error}", path.display()))
}

/// Environment variable with the directory of the client certificates.
pub const CERT_PATH_VARIABLE: &str = "DOCKER_CERT_PATH";

/// Returns the directory of the client certificates: `DOCKER_CERT_PATH`, or `~/.docker`.
pub fn client_directory(lookup: impl Fn(&str) -> Option<String>) -> PathBuf {
    if let Some(directory) = lookup(CERT_PATH_VARIABLE).filter(|value| !value.is_empty()) {
        return PathBuf::from(directory);
    }

    let home = lookup("HOME").filter(|value| !value.is_empty());
    PathBuf::from(home.unwrap_or_else(|| "/".to_owned())).join(".docker")
}

/// Returns the directory of the client certificates if `DOCKER_TLS_VERIFY` asks for TLS, else
/// `None`.
pub(super) fn client_directory_if_enabled() -> Option<PathBuf> {
    std::env::var_os("DOCKER_TLS_VERIFY").filter(|value| !value.is_empty())?;

    Some(client_directory(|name| std::env::var(name).ok()))
}

/// Checks the TLS configuration for the engine at `address`, if `DOCKER_TLS_VERIFY` asks for TLS.
///
/// # Errors
/// Fails if the certificates in `DOCKER_CERT_PATH` are missing or damaged.
pub fn check_client(address: &str) -> Result<(), String> {
    let created = client_directory_if_enabled().map(|directory| connector(&directory, address));
    created.transpose().map(drop).map_err(|error| error.0)
}

/// Starts TLS with the engine at `address`, whose certificate must be signed by the CA in
/// `directory`.
pub(super) async fn connect(
    directory: &Path,
    address: &str,
    stream: TcpStream,
) -> io::Result<Box<dyn Stream>> {
    let (connector, name) = connector(directory, address).map_err(|e| io::Error::other(e.0))?;
    Ok(Box::new(connector.connect(name, stream).await?))
}

fn client_error(error: &dyn std::fmt::Display) -> TlsError {
    TlsError(format!("TLS, for DOCKER_TLS_VERIFY: {error}"))
}

fn connector(
    directory: &Path,
    address: &str,
) -> Result<(TlsConnector, ServerName<'static>), TlsError> {
    let roots = load_ca(&directory.join(CA)).map_err(|e| client_error(&e.0))?;
    let builder = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&VERSIONS)
        .map_err(|e| client_error(&e))?
        .with_root_certificates(roots);

    let cert = directory.join(CERT);
    let key = directory.join(KEY);
    // As with Docker's own client, the client certificate is optional. The engine decides whether
    // to accept a connection without one.
    let mut config = if cert.exists() || key.exists() {
        let KeyPair { chain, secret } =
            load_key_pair(&cert, &key).map_err(|e| client_error(&e.0))?;
        let config = builder.with_client_auth_cert(chain, secret);
        config.map_err(|e| client_error(&key_mismatch(&key, &e).0))?
    } else {
        builder.with_no_client_auth()
    };
    config.alpn_protocols = vec![PROTOCOL.to_vec()];

    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned())
        .map_err(|e| client_error(&e))?;

    Ok((TlsConnector::from(Arc::new(config)), name))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn missing_and_damaged_files_are_named() {
        let dir = tempfile::tempdir().unwrap();
        let options = |verify| TlsOptions {
            verify,
            ca: dir.path().join(CA),
            cert: dir.path().join(CERT),
            key: dir.path().join(KEY),
        };
        let error = |verify| {
            acceptor(&options(verify))
                .err()
                .map(|e| e.to_string())
                .unwrap_or_default()
        };

        assert!(
            error(false).contains("cert.pem: No such file"),
            "{}",
            error(false)
        );

        let text = error(true);
        assert!(
            text.starts_with(
                "Could not configure tls for proxy: Couldn't read CA certificate: open "
            ),
            "{text}"
        );

        fs::write(dir.path().join(CA), "nothing").unwrap();
        assert!(error(true).ends_with("no certificate in it"));

        fs::write(dir.path().join(CERT), "nothing").unwrap();
        assert!(
            error(false).contains("key.pem: No such file"),
            "{}",
            error(false)
        );

        fs::write(dir.path().join(KEY), "nothing").unwrap();
        assert!(error(false).contains("cert.pem"));
    }

    #[test]
    fn client_needs_the_authority_but_no_certificate() {
        let dir = tempfile::tempdir().unwrap();

        let created = connector(dir.path(), "127.0.0.1:2376").map(drop);
        let error = created.map_err(|e| e.0).err().unwrap_or_default();

        assert!(error.contains("Couldn't read CA certificate"), "{error}");
    }
}
