//! Detects a host that has lost its data directory. Such a host must not create a new address ring
//! while another host may have the old one. Evidence of an earlier installation is a small file in
//! the data directory, the copy of the remembered peers in the run directory, or containers that
//! are still attached.

use std::path::{Path, PathBuf};

use serde_json::Value;
use weave_api_types::waiting::DATA_LOST;
use weave_compat::data::HostHistory;
use weave_host_net::bridge::is_port;
use weave_host_net::weave_link::WeaveLink;
use weave_netlink::link::Link;
use weave_netlink::{NetError, Netlink};
use weave_os::file::IfFound as _;
use weave_types::name::PeerName;
use weave_types::paths::Paths;

/// Name of a file in the data directory that contains the peer name of a host with an address ring.
/// `weave reset` removes all files whose names begin with `weave`.
const MEMBER_FILE: &str = "weave.member";
/// Name of [`peers_file`] on a host with encryption.
const PEERS_FILE: &str = "weave-peers.json";
/// Name of [`peers_file`] on a host without encryption.
const OPEN_PEERS_FILE: &str = "weave-peers-open.json";

/// Evidence of an earlier installation.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PreviousInstallation {
    /// Earlier peer name, if known.
    pub(crate) name: Option<PeerName>,
    /// Description of the evidence for the log.
    evidence: &'static str,
}

impl PreviousInstallation {
    /// Looks for evidence of an earlier installation on a host without saved state.
    pub(crate) async fn find(paths: &Paths, nl: &Netlink) -> Result<Option<Self>, NetError> {
        // A file that cannot be read is evidence too.
        let member = std::fs::read_to_string(paths.data_dir.join(MEMBER_FILE));
        if let Some(text) = member.if_found().transpose() {
            return Ok(Some(Self {
                name: text.ok().and_then(|text| text.trim().parse().ok()),
                evidence: "it has belonged to an address ring",
            }));
        }

        let has_peers = [OPEN_PEERS_FILE, PEERS_FILE]
            .iter()
            .any(|name| !matches!(read_peers(&paths.run_dir.join(name)), Ok(None)));
        if has_peers {
            return Ok(Some(Self {
                name: None,
                evidence: "it has had peers",
            }));
        }

        // Only count interfaces that are attached to a bridge. `weave reset` leaves those of Docker
        // networks behind, but detached.
        let is_attached = nl.links().await?.iter().any(|link: &Link| {
            is_port(&link.name) && link.master.is_some() && link.identity().is_some()
        });
        Ok(is_attached.then_some(Self {
            name: None,
            evidence: "containers are attached",
        }))
    }

    pub(crate) fn warn(&self, store: &Path) {
        tracing::warn!(
            store = %store.display(),
            evidence = self.evidence,
            "the store is empty or was missing, but this host has run weave before. {DATA_LOST}"
        );
    }
}

/// Returns whether this host shows any evidence of an earlier installation.
///
/// # Errors
/// If the interfaces cannot be listed.
pub async fn history(paths: &Paths, nl: &Netlink) -> Result<HostHistory, NetError> {
    Ok(match PreviousInstallation::find(paths, nl).await? {
        Some(_) => HostHistory::HasRun,
        None => HostHistory::Fresh,
    })
}

/// Returns the path of a copy of the remembered peers. It is in the run directory, so it lasts
/// until the next boot, as running containers do. Peers that joined without a password have a
/// separate file, because they must not be dialled with one.
pub(crate) fn peers_file(paths: &Paths, is_encrypted: bool) -> PathBuf {
    paths.run_dir.join(if is_encrypted {
        PEERS_FILE
    } else {
        OPEN_PEERS_FILE
    })
}

/// Reads [`peers_file`]; `None` if it lists no peer.
pub(crate) fn read_peers(file: &Path) -> std::io::Result<Option<Value>> {
    let peers: Option<Vec<weave_mesh::address_book::KnownPeer>> =
        weave_os::file::read_json_if_present(file)?;
    Ok(peers
        .filter(|peers| !peers.is_empty())
        .map(|peers| serde_json::json!(peers)))
}

/// Writes [`MEMBER_FILE`] for a host that has an address ring.
pub(crate) fn write_member_file(data_dir: &Path, name: PeerName) -> std::io::Result<()> {
    let path = data_dir.join(MEMBER_FILE);
    let text = format!("{name}\n");
    if std::fs::read_to_string(&path).is_ok_and(|known| known == text) {
        Ok(())
    } else {
        std::fs::write(&path, text)
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use weave_host_net::identity::PortIdentity;
    use weave_netlink::Netns;
    use weave_testkit::{in_new_netns, run};

    use super::*;

    #[tokio::test]
    #[ignore = "needs root"]
    async fn a_previous_installation_is_detected() {
        let ns = in_new_netns(|| Netns::current().unwrap());
        let nl = Netlink::open(&ns).await.unwrap();
        let ip = async |args| ns.run(move || run("ip", args)).await.unwrap();
        let dir = tempfile::tempdir().unwrap();
        let [data_dir, run_dir, bpf_dir] = [(); 3].map(|()| dir.path().to_owned());
        let paths = Paths {
            data_dir,
            run_dir,
            bpf_dir,
        };

        assert_eq!(PreviousInstallation::find(&paths, &nl).await.unwrap(), None);

        // An interface left by Weave Net 2 is not evidence, because its data is imported.
        ip("link add vethwepl1 type veth peer name x").await;
        assert_eq!(PreviousInstallation::find(&paths, &nl).await.unwrap(), None);

        let port = nl.link("vethwepl1").await.unwrap();
        let identity = PortIdentity::new([2, 0, 0, 0, 0, 1], []);
        identity.write(&nl, port.index).await.unwrap();
        // Nor is a detached port, as left by `weave reset` on a host with a Docker network.
        assert_eq!(PreviousInstallation::find(&paths, &nl).await.unwrap(), None);

        ip("link add weave type bridge").await;
        ip("link set vethwepl1 master weave").await;
        assert_eq!(
            PreviousInstallation::find(&paths, &nl)
                .await
                .unwrap()
                .unwrap()
                .name,
            None
        );

        std::fs::write(dir.path().join(MEMBER_FILE), "02:00:00:00:00:07\n").unwrap();
        let found = PreviousInstallation::find(&paths, &nl)
            .await
            .unwrap()
            .unwrap();
        assert_eq!(found.name, PeerName::from_u64(0x0200_0000_0007));
    }
}
