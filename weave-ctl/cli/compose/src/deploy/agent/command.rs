//! Runs a forwarded Compose command, such as `logs` or `exec`, on a server.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use data_encoding::BASE64URL_NOPAD;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;
use weave_client::output::note;

use super::process::{compose_with_model, compose_without_model, find_compose};
use super::store::{INSTALLED, Store};
use crate::deploy::frames::GREETING;
use crate::deploy::protocol::{ForwardedCommand, exit_with};
use crate::project::Services;
use crate::saved::{self, SavedProject};
use crate::{Failure, Outcome, cannot_change, engine};

pub(super) async fn run(project: &str, encoded: &str) -> Outcome {
    let decoded = BASE64URL_NOPAD.decode(encoded.as_bytes()).ok();
    let Some(mut call) =
        decoded.and_then(|json| serde_json::from_slice::<ForwardedCommand>(&json).ok())
    else {
        bail!("weave has another version there than here. Install the same on both.");
    };

    if call.greets {
        io::stdout().write_all(GREETING).map_err(Failure::error)?;
    }

    run_call(project, &mut call)
        .await
        .map_err(|failure| match failure.text.as_str() {
            "" => failure,
            text => failure!("{}: {text}", call.host),
        })
}

async fn run_call(project: &str, call: &mut ForwardedCommand) -> Outcome {
    let store = Store::of(project)?;

    let containers = engine::containers(project).await?;
    if containers.is_empty() && SavedProject::read(project)?.is_none() {
        if call.verb == "stop" {
            return Ok(());
        }
        bail!("The project {project} is not on this server yet. Run 'weave compose up'.");
    }

    let changes_containers = matches!(call.verb.as_str(), "stop" | "restart")
        && !call.arguments.iter().any(|word| word == "--dry-run");
    let _lock = if changes_containers {
        store.lock(true).await?
    } else {
        None
    };

    let present: Services = containers
        .into_iter()
        .map(|container| container.facts.service)
        .collect();
    let Some(named) = keep_present_services(call, &present) else {
        return Ok(());
    };

    let mut command = compose_for(project, call, &store, &named).await?;
    match call.verb.as_str() {
        "logs" => return run_until_input_ends(command).await,
        "exec" | "run" => {}
        _ => note(&format!("{}:", call.host)),
    }
    Err(cannot_run(command.as_std_mut().exec()))
}

pub(super) fn stash(
    project: &str,
    variables: &BTreeMap<String, String>,
) -> Result<String, Failure> {
    let name = format!("variables-{}.json", std::process::id());

    saved::write_private_json(&saved::create_directory(project)?.join(&name), variables)?;
    Ok(name)
}

fn cannot_run(error: io::Error) -> Failure {
    failure!("Cannot run Compose: {error}")
}

/// Drops the names of the services that have no container here, and returns the others; `None` if
/// that leaves the command nothing to do.
fn keep_present_services(call: &mut ForwardedCommand, present: &Services) -> Option<Services> {
    let mut named = Services::new();
    let takes_one_service = matches!(call.verb.as_str(), "exec" | "run");

    for position in call.service_positions.iter().rev() {
        let name = call.arguments.get(*position)?;

        if takes_one_service || present.contains(name) {
            named.insert(name.clone());
        } else {
            call.arguments.remove(*position);
        }
    }

    (call.service_positions.is_empty() || !named.is_empty()).then_some(named)
}

async fn compose_for(
    project: &str,
    call: &ForwardedCommand,
    store: &Store,
    named: &Services,
) -> Result<Command, Failure> {
    let compose = find_compose(project).await?;
    let directories = store.state()?.directories.unwrap_or_default();

    let (share, model) = match &call.prepared {
        Some(name) => (store.share(name)?, store.run_model_path(name)),
        None => (store.share(INSTALLED)?, store.model_path()),
    };

    // Without a model that has the services, Compose goes by the labels of their containers.
    let share = share.filter(|share| {
        !share.services.is_empty() && named.iter().all(|name| share.services.contains_key(name))
    });
    let mut command = match share {
        Some(share) => compose_with_model(&compose, &model, &share, &directories),
        None => compose_without_model(&compose),
    };

    if let Some(name) = &call.stashed {
        let path = saved::directory_of(project)?.join(name);
        command.envs(saved::read_json::<BTreeMap<String, String>>(&path)?.unwrap_or_default());
        std::fs::remove_file(&path).map_err(cannot_change(&path))?;
    }

    command.arg(&call.verb);
    command.args((call.verb == "run").then_some("--no-deps"));
    command.args(&call.arguments);

    Ok(command)
}

/// Runs a program that only reads, and kills it when the client disconnects. Without a terminal, SSH signals a
/// disconnect only by closing standard input, which a program that prints nothing would not notice.
async fn run_until_input_ends(mut command: Command) -> Outcome {
    let mut child = command
        .stdin(Stdio::null())
        .process_group(0)
        .spawn()
        .map_err(cannot_run)?;
    let group = child.id().map(|id| Pid::from_raw(id.cast_signed()));

    std::thread::spawn(move || {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "an error ends the input, too"
        )]
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        // Docker's client ignores SIGTERM while it starts the plugin.
        group.map(|group| killpg(group, Signal::SIGKILL))
    });

    exit_with(child.wait().await.map_err(cannot_run)?.code())
}
