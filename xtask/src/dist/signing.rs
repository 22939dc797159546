//! Signs the checksums of a release with an SSH key, because nearly every host has `ssh-keygen` to verify them.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::setup;
use crate::shell::{run, stdout_of};

/// Purpose of the signature, so that nothing else that the key has signed passes for a release. `install.sh` has it too.
const NAMESPACE: &str = "weave-release";

/// Key of the publisher.
pub struct SigningKey {
    file: PathBuf,
    /// Type and value of the public key, without its comment.
    pub public: String,
}

impl SigningKey {
    /// Reads a private key. `ssh-keygen` asks for its passphrase, if it has one.
    pub fn open(file: &Path) -> Result<Self> {
        setup::need(&[("ssh-keygen", "openssh-client")])?;
        let line = stdout_of(Command::new("ssh-keygen").args(["-y", "-f"]).arg(file))
            .context("--sign-key needs a private SSH key, such as one from 'ssh-keygen -t ed25519'")?;
        Ok(Self {
            file: file.to_owned(),
            public: Vec::from_iter(line.split_whitespace().take(2)).join(" "),
        })
    }

    /// Writes the signature of a file to `FILE.sig`.
    pub fn sign(&self, file: &Path) -> Result<()> {
        run(Command::new("ssh-keygen")
            .args(["-Y", "sign", "-n", NAMESPACE, "-f"])
            .arg(&self.file)
            .arg(file))
    }
}
