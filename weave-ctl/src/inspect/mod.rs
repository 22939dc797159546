//! Commands that show the whole cluster (control.md 9): `hosts`, `ls`, `ping`, `flows`, `top`,
//! `map`, `doctor --all`, `policy suggest`.

mod doctor;
mod flows;
mod hosts;
mod ls;
mod map;
mod meaning;
mod names;
mod picture;
mod ping;
mod top;

use std::time::Duration;

pub(super) use doctor::doctor_all;
pub(super) use flows::{FlowsArgs, SuggestArgs, flows, suggest};
pub(super) use hosts::{HostsArgs, hosts};
pub(super) use ls::{LsArgs, ls};
pub(super) use map::{MapArgs, map};
pub(super) use names::{ClusterNameResolver, destination};
pub(super) use ping::{PingArgs, ping};
pub(super) use top::{TopArgs, top};
use weave_api_types::v1::{ErrorCode, Operation};
use weave_client::within;
use weave_inspect::messages::{ClusterView, Wanted};

use super::client::DaemonClient;
use super::terminal::{READ_TIMEOUT, Terminal};
use super::{Failure, Outcome, note, out};

/// Time limit for the daemon, which waits up to 20 s for the probes and checks of other hosts.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(35);

async fn call<O: Operation>(
    client: &DaemonClient,
    request: &O,
    limit: Duration,
) -> Result<O::Response, Failure> {
    let reply = within(limit, client.try_send(request)).await?;
    reply.map_err(|error| match error.code {
        ErrorCode::Forbidden => {
            failure!("This command needs root, or membership of the group 'weave'.")
        }
        _ => Failure::error(error),
    })
}

pub(super) async fn query_cluster(
    client: &DaemonClient,
    wanted: Wanted,
) -> Result<ClusterView, Failure> {
    let limit = if wanted.doctor { TIMEOUT } else { READ_TIMEOUT };
    let message = (!wanted.watch).then_some("Waiting for the other hosts ...");
    super::terminal::with_progress(message, call(client, &wanted, limit)).await
}

fn print_json(value: &serde_json::Value) -> Outcome {
    out(&format!("{value:#}\n"));
    Ok(())
}

pub(super) fn warn(gaps: impl IntoIterator<Item = String>) {
    for gap in gaps {
        note(wrapped("WARNING: ", &gap).trim_end());
    }
}

/// Returns `text` after `lead`, wrapped to the terminal's width with a hanging indent.
pub(super) fn wrapped(lead: &str, text: &str) -> String {
    let width = Terminal::from_process().width;
    let indent = lead.chars().count();
    let mut lines = lead.to_owned();
    let mut length = indent;

    for word in text.split_whitespace() {
        let size = word.chars().count();
        if length > indent && length + 1 + size > width {
            lines += &format!("\n{:indent$}", "");
            length = indent;
        } else if length > indent {
            lines.push(' ');
            length += 1;
        }

        lines += word;
        length += size;
    }

    lines + "\n"
}

fn latency(micros: u64) -> String {
    weave_types::units::latency(Duration::from_micros(micros))
}
