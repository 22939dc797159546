//! `weave password`: changes the password of a running network, host by host, without closing connections.

use std::io::{self, BufRead as _, IsTerminal as _, Write as _};
use std::path::{Path, PathBuf};

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use weave_api_types::password::PasswordChange;
use weave_mesh::crypto::Password;
use zeroize::Zeroizing;

use super::launch::{check_password, read_password};
use super::{Env, Failure, Outcome, note, out};

/// Change the password of a running network
#[derive(Debug, clap::Args)]
#[command(
    after_help = "1. Run 'weave password change' on each host, in any order. Both passwords are valid from then on.\n\
    2. Run 'weave password status' on each host, until no neighbour uses the previous password.\n\
    3. Put the new password wherever you keep the previous one, such as the file for --password-file.\n\
    4. Run 'weave password finish' on each host, after which the previous password is invalid.\n\n\
    Connections stay open, and no packet is lost.\n\n\
    Examples:\n  openssl rand -base64 24 > new && weave password change --password-file new\n  \
    weave password status\n  weave password finish"
)]
pub(crate) struct PasswordArgs {
    #[command(subcommand)]
    step: Step,
}

#[derive(Debug, clap::Subcommand)]
enum Step {
    /// Give this host a new password, and keep accepting the previous one
    Change {
        /// File with the new password [default: prompt at a terminal, otherwise read standard input]
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// List the neighbours that do not have this host's password; the exit status is 1 if there are any
    Status,
    /// Stop accepting the previous password
    Finish {
        /// Finish even if neighbours still use the previous password; they are disconnected
        #[arg(long)]
        force: bool,
    },
}

pub(super) async fn password(args: PasswordArgs, env: &Env) -> Outcome {
    let client = env.client();
    match args.step {
        Step::Change { password_file } => {
            let new = match password_file {
                Some(file) => read_password(&file, "password")?,
                None if io::stdin().is_terminal() => ask_twice()?,
                None => read_password(Path::new("/dev/stdin"), "password")?,
            };
            check_password(&new)?.map(note);
            out(&client.for_secrets().post("/password", new.as_bytes()).await?);
            note(
                "This host has saved the new password. Put it into your password file or WEAVE_PASSWORD as well.",
            );
        }
        Step::Status => {
            let report = client.report().await?;
            let change = report.router.password_change;
            out(&PasswordChange::text(change.as_ref()));
            if change.is_some_and(|change| !change.is_complete()) {
                return Err(Failure::silent(1));
            }
        }
        Step::Finish { force } => {
            let query = if force { "?force=true" } else { "" };
            out(&client.call("DELETE", &format!("/password{query}"), &[]).await?);
        }
    }
    Ok(())
}

/// Asks for the new password twice, because typing errors are invisible.
fn ask_twice() -> Result<Password, Failure> {
    let failed = |error: io::Error| failure!("cannot read the password: {error}");
    let new = ask("New password: ").map_err(failed)?;
    if ask("Retype new password: ").map_err(failed)? != new {
        bail!("the two passwords differ: nothing was changed");
    }
    Ok(new)
}

/// Reads a line from the terminal without showing it.
pub(crate) fn ask(prompt: &str) -> io::Result<Password> {
    let mut stdin = io::stdin().lock();
    let shown = tcgetattr(&stdin)?;
    let mut hidden = shown.clone();
    hidden.local_flags.remove(LocalFlags::ECHO);
    let mut stderr = io::stderr();
    // Echo is off before the prompt appears, so that no typed character is shown.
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
