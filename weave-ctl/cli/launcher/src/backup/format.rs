//! Format of the backup file: the line `weave-backup VERSION SHA256`, followed by one JSON object
//! (control.md 8.8). The file is not compressed, so its size bounds the work of reading it.

use std::collections::BTreeMap;
use std::io::{self, Read};

use serde::{Deserialize, Serialize};
use weave_daemon::store::{StoreSnapshot, VERSION};
use weave_membership::roster::{Credentials, Hex};
use weave_types::file_names::PASSWORD_FILES;
use zeroize::Zeroizing;

use crate::launch::layers::ConfigLayers;

const MAGIC: &[u8] = b"weave-backup ";
/// Maximum size of a backup, in bytes.
const MAX_SIZE: usize = 64 << 20;

/// Everything that is needed to restore a host.
#[derive(Serialize, Deserialize)]
pub(super) struct Backup {
    pub(super) store: StoreSnapshot,
    pub(super) options: ConfigLayers,
    /// Key and roster, without the invitations.
    pub(super) credentials: Option<Credentials>,
    /// Content of the [`PASSWORD_FILES`], by name.
    pub(super) passwords: BTreeMap<String, Vec<u8>>,
    /// Content of the configuration file.
    pub(super) config: Option<String>,
    /// Content of the files in the policy directory, by name.
    pub(super) policies: BTreeMap<String, String>,
}

/// Reason why a file cannot be restored.
#[derive(Debug, thiserror::Error)]
pub(super) enum FormatError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(
        "it is not a file from 'weave backup'. If you have compressed or encrypted it, undo that first"
    )]
    Foreign,
    #[error(
        "it has data version {0}, and this weave reads version {VERSION}: install the weave that wrote it"
    )]
    Version(u32),
    #[error("it is larger than {} MiB", MAX_SIZE >> 20)]
    TooLarge,
    #[error("it is damaged or incomplete: use another copy, or an older backup")]
    Damaged,
}

impl Backup {
    pub(super) fn encode(&self) -> Result<Zeroizing<Vec<u8>>, FormatError> {
        let mut body = Zeroizing::new(serde_json::to_vec(self).map_err(io::Error::from)?);
        body.push(b'\n');
        let header = format!("{VERSION} {}\n", Hex::<32>::hash_of(&body));
        let bytes = Zeroizing::new([MAGIC, header.as_bytes(), &body].concat());

        // Read the result back, so that an unusable backup fails now and not when it is needed.
        Self::decode(bytes.as_slice())?;
        Ok(bytes)
    }

    pub(super) fn decode(input: impl Read) -> Result<Self, FormatError> {
        let mut bytes = Zeroizing::new(Vec::new());
        input.take(MAX_SIZE as u64 + 1).read_to_end(&mut bytes)?;
        let rest = bytes.strip_prefix(MAGIC).ok_or(FormatError::Foreign)?;

        let mut fields = rest.splitn(3, u8::is_ascii_whitespace);
        let version = next_field(&mut fields)?
            .parse()
            .map_err(|_| FormatError::Damaged)?;
        if version != VERSION {
            return Err(FormatError::Version(version));
        }
        if bytes.len() > MAX_SIZE {
            return Err(FormatError::TooLarge);
        }

        let checksum = next_field(&mut fields)?;
        let body = next_field(&mut fields)?;
        if checksum != Hex::<32>::hash_of(body.as_bytes()).to_string() {
            return Err(FormatError::Damaged);
        }

        // Discard the parser's error, because its message could quote a secret key.
        let backup = serde_json::from_str(body).ok();
        backup.filter(Self::is_valid).ok_or(FormatError::Damaged)
    }

    fn is_valid(&self) -> bool {
        self.passwords
            .keys()
            .all(|name| PASSWORD_FILES.contains(&name.as_str()))
            && self.policies.keys().all(|name| is_policy_file(name))
            && self
                .store
                .load()
                .is_ok_and(|stored| stored.identity.is_some())
    }
}

/// Returns the next field of a backup as text.
fn next_field<'a>(fields: &mut impl Iterator<Item = &'a [u8]>) -> Result<&'a str, FormatError> {
    fields
        .next()
        .and_then(|field| str::from_utf8(field).ok())
        .ok_or(FormatError::Damaged)
}

/// Returns whether a file contains something other than a backup. Empty files and truncated backups
/// don't count.
pub(super) fn is_foreign(file: impl Read) -> bool {
    let mut start = Vec::new();
    file.take(MAGIC.len() as u64)
        .read_to_end(&mut start)
        .is_err()
        || !MAGIC.starts_with(&start)
}

/// Returns whether the daemon would load a file with this name from the policy directory. Hidden
/// files and names with a path separator are rejected.
pub(super) fn is_policy_file(name: &str) -> bool {
    let is_plain = name.len() <= 255 && !name.starts_with('.') && !name.contains(['/', '\0']);
    is_plain && matches!(name.rsplit_once('.'), Some((_, "yaml" | "yml" | "json")))
}
