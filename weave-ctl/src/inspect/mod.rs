//! Commands that show the whole network (control.md 9): `ls`, `ping`, `flows`, `top`, `map`, `doctor --all`, `policy suggest`.

mod doctor;
mod flows;
mod map;
mod picture;
mod ping;
mod top;

use std::time::Duration;

pub(super) use doctor::doctor_all;
pub(super) use flows::{FlowsArgs, SuggestArgs, flows, suggest};
pub(super) use map::{MapArgs, map};
pub(super) use ping::{PingArgs, ping};
use serde_json::json;
pub(super) use top::{TopArgs, top};
use weave_api_types::v1::{ErrorCode, Operation};
use weave_inspect::messages::{Container, Survey, Wanted};
use weave_types::table;

use super::client::Client;
use super::{Env, Failure, Outcome, note, out};

/// Maximum length of a line, in characters.
const WIDTH: usize = 100;
/// Time limit for the daemon, which waits up to 20 s for other hosts.
const TIMEOUT: Duration = Duration::from_secs(35);

/// List the containers of all hosts
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Hosts that do not answer are named on standard error; their containers are listed as last heard.\n\n\
    Examples:\n  weave ls\n  weave ls shop/\n  weave ls --json | jq -r '.containers[].name'"
)]
pub(crate) struct LsArgs {
    /// Only this container, service, NAMESPACE/ or host
    name: Option<String>,
    /// Print JSON for scripts
    #[arg(long)]
    json: bool,
}

pub(super) async fn ls(args: LsArgs, env: &Env) -> Outcome {
    let survey = survey(&env.client(), Wanted::default()).await?;
    let name = args.name.as_ref();
    let is_wanted = |one: &&Container| name.is_none_or(|name| one.end.is_among(name) || one.host == *name);
    let mut containers = Vec::from_iter(survey.containers().filter(is_wanted));
    containers.sort_by_key(|one| (&one.end.namespace, &one.end.name, &one.host));
    if args.json {
        return print_json(&json!({"containers": containers, "silent": survey.silent}));
    }
    let rows = containers.iter().flat_map(|one| {
        let first = [&one.end.name, &one.end.namespace, &one.host].map(String::clone);
        // Further addresses get lines of their own.
        let cells = std::iter::once(first).chain(std::iter::repeat(Default::default()));
        let lines = cells.zip(&one.addresses);
        lines.map(|([name, namespace, host], address)| [name, namespace, host, address.to_string()])
    });
    let headings = ["NAME", "NAMESPACE", "HOST", "ADDRESSES"];
    out(&table::render_within(WIDTH, headings, rows));
    warn(survey.gaps());
    match args.name.filter(|_| containers.is_empty()) {
        Some(name) => Err(failure!(
            "No container, service, namespace or host with containers is called {name}."
        )),
        None => Ok(()),
    }
}

async fn call<O: Operation>(client: &Client, request: &O) -> Result<O::Response, Failure> {
    let reply = tokio::time::timeout(TIMEOUT, client.try_send(request)).await;
    let reply =
        reply.map_err(|_| Failure::error("The daemon on this host does not answer: run 'weave doctor'."))?;
    reply?.map_err(|error| match error.code {
        ErrorCode::Forbidden => failure!("This command needs root, or membership of the group 'weave'."),
        _ => Failure::error(error),
    })
}

async fn survey(client: &Client, wanted: Wanted) -> Result<Survey, Failure> {
    let message = (!wanted.watch).then_some("Waiting for the other hosts ...");
    super::terminal::with_progress(message, call(client, &wanted)).await
}

fn print_json(value: &serde_json::Value) -> Outcome {
    out(&format!("{value:#}\n"));
    Ok(())
}

fn warn(gaps: impl IntoIterator<Item = String>) {
    gaps.into_iter()
        .for_each(|gap| note(wrapped("WARNING: ", &gap).trim_end()));
}

/// Returns `text` after `lead`, in lines of [`WIDTH`] that are indented as far.
fn wrapped(lead: &str, text: &str) -> String {
    let indent = lead.chars().count();
    let (mut lines, mut length) = (lead.to_owned(), indent);
    for word in text.split_whitespace() {
        let size = word.chars().count();
        if length > indent && length + 1 + size > WIDTH {
            (lines, length) = (format!("{lines}\n{:indent$}", ""), indent);
        }
        let space = if length > indent { " " } else { "" };
        (lines, length) = (lines + space + word, length + space.len() + size);
    }
    lines + "\n"
}
