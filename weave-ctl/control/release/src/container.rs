//! A container of a Compose service, as its engine shows it.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::step::Addresses;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Container {
    pub id: String,
    pub name: String,
    pub service: String,
    /// Number among its service's replicas on the server.
    pub number: u32,
    /// Hash of all that a deployment has put into it; `None` if no deployment has made it.
    pub revision: Option<String>,
    pub image_id: String,
    /// Name by which it has asked for its image.
    pub image_name: String,
    pub state: ContainerState,
    /// Time since the latest start, whatever has happened to the clock.
    pub uptime: Duration,
    /// Number of times that Docker has restarted it under its restart policy.
    pub restarts: u64,
    /// Time between two health checks; `None` without a check.
    pub check_period: Option<Duration>,
    /// TCP ports on which others can reach it, apart from those that the kernel has chosen.
    pub listening: BTreeSet<u16>,
    /// Whether WeaveDNS leaves it out of its service.
    pub is_unlisted: bool,
    /// Whether a snapshot that it mounts is gone.
    pub has_lost_files: bool,
    pub networks: BTreeSet<String>,
    /// IPv4 addresses that clients may have looked up. They are kept for a while after its end.
    pub addresses: Addresses,
    /// Ports of the host that it asks for.
    pub host_ports: Vec<RangeInclusive<u16>>,
    /// The Compose files that were loaded after the main one, if no deployment has made it.
    pub override_files: Vec<PathBuf>,
    /// Writable mounts.
    pub mounts: Vec<WritableMount>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WritableMount {
    Volume(String),
    Anonymous { name: String, target: String },
    Path(PathBuf),
}

/// State of a container, in the detail that a deployment needs to wait for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContainerState {
    /// It has never run.
    #[default]
    Created,
    /// Running, without a health check.
    Running,
    /// Running, with a health check that has not passed yet.
    Starting,
    Healthy,
    Unhealthy,
    Paused,
    /// Ended, and about to be started again by its restart policy.
    Restarting,
    /// Ended with this status.
    Exited(i64),
}

impl ContainerState {
    #[must_use]
    pub fn is_running(self) -> bool {
        matches!(
            self,
            Self::Running | Self::Starting | Self::Healthy | Self::Unhealthy
        )
    }

    /// Returns whether the container runs, and no health check speaks against it.
    #[must_use]
    pub fn is_serving(self) -> bool {
        matches!(self, Self::Running | Self::Healthy)
    }

    /// Returns whether it stays down until somebody starts it.
    #[must_use]
    pub fn is_stopped(self) -> bool {
        matches!(self, Self::Created | Self::Exited(_))
    }
}

impl Container {
    /// Returns whether Compose has created this container to replace another, and has not got further.
    #[must_use]
    pub fn is_unborn_successor_of(&self, other: &Self) -> bool {
        let prefix = self.name.split_once('_').map(|(prefix, _)| prefix);

        self.state == ContainerState::Created && prefix.is_some() && prefix == other.id.get(..12)
    }
}
