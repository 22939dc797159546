//! Errors in finding a container. Most messages are those of Weave Net, which scripts may match.

use weave_netlink::NetError;

/// Reason why a container or its network namespace cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ContainerError {
    /// The kernel has refused, or the namespace does not exist.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The container uses the network namespace of the host (cli.md 4.8).
    #[error(
        "Container is running in the host network namespace, and therefore cannot be\nconnected to weave - perhaps the container was started with --net=host"
    )]
    HostNamespace,
    /// No process has this ID.
    #[error("no process {0}: nothing to attach")]
    NoProcess(String),
    /// Docker does not know the container, or the request failed (cli.md 4.8).
    #[error("unable to inspect container {name}: {reason}")]
    Inspect {
        /// Container name as given by the user.
        name: String,
        /// Error message of Docker.
        reason: String,
    },
    /// The container exists but does not run (cli.md 4.8).
    #[error("container {0} not running")]
    NotRunning(String),
    /// The container ended during the operation (cli.md 4.8).
    #[error("Container {0} died")]
    Died(String),
    /// The process ID reported by Docker belongs to another process on this host.
    #[error(
        "container {name} is not on this host: process {pid} is not its own here; run weave on Docker's host, in its \
         PID namespace (docker run --pid=host)"
    )]
    OtherHost {
        /// Container name as given by the user.
        name: String,
        /// Process ID reported by Docker.
        pid: u32,
    },
    /// The Docker daemon cannot be reached.
    #[error(
        "cannot reach Docker at {host}: {reason}; without Docker, name the container as netns:NAME, netns:/path or pid:N"
    )]
    NoDocker {
        /// Address of the Docker daemon.
        host: String,
        /// Cause.
        reason: String,
    },
}
