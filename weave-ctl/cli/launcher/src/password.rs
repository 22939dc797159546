//! Reads a new password from the user, and gives it to the daemon.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::Path;

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use weave_api_types::v1::cluster::{ChangePassword, PasswordProgress, Secret};
use weave_mesh::crypto::Password;
use zeroize::Zeroizing;

use super::launch::{check_password, read_password};
use super::{Env, Failure, note};

/// Gives the daemon a new password, from a file, a prompt or standard input.
///
/// # Errors
/// If the password can't be read or is too long, or the daemon refuses.
pub async fn change(password_file: Option<&Path>, env: &Env) -> Result<PasswordProgress, Failure> {
    let new = match password_file {
        Some(file) => read_password(file, "password")?,
        None if io::stdin().is_terminal() => ask_twice()?,
        None => read_password(Path::new("/dev/stdin"), "password")?,
    };
    if let Some(warning) = check_password(&new)? {
        note(warning);
    }

    let password = Secret::new(new.as_bytes());
    env.client().send(&ChangePassword { password }).await
}

/// Asks for the new password twice, because typing errors are invisible.
fn ask_twice() -> Result<Password, Failure> {
    let new = ask("New password: ").map_err(cannot_read)?;
    if ask("Retype new password: ").map_err(cannot_read)? != new {
        bail!("the two passwords differ: nothing was changed");
    }
    Ok(new)
}

fn cannot_read(error: io::Error) -> Failure {
    failure!("cannot read the password: {error}")
}

/// Reads a line from the terminal without showing it.
pub(crate) fn ask(prompt: &str) -> io::Result<Password> {
    let mut stdin = io::stdin().lock();
    let shown = tcgetattr(&stdin)?;
    let mut hidden = shown.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    let mut stderr = io::stderr();

    // Turn off echo before showing the prompt, so that no typed character is ever visible.
    tcsetattr(&stdin, SetArg::TCSAFLUSH, &hidden)?;
    write!(stderr, "{prompt}")?;

    let mut line = Zeroizing::new(Vec::with_capacity(8192));
    let read = stdin.read_until(b'\n', &mut line);
    tcsetattr(&stdin, SetArg::TCSANOW, &shown)?;
    writeln!(stderr)?;
    read?;

    if line.last() == Some(&b'\n') {
        line.pop();
    }
    Ok(Password::new(std::mem::take(&mut line)))
}
