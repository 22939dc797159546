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
