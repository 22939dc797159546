//! Options and connection states for tests of sleeve.

use crate::lab::Options;

/// Password of the encrypted case.
pub const PASSWORD: &str = "correct horse battery staple";
/// State of an unencrypted connection in `status connections`.
pub const PLAIN: &str = "established sleeve";
/// State of an encrypted connection in `status connections`.
pub const ENCRYPTED: &str = "established encrypted sleeve";

/// Returns two cases, without and with a password: name of the lab, options, and state in `status connections`.
pub fn cases(name: &str) -> [(String, Options, &'static str); 2] {
    let plain = Options::new().no_fastdp();
    [
        (name.to_owned(), plain.clone(), PLAIN),
        (format!("{name}-sealed"), plain.password(PASSWORD), ENCRYPTED),
    ]
}
