//! Password of `weave launch`: reads and validates it, and passes it to the daemon so that other
//! users cannot see it (cli.md 4.3).
//!
//! `choose` picks the password from the flags, the environment or a file. If none is given, `keep`
//! falls back to the saved one, so that a host never drops its encryption by accident.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, PipeReader, Read, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use encoding_rs_io::DecodeReaderBytes;
use weave_client::env::PASSWORD;
use weave_daemon::options::LaunchOptions;
use weave_host_net::weave_link::WeaveLink;
use weave_membership::roster::Credentials;

use weave_host_net::marks::DeviceMark;
use weave_mesh::crypto::Password;
use weave_netlink::Netlink;
use zeroize::Zeroizing;

use super::flags::LaunchArgs;
use super::options::fatal;
use crate::{Env, Failure, block_on, note};

/// File from which the daemon reads its password.
pub(super) const STDIN: &str = "/dev/stdin";
/// Maximum length of a password in bytes. With its newline it fits into any pipe's buffer, so
/// writing it never blocks.
const MAX_LENGTH: usize = 4095;

/// Password from the flags, the variable or the configured file, in this order; `None` if it is
/// empty.
pub(super) fn choose(
    args: &LaunchArgs,
    options: &LaunchOptions,
    env: &Env,
) -> Result<Option<Password>, Failure> {
    // After the first peer, every argument is parsed as a peer. The password would then be looked
    // up as a host name and printed in the error.
    if args.mode.peers.iter().any(|peer| is_password_option(peer)) {
        return Err(fatal(
            "--password and --password-file must come before the peers.",
        ));
    }

    let password = match (&args.password, args.password_file()) {
        (Some(_), Some(_)) => {
            return Err(fatal(
                "--password and --password-file were both given: leave one of them out.",
            ));
        }
        (Some(password), None) => password.clone(),
        (None, Some(file)) if args.exact_password => read_exact(file)?,
        (None, Some(file)) => read(file, "password")?,
        (None, None) if args.decides_on_password(env) => env.password.clone(),
        (None, None) => return configured(options),
    };

    // Invalid UTF-8 in arguments has been replaced by U+FFFD, which would silently alter the
    // password.
    if args.password.is_some()
        && password
            .as_bytes()
            .windows(3)
            .any(|c| c == "\u{fffd}".as_bytes())
    {
        return Err(fatal(
            "--password must be UTF-8 text: put other passwords into a file for --password-file.",
        ));
    }
    check(&password)?;
    // A file's are removed. Those of a variable are part of the password, as in Weave Net.
    if args.password_file().is_none() && password.as_bytes().trim_ascii() != password.as_bytes() {
        note(
            "WARNING: the password starts or ends with white space or a carriage return, which the other hosts need too.",
        );
    }
    if args.mode.no_password && !password.is_empty() {
        return Err(fatal(
            "--no-password was given together with a password or WEAVE_PASSWORD: leave one of them out.",
        ));
    }

    Ok(Some(password).filter(|password| !password.is_empty()))
}

/// Reads the configured password file. If the file is unusable but a saved password exists, this
/// warns and returns `None`, so that the saved one is used.
fn configured(options: &LaunchOptions) -> Result<Option<Password>, Failure> {
    let Some(file) = &options.config.password_file else {
        return Ok(None);
    };

    if let Err(why) = check_lasting(file) {
        let problem = format!("cannot read the password from {}: {why}", file.display());
        if options.saved_password.evidence().is_none() {
            return Err(fatal(problem));
        }
        note(&format!("WARNING: {problem}. The saved password is used."));
        return Ok(None);
    }

    let password = read(file, "password")?;
    check(&password)?;
    Ok(Some(password))
}

/// Checks that later launches can safely read their password from this file. It must be a regular
/// file that no other user can replace, since that user could otherwise choose the password.
pub(super) fn check_lasting(path: &Path) -> io::Result<()> {
    let is_descriptor = [STDIN, "/dev/fd", "/proc"]
        .iter()
        .any(|start| path.starts_with(start));
    let file = path.metadata()?;
    if is_descriptor || !file.is_file() || file.len() == 0 {
        return Err(io::Error::other("it is empty, or is not a regular file"));
    }

    weave_os::trusted_path::check_trusted(path)
}

/// Falls back to the saved password if none was given, or if `weave password change` has replaced
/// the given one. Returns a message for the user if there is something to tell.
///
/// # Errors
/// Fails if the host has had a password, and the current one is lost.
pub(super) fn keep(options: &mut LaunchOptions) -> Result<Option<&'static str>, Failure> {
    let saved = &options.saved_password;
    let message = match &options.password {
        Some(given) if !saved.was_replaced(given).map_err(fatal)? => return Ok(None),
        Some(_) => Some(
            "WARNING: 'weave password change' has replaced the given password, so this host uses the new one: update \
             the password file or WEAVE_PASSWORD.",
        ),
        None if options.resume => None,
        None => {
            Some("NOTE: this host keeps the password of its last launch; --no-password removes it.")
        }
    };
    if let Some(passwords) = saved.load().map_err(fatal)? {
        options.password = Some(passwords.current);
        return Ok(message);
    }

    let evidence = match saved.evidence() {
        Some(file) => Some(format!("{} exists", file.display())),
        None => block_on(async {
            let links = Netlink::current().await?.links().await?;
            let bridge = links
                .iter()
                .find(|link| link.has_mark(DeviceMark::Encrypted));
            Ok(bridge.map(|bridge| format!("the bridge {} is marked", bridge.name)))
        })?,
    };

    match evidence {
        Some(evidence) => Err(refusal(&format!(
            "has had a password ({evidence}), but the saved copy is lost"
        ))),
        None => Ok(None),
    }
}

