//! `weave move` (docs/reference/services.md).

use weave_operations::address;
use weave_operations::relocate::{self, Login};

use crate::{Env, Outcome, need_root, out};

/// Move a running podman container to another host, with its addresses, names and open connections
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Both hosts need podman, CRIU, the container's image, and 'weave cni install'. \
    If the move fails, the container continues on this host.\n\n\
    Examples:\n  weave move web root@host2\n  weave move --ssh 'ssh -p 2222' --remote-command 'sudo weave-ctl' web host2"
)]
pub(crate) struct MoveArgs {
    /// Name or ID of a container that was started with 'podman run --network weave'
    #[arg(required_unless_present = "receive")]
    container: Option<String>,
    /// Destination as for ssh: HOST or USER@HOST
    #[arg(required_unless_present = "receive")]
    host: Option<String>,
    /// Command that logs in to the destination
    #[arg(long, value_name = "COMMAND", default_value = "ssh")]
    ssh: String,
    /// Command that runs this program as root on the destination
    #[arg(long, value_name = "COMMAND", default_value = "weave-ctl")]
    remote_command: String,
    /// Act as the destination
    #[arg(long, hide = true, conflicts_with = "container")]
    receive: bool,
}

pub(super) async fn relocate(args: MoveArgs, env: &Env) -> Outcome {
    need_root()?;
    let (Some(name), Some(host)) = (&args.container, &args.host) else {
        return relocate::receive(env).await;
    };
    let login = Login {
        ssh: args.ssh,
        remote_command: args.remote_command,
    };
    let addresses = relocate::send(name, host, &login, env).await?;
    out(&address::line(&addresses));
    Ok(())
}
