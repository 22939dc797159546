//! The publisher's SSH key, which signs the checksums of a release. Nearly every host has
//! `ssh-keygen` to verify them.
//!
//! A build runs the scripts of hundreds of crates, so it gets only the public key. The publisher
//! signs afterwards.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, bail};

/// Purpose of the signature, so that nothing else that the key has signed passes for a release.
/// `install.sh` and the release workflow have it too.
const NAMESPACE: &str = "weave-release";
/// Beginnings of the names of OpenSSH's key types.
const KEY_TYPES: [&str; 3] = ["ssh-", "ecdsa-", "sk-"];

/// Type and value of a public SSH key, without its comment.
pub struct PublicKey(String);

impl PublicKey {
    /// Reads a file such as `id_ed25519.pub`.
    pub fn read(file: &Path) -> Result<Self> {
        let text =
            fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;

        let mut words = text.split_whitespace();
        match (words.next(), words.next()) {
            (Some(kind), Some(value)) if KEY_TYPES.iter().any(|start| kind.starts_with(start)) => {
                Ok(Self(format!("{kind} {value}")))
            }
            _ => bail!(
                "--public-key needs a public SSH key: the .pub file from 'ssh-keygen -t ed25519'"
            ),
        }
    }

    /// Returns the key as it appears in OpenSSH's files.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// Returns the shell command that writes the signature of a file to `FILE.sig`.
pub fn command(file: &Path) -> String {
    format!(
        "ssh-keygen -Y sign -n {NAMESPACE} -f PRIVATE_KEY {}",
        file.display()
    )
}