/// Like [`keep`], for a host that has a key or is about to get one. Such a host only needs a
/// password if it is giving up its key.
#[expect(
    clippy::disallowed_methods,
    reason = "with host keys, a lost password does not prevent the launch"
)]
pub(super) fn keep_beside_key(
    options: &mut LaunchOptions,
    credentials: Option<&Credentials>,
) -> Result<Option<&'static str>, Failure> {
    let is_locked = credentials.is_none_or(Credentials::is_locked);
    let is_given = options.password.is_some();
    let kept = keep(options);

    match options.host_key {
        Some(false) if options.password.is_none() => {
            Err(refusal("gives up its key, and has no password"))
        }
        Some(false) => kept,
        _ if is_locked => Ok((is_given && !options.managed)
            .then_some("NOTE: this cluster uses host keys; the password has no effect.")),
        _ => Ok(kept.unwrap_or_default()),
    }
}

fn refusal(why: &str) -> Failure {
    fatal(format!(
        "this host {why}. Give the current password with --password-file or WEAVE_PASSWORD. If its cluster \
         has host keys, run 'weave join' with a new token. --no-password would let everyone join."
    ))
}

/// Fails if the password is too long. Returns a warning if it is weak.
pub(crate) fn check(password: &Password) -> Result<Option<&'static str>, Failure> {
    if password.as_bytes().len() > MAX_LENGTH {
        return Err(fatal(format!(
            "the password is longer than {MAX_LENGTH} bytes: choose a shorter one."
        )));
    }
    Ok(weakness(password))
}

/// Reads a password or another secret from a file that a person may have saved with any editor.
pub(crate) fn read(path: &Path, what: &str) -> Result<Password, Failure> {
    let text = read_limited(DecodeReaderBytes::new(open(path, what)?));
    let text = text.map_err(|error| unreadable(path, what, &error))?;

    Some(trimmed(&text))
        .filter(|secret| !secret.is_empty())
        .ok_or_else(|| empty(path, what))
}

/// Returns a secret without the white space around it, and at the ends of its lines.
fn trimmed(text: &[u8]) -> Password {
    let lines = text.trim_ascii().split(|byte| *byte == b'\n');
    let lines: Vec<&[u8]> = lines.map(<[u8]>::trim_ascii_end).collect();

    Password::new(lines.join(&b'\n'))
}

/// Reads a password that weave has written, without its final newline.
fn read_exact(path: &Path) -> Result<Password, Failure> {
    let line = read_limited(open(path, "password")?);
    let line = line.map_err(|error| unreadable(path, "password", &error))?;

    match line.strip_suffix(b"\n").unwrap_or(&line) {
        [] => Err(empty(path, "password")),
        bytes => Ok(Password::new(bytes.to_vec())),
    }
}

fn open(path: &Path, what: &str) -> Result<File, Failure> {
    let shown = path.display();

    let file = File::open(path).map_err(|error| unreadable(path, what, &error))?;
    let metadata = file
        .metadata()
        .map_err(|error| unreadable(path, what, &error))?;
    let is_input = path == Path::new("/dev/stdin");
    if !is_input && metadata.is_file() && metadata.permissions().mode() & 0o006 != 0 {
        note(&format!(
            "WARNING: all users of this host can access {shown}: run 'chmod 600 {shown}'."
        ));
    }

    Ok(file)
}

fn read_limited(source: impl Read) -> io::Result<Zeroizing<Vec<u8>>> {
    // Allocate enough up front, because growing the buffer would leave a copy of the password in
    // memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(2 * MAX_LENGTH));
    // One byte for the newline, and one more to detect a password that is too long.
    source.take(MAX_LENGTH as u64 + 2).read_to_end(&mut bytes)?;

    Ok(bytes)
}

fn empty(path: &Path, what: &str) -> Failure {
    if path == Path::new(STDIN) {
        return fatal(format!("no {what} was given: standard input is empty."));
    }
    fatal(format!(
        "the {what} file {} is empty: write the {what} into it.",
        path.display()
    ))
}

fn unreadable(path: &Path, what: &str, error: &io::Error) -> Failure {
    fatal(format!(
        "cannot read the {what} from {}: {error}",
        path.display()
    ))
}

/// Minimum length of a password that counts as strong.
const MIN_STRONG_LENGTH: usize = 16;
/// Minimum number of different bytes in a password that counts as strong.
const MIN_DISTINCT_BYTES: usize = 8;

