//! `weave password`: changes the password of a running cluster, host by host, without closing
//! connections.

use std::path::PathBuf;

use weave_api_types::password::PasswordChange;
use weave_api_types::v1::cluster::FinishPassword;
use weave_client::within;

use super::{Env, Failure, Outcome, note, out};
use crate::terminal::{Format, READ_TIMEOUT};

/// Change the password of a running cluster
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
        /// File with the new password [default: prompt at a terminal, otherwise read standard
        /// input]
        #[arg(long, value_name = "FILE")]
        password_file: Option<PathBuf>,
    },
    /// List the neighbours that do not have this host's password; the exit status is 1 if there are
    /// any
    Status {
        #[command(flatten)]
        format: Format,
    },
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
            let progress = weave_launcher::password::change(password_file.as_deref(), env).await?;
            out(&PasswordChange::text(progress.change.as_ref()));
            note(
                "This host has saved the new password. Put it into your password file or WEAVE_PASSWORD as well.",
            );
        }
        Step::Status { format } => {
            let report = within(READ_TIMEOUT, client.report()).await?;
            let change = report.router.password_change;
            format.print(
                &serde_json::json!({"change": change}),
                &PasswordChange::text(change.as_ref()),
            );
            if change.is_some_and(|change| !change.is_complete()) {
                return Err(Failure::silent(1));
            }
        }
        Step::Finish { force } => {
            out(&client.send(&FinishPassword { force }).await?.to_string());
        }
    }

    Ok(())
}
