//! Runs a forwarded Compose command, such as `logs` or `down`, on a server.

use std::collections::BTreeMap;
use std::io::{self, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::Stdio;

use data_encoding::BASE64URL_NOPAD;
use jiff::Timestamp;
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use tokio::process::Command;
use weave_client::output::{note, out};

use super::process::{compose_with_model, compose_without_model, find_compose};
use super::store::{INSTALLED, Store};
use crate::deploy::data::DataPlace;
use crate::deploy::forward::{ends_containers, exit_with};
use crate::deploy::frames::GREETING;
use crate::deploy::ledger::Ledger;
use crate::deploy::protocol::ForwardedCommand;
use crate::project::Services;
use crate::saved::{self, SavedProject};
use crate::{Failure, Outcome, cannot_change, engine};

/// Options with which the output of `ps` is for a program.
const SCRIPTED_OPTIONS: [&str; 4] = ["-q", "--quiet", "--format", "--services"];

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
    let changes_containers = ends_containers(&call.verb) || call.verb == "restart";

    let containers = engine::containers(project).await?;
    if containers.is_empty() && SavedProject::read(project)?.is_none() {
        if ends_containers(&call.verb) {
            return Ok(());
        }
        bail!("The project {project} is not on this server yet. Run 'weave compose up'.");
    }

    let _lock = if changes_containers {
        store.lock(true).await?
    } else {
        None
    };

    let positions = call.service_positions.iter();
    let requested: Services = positions
        .filter_map(|position| call.arguments.get(*position).cloned())
        .collect();

    let is_idle = containers.is_empty() && call.arguments.is_empty();
    let present: Services = containers
        .into_iter()
        .map(|container| container.service)
        .collect();
    let Some(named) = keep_present_services(call, &present) else {
        return if call.verb == "down" {
            forget(&store, call, &requested)
        } else {
            Ok(())
        };
    };

    let mut command = compose_for(project, call, &store, &named).await?;
    if !matches!(call.verb.as_str(), "exec" | "run" | "logs") {
        announce(call, &store.ledger()?);
    }

    match call.verb.as_str() {
        "logs" => run_until_input_ends(command).await,
        "down" if is_idle => forget(&store, call, &requested),
        "down" => {
            exit_with(command.status().await.map_err(cannot_run)?.code())?;
            forget(&store, call, &requested)
        }
        _ => Err(cannot_run(command.as_std_mut().exec())),
    }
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
    let directories = store
        .state()?
        .and_then(|state| state.directories)
        .unwrap_or_default();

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
    match call.verb.as_str() {
        "run" => command.arg("--no-deps"),
        "down" if named.is_empty() => command.arg("--remove-orphans"),
        _ => &mut command,
    };
    command.args(&call.arguments);

    Ok(command)
}

/// Prints the server's name and its release above the output of a command.
fn announce(call: &ForwardedCommand, ledger: &Ledger) {
    let mut line = format!("{}:", call.host);

    if let Some(release) = ledger.current().filter(|_| call.verb == "ps") {
        let created = Timestamp::from_second(release.created).unwrap_or(Timestamp::UNIX_EPOCH);
        line += &format!(
            " release {} of {}",
            release.number,
            created.strftime("%F %R UTC")
        );
    }
    if let Some(pending) = ledger
        .pending
        .as_ref()
        .filter(|_| call.verb == "ps" && !ledger.is_down)
    {
        line += &format!(" (release {} is incomplete)", pending.number);
    }

    let mut options = call
        .arguments
        .iter()
        .filter_map(|word| word.split('=').next());
    let is_scripted =
        options.any(|option| SCRIPTED_OPTIONS.contains(&option) || has_short_option(option, 'q'));
    if call.verb == "ps" && !is_scripted {
        out(&format!("{line}\n"));
    } else {
        note(&line);
    }
}

fn has_short_option(word: &str, letter: char) -> bool {
    word.strip_prefix('-')
        .is_some_and(|letters| !letters.starts_with('-') && letters.contains(letter))
}

/// Notes what `down` has removed on purpose. Every server makes the same change to its ledger.
fn forget(store: &Store, call: &ForwardedCommand, named: &Services) -> Outcome {
    let mut ledger = store.ledger()?;
    if ledger.sequence == 0 {
        return Ok(());
    }

    let removes_volumes = call
        .arguments
        .iter()
        .any(|word| word == "--volumes" || has_short_option(word, 'v'));
    ledger.data.retain(|record| {
        let is_concerned = named.is_empty() || named.contains(&record.service);

        match record.place {
            DataPlace::Anonymous(_) => !is_concerned,
            DataPlace::Volume(_) => !(is_concerned && removes_volumes),
            DataPlace::Path(_) => true,
        }
    });

    let servers = ledger.active().flat_map(|release| release.servers.values());
    let missed: Vec<_> = servers
        .filter(|server| !server.services.is_empty() && !call.listed.contains(&server.host))
        .collect();
    let missed = missed
        .first()
        .filter(|_| named.is_empty())
        .map(|server| server.host.clone());

    ledger.is_down |= named.is_empty() && missed.is_none();
    ledger.sequence += 1;
    store.write_ledger(&ledger)?;

    match missed.filter(|_| call.listed.last() == Some(&call.host)) {
        Some(host) => bail!(
            "The project was also deployed to {host}, which has no line in x-weave.hosts. It may still run there."
        ),
        None => Ok(()),
    }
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
