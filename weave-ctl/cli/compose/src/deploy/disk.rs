//! Facts about files and about this machine, which both ends of a deployment need.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, BufRead as _, BufReader, ErrorKind};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use weave_release::tree::{Access, ContentHash};

use crate::host_map::short_name;
use crate::{Failure, dotenv};

pub(super) fn hash_file(path: &Path) -> io::Result<ContentHash> {
    let mut file = BufReader::with_capacity(64 << 10, File::open(path)?);
    let mut hasher = Sha256::new();

    loop {
        let part = file.fill_buf()?;
        let length = part.len();
        if length == 0 {
            return Ok(hasher.into());
        }

        hasher.update(part);
        file.consume(length);
    }
}

/// Hashes a file without the line that weave may have added. Returns `None` if nothing else is there.
pub(super) fn private_hash(path: &Path) -> Result<Option<ContentHash>, Failure> {
    let content = match fs::read(path) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::NotFound | ErrorKind::IsADirectory | ErrorKind::NotADirectory
            ) =>
        {
            return Ok(None);
        }
        content => content.map_err(|error| failure!("Cannot read {}: {error}", path.display()))?,
    };

    let content = match String::from_utf8(content) {
        Ok(text) => dotenv::without_our_line(&text).into_bytes(),
        Err(binary) => binary.into_bytes(),
    };
    Ok((!content.trim_ascii().is_empty()).then(|| ContentHash::of(&content)))
}

pub(super) fn access_of(metadata: &Metadata) -> Access {
    Access {
        mode: metadata.mode() & 0o7777,
        owner: Some((metadata.uid(), metadata.gid())),
    }
}

/// Only root can give a file away, so those of another user stay that user's.
pub(super) fn set_access(file: &File, access: Access) -> io::Result<()> {
    if let Some((user, group)) = access.owner.filter(|_| nix::unistd::geteuid().is_root()) {
        fchown(file, Some(user), Some(group))?;
    }

    file.set_permissions(Permissions::from_mode(access.mode))
}

/// What the user cannot read was written by a container.
pub(super) fn is_unreadable(path: &Path) -> bool {
    nix::unistd::access(path, nix::unistd::AccessFlags::R_OK) == Err(nix::errno::Errno::EACCES)
}

pub(super) fn hostname() -> Result<String, Failure> {
    Ok(nix::unistd::gethostname()
        .map_err(Failure::error)?
        .to_string_lossy()
        .into_owned())
}

/// Returns whether `host` is this machine's full or short hostname. A destination with a user or
/// another domain may be a different machine with the same short name, so it is reached through
/// `ssh`.
pub(super) fn is_this_machine(host: &str) -> bool {
    hostname().is_ok_and(|own| {
        host.eq_ignore_ascii_case(&own) || host.eq_ignore_ascii_case(short_name(&own))
    })
}
