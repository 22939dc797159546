//! Backend of the standby process, which answers Docker while the daemon does not run (control.md 4.9): removals
//! succeed, creations are refused with a reason.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};

use weave_endpoints::Error;
use weave_net::{NetError, Netlink};
use weave_types::address::{Address, Cidr};

use super::Refusal;
use super::backend::Backend;

/// File in the data directory with addresses that Docker has released, one per line.
pub(crate) const RELEASED: &str = "weave-released";

/// Address backend that records released addresses and refuses allocations.
#[derive(Clone, Debug)]
pub struct StandbyBackend {
    subnet: Option<Cidr>,
    released: PathBuf,
}

impl StandbyBackend {
    /// Creates the backend. `subnet` is the default subnet, or `None` if address allocation is off.
    #[must_use]
    pub fn new(subnet: Option<Cidr>, data_dir: &Path) -> Self {
        Self {
            subnet,
            released: data_dir.join(RELEASED),
        }
    }
}

impl Backend for StandbyBackend {
    const STANDBY: bool = true;

    fn default_subnet(&self) -> Option<Cidr> {
        self.subnet
    }

    /// Records the address in a file, so that the next daemon can release it.
    async fn release(&self, addr: Address) -> Result<(), Refusal> {
        let file = OpenOptions::new().create(true).append(true).open(&self.released);
        let written = file.and_then(|mut file| writeln!(file, "{}", Ipv4Addr::from(addr)));
        let failed = |error| NetError::kernel(format!("write {}", self.released.display()), error);
        Ok(written.map_err(failed).map_err(Error::from)?)
    }

    async fn delete_port(&self, port: &str) -> Result<(), Error> {
        let nl = Netlink::current().await?;
        match nl.find_link(port).await? {
            Some(link) => Ok(nl.delete(&link).await?),
            None => Ok(()),
        }
    }
}

/// Returns the recorded addresses and removes the file.
#[must_use]
pub fn take_released(data_dir: &Path) -> Vec<Address> {
    let path = data_dir.join(RELEASED);
    let Ok(text) = std::fs::read_to_string(&path) else {
        return Vec::new();
    };
    if let Err(error) = std::fs::remove_file(&path) {
        tracing::warn!("cannot remove {}: {error}", path.display());
    }
    let addrs = text.lines().filter_map(|line| line.parse::<Ipv4Addr>().ok());
    addrs.map(Into::into).collect()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn released_addresses_are_recorded_and_taken_once() {
        let dir = tempfile::tempdir().unwrap();
        let backend = StandbyBackend::new(Some("10.32.0.0/12".parse().unwrap()), dir.path());
        let addr = |text: &str| Address::from(text.parse::<Ipv4Addr>().unwrap());
        assert!(take_released(dir.path()).is_empty());
        backend.release(addr("10.32.0.1")).await.unwrap();
        backend.release(addr("10.32.0.2")).await.unwrap();
        assert_eq!(take_released(dir.path()), [addr("10.32.0.1"), addr("10.32.0.2")]);
        assert!(take_released(dir.path()).is_empty());
        let refused = backend.allocate("10.32.0.0/12".parse().unwrap(), "").await;
        assert!(matches!(refused, Err(Refusal::NotRunning)));
    }
}
