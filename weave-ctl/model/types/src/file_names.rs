//! Names of the daemon's files that its clients look for too.

/// File with the password and a newline.
pub const PASSWORD: &str = "weave-password";
/// File with the previous password, while a change is under way.
pub const PREVIOUS_PASSWORD: &str = "weave-password-previous";
/// File with the hashes of the passwords that `password change` has replaced, one per line. The
/// file exists even when empty, as evidence that the host had a password in case `PASSWORD` is
/// lost.
pub const REPLACED_PASSWORDS: &str = "weave-password-replaced";
/// Names of all files about the password.
pub const PASSWORD_FILES: [&str; 3] = [PASSWORD, PREVIOUS_PASSWORD, REPLACED_PASSWORDS];

/// File with this host's key, the roster and its invitations.
pub const CREDENTIALS: &str = "weave-credentials.json";
/// Socket of the standby process, in the run directory.
pub const STANDBY_SOCKET: &str = "weave-standby.sock";

/// File with Docker's networks that use weave's drivers.
pub const DOCKER_NETWORKS: &str = "weave-networks.json";
/// File with the addresses and endpoints that Docker has removed while no daemon answered.
pub const DOCKER_REMOVALS: &str = "weave-released";
/// File that exists if a container could not start for a passing reason. A full disk is one, so the
/// file is in the run directory; after a reboot, Docker tries again by itself.
pub const DOCKER_REFUSAL: &str = "weave-refused";
/// Names of the files that describe Docker's state, as opposed to this host's membership in the
/// cluster.
pub const DOCKER_FILES: [&str; 3] = [DOCKER_NETWORKS, DOCKER_REMOVALS, DOCKER_REFUSAL];