/// Returns a warning if the password is easy to guess. This matters because an attacker who
/// intercepts a connection can try any number of passwords without being noticed (wire.md 12.7).
pub(super) fn weakness(password: &Password) -> Option<&'static str> {
    let bytes = password.as_bytes();
    let different: BTreeSet<&u8> = bytes.iter().collect();
    (bytes.len() < MIN_STRONG_LENGTH || different.len() < MIN_DISTINCT_BYTES).then_some(
        "WARNING: the password is weak: an attacker who intercepts a connection between hosts may guess it. Create a better one with 'openssl rand -base64 24', and use it on all hosts.",
    )
}

/// Creates a pipe with the password in it, to be the daemon's [`STDIN`].
pub(super) fn pipe(password: &Password) -> io::Result<PipeReader> {
    let (reader, mut writer) = io::pipe()?;
    writer.write_all(password.as_bytes())?;
    writer.write_all(b"\n")?;
    Ok(reader)
}

/// Returns whether a password is in this process's environment or in its arguments `words`, both of
/// which `/proc` shows.
pub(super) fn exposed(words: &[String]) -> bool {
    let variable = std::env::var_os(PASSWORD).is_some_and(|password| !password.is_empty());
    variable || words.iter().any(|word| name(word) == Some("password"))
}

/// Arguments without the password options and their values.
pub(super) fn without(words: &[String]) -> Vec<&String> {
    let mut kept = Vec::new();
    let mut words = words.iter();
    while let Some(word) = words.next() {
        if !is_password_option(word) {
            kept.push(word);
        } else if !word.contains('=') {
            words.next();
        }
    }
    kept
}

fn is_password_option(word: &str) -> bool {
    matches!(name(word), Some("password" | "password-file"))
}

/// Name of an option, with one dash or two.
fn name(word: &str) -> Option<&str> {
    let option = word.strip_prefix("--").or_else(|| word.strip_prefix('-'))?;
    option.split('=').next()
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::super::tests::words;
    use super::*;

    /// Returns a command line without its password options.
    fn stripped(text: &str) -> String {
        let words = words(text);
        let kept: Vec<String> = without(&words).into_iter().cloned().collect();

        kept.join(" ")
    }

    #[test]
    fn the_daemon_gets_no_password_in_its_arguments() {
        for (given, kept) in [
            ("--port 1 --password geheim a b", "--port 1 a b"),
            ("-password geheim --port 1 a", "--port 1 a"),
            ("--password=geheim -password=geheim a", "a"),
            ("--password --geheim a", "a"),
            ("--password-file /f --resume", "--resume"),
            ("--password-file=/f a", "a"),
            ("--password", ""),
            ("--name ::1 a", "--name ::1 a"),
        ] {
            assert_eq!(stripped(given), kept, "{given}");
        }

        assert!(exposed(&words("launch --password geheim")));
        assert!(exposed(&words("launch -password=geheim")));
        assert!(!exposed(&words("launch --password-file f")));
    }

    #[test]
    fn a_file_that_others_can_replace_is_not_read_again() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("password");
        std::fs::write(&file, "secret").unwrap();
        std::fs::set_permissions(dir.path(), std::fs::Permissions::from_mode(0o777)).unwrap();

        let error = check_lasting(&file).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
    }

    #[test]
    fn a_secret_means_the_same_however_its_file_was_saved() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("password");
        let saved_as = |content: &[u8]| {
            weave_os::file::replace_private(&file, content).unwrap();
            read(&file, "password")
        };

        for content in [
            &b"a b\nc"[..],
            b"a b\r\nc\r\n",
            b"\xef\xbb\xbfa b\nc\n",
            b"\na b \nc \t\n\n",
            b"\xff\xfea\0 \0b\0\r\0\n\0c\0",
            b"\xfe\xff\0a\0 \0b\0\n\0c\0\n",
        ] {
            let password = saved_as(content).unwrap();
            assert_eq!(password.as_bytes(), b"a b\nc", "{content:?}");
        }

        assert_eq!(saved_as(b"\x80\0\xff").unwrap().as_bytes(), b"\x80\0\xff");
        let error = saved_as(b"\xef\xbb\xbf \r\n").unwrap_err().text;
        assert!(error.contains("is empty"), "{error}");
    }

    #[test]
    fn weak_passwords() {
        for (text, weak) in [
            ("wombat", true),
            ("Tr0ub4dor&3", true),
            ("aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa", true),
            ("abababab12121212", true),
            ("correct horse battery staple", false),
            ("Jx0bVb0fRGDhT7q1y9Z5nG0c8mWkqvuE", false),
        ] {
            assert_eq!(weakness(&text.parse().unwrap()).is_some(), weak, "{text}");
        }
    }

    #[test]
    fn the_pipe_takes_the_longest_password() {
        for bytes in [b"x\n".to_vec(), vec![0xff, 0], vec![b'y'; MAX_LENGTH]] {
            let password = Password::new(bytes);
            let mut reader = pipe(&password).unwrap();

            let mut read = Vec::new();
            reader.read_to_end(&mut read).unwrap();

            assert_eq!(read.strip_suffix(b"\n").unwrap(), password.as_bytes());
        }
    }
}
