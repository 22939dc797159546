//! Determines the peer name of this host from the options, saved state, the bridge, or the
//! machine's IDs (wire.md 10.1, 12.24).

use std::io;
use std::path::{Path, PathBuf};

use rand::{Rng, RngExt};
use sha2::{Digest, Sha256};
use tracing::{info, warn};
use weave_node::PeerIdentity;
use weave_types::name::PeerName;

/// Salt for hashing the system IDs. It is the same as Weave Net's, so that a migrated host derives
/// the same name.
const SALT: &[u8] = b"9oBJ0Jmip-";

/// Sources of the peer name, by descending priority.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PeerNameSources<'a> {
    /// Name given with `--name`.
    pub(crate) given: Option<PeerName>,
    /// Name saved by an earlier daemon.
    pub(crate) persisted: Option<PeerName>,
    /// MAC address of the weave bridge, if it exists.
    pub(crate) bridge: Option<[u8; 6]>,
    /// Directory that contains `sys`; `/` except in tests.
    pub(crate) root: &'a Path,
    /// Root of the host's file system.
    pub(crate) host_root: &'a Path,
}

/// No peer name could be determined.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IdentityError {
    /// A system ID exists but cannot be read.
    #[error("cannot read system ID {}: {source}: run as root, or choose a name with --name", .path.display())]
    Unreadable { path: PathBuf, source: io::Error },
}

/// Determines the peer name. The caller saves the name, so that changes of hardware or image do not
/// change it.
pub(crate) fn peer_name(
    sources: &PeerNameSources<'_>,
    rng: &mut impl Rng,
) -> Result<PeerName, IdentityError> {
    if let Some(name) = sources.given.or(sources.persisted) {
        return Ok(name);
    }
    if let Some(name) = sources.bridge.and_then(|mac| PeerName::from_bytes(&mac)) {
        info!(%name, "peer name taken from the existing bridge");
        return Ok(name);
    }

    let data = system_ids(sources)?;
    if data.trim_ascii().is_empty() {
        let name = PeerIdentity::name_of(rng.random());
        warn!(%name, "All system IDs are blank: using a random peer name; choose one with --name");
        return Ok(name);
    }
    Ok(hash(&data))
}

/// Returns the content of machine-id followed by that of the system UUID.
fn system_ids(sources: &PeerNameSources<'_>) -> Result<Vec<u8>, IdentityError> {
    let mut data = read_first(
        sources.host_root,
        ["etc/machine-id", "var/lib/dbus/machine-id"],
    )?;
    let uuids = ["sys/class/dmi/id/product_uuid", "sys/hypervisor/uuid"];
    data.extend(read_first(sources.root, uuids)?);
    Ok(data)
}

/// Returns the content of the first of these files that exists, or nothing if none does.
fn read_first(root: &Path, files: [&str; 2]) -> Result<Vec<u8>, IdentityError> {
    for file in files {
        let path = root.join(file);
        match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            result => {
                return result.map_err(|source| IdentityError::Unreadable { path, source });
            }
        }
    }
    Ok(Vec::new())
}

fn hash(data: &[u8]) -> PeerName {
    let digest = Sha256::new()
        .chain_update(SALT)
        .chain_update(data)
        .finalize();
    let mut mac = [0; 6];
    for (to, from) in mac.iter_mut().zip(digest) {
        *to = from;
    }
    PeerIdentity::name_of(mac)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;

    const MACHINE: &str = "0123456789abcdef0123456789abcdef\n";
    const UUID: &str = "564D9B1C-0F2A-4E3C-9A1B-112233445566\n";

    /// Creates a directory with the given files.
    fn root(files: &[(&str, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        for (path, content) in files {
            let path = dir.path().join(path);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
        }
        dir
    }

    fn sources(root: &Path) -> PeerNameSources<'_> {
        PeerNameSources {
            given: None,
            persisted: None,
            bridge: None,
            root,
            host_root: root,
        }
    }

    fn derived(files: &[(&str, &str)]) -> String {
        let dir = root(files);
        let name = peer_name(&sources(dir.path()), &mut StdRng::seed_from_u64(1));
        name.unwrap().to_string()
    }

    #[test]
    fn names_match_those_of_weave_net() {
        assert_eq!(hash(MACHINE.as_bytes()).to_string(), "0a:39:ab:6e:42:c6");
        assert_eq!(hash(b"").to_string(), "d2:f6:2a:51:2b:8e");
        assert_eq!(hash(UUID.as_bytes()).to_string(), "f6:d5:8f:0a:75:fe");

        let (product, hypervisor) = ("sys/class/dmi/id/product_uuid", "sys/hypervisor/uuid");
        let both = "be:09:0b:d6:df:e7";
        assert_eq!(
            derived(&[("etc/machine-id", MACHINE), (product, UUID)]),
            both
        );
        assert_eq!(
            derived(&[("var/lib/dbus/machine-id", MACHINE), (hypervisor, UUID)]),
            both
        );

        let all = [
            ("etc/machine-id", MACHINE),
            ("var/lib/dbus/machine-id", "other"),
            (product, "EC2F4A6B-1111-2222-3333-444455556666\n"),
            (hypervisor, "other"),
        ];
        assert_eq!(derived(&all), "3e:8a:00:dd:5e:3f");
        assert_eq!(derived(&[("etc/machine-id", MACHINE)]), "0a:39:ab:6e:42:c6");
        assert_eq!(derived(&[(product, UUID)]), "f6:d5:8f:0a:75:fe");
    }

    #[test]
    fn sources_have_priorities() {
        let dir = root(&[("etc/machine-id", MACHINE)]);
        let mut rng = StdRng::seed_from_u64(1);
        let mut sources = sources(dir.path());
        let mut name =
            |s: &PeerNameSources<'_>| peer_name(s, &mut rng).map(|n| n.to_string()).unwrap();

        assert_eq!(name(&sources), "0a:39:ab:6e:42:c6");
        sources.bridge = Some([2, 0, 0, 0, 0, 1]);
        assert_eq!(name(&sources), "02:00:00:00:00:01");
        sources.persisted = PeerName::from_u64(0x77);
        assert_eq!(name(&sources), "00:00:00:00:00:77");
        sources.given = PeerName::from_u64(1);
        assert_eq!(name(&sources), "00:00:00:00:00:01");
    }

    #[test]
    fn blank_ids_give_a_random_name() {
        let dir = root(&[("etc/machine-id", "\n")]);
        let mut rng = StdRng::seed_from_u64(1);
        let mut name = || peer_name(&sources(dir.path()), &mut rng).unwrap();
        let (first, second) = (name(), name());

        assert_ne!(first, second);
        assert_eq!(first.to_bytes()[0] & 3, 2);
    }

    #[test]
    fn the_error_names_an_unreadable_id_file() {
        let dir = root(&[("etc/machine-id/a-directory", "")]);
        let error = peer_name(&sources(dir.path()), &mut StdRng::seed_from_u64(1)).unwrap_err();
        assert!(error.to_string().contains("etc/machine-id: "), "{error}");
    }
}
