//! `weave ls`: the containers of all hosts.

use serde_json::json;
use weave_doctor::Severity;
use weave_inspect::messages::{Container, ContainerState, Wanted};

use super::{names, query_cluster, warn};
use crate::terminal::{Format, Terminal};
use crate::{Env, Outcome};

/// List the containers on all hosts, with their state and addresses
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The state is running, unhealthy, paused or stopped, or unknown if the host does not respond.\n\
    A stopped container is listed, without address and network, if its next start puts it on weave.\n\n\
    Examples:\n  weave ls\n  weave ls shop/\n  weave ls --json | jq -r '.containers[].name'"
)]
pub(crate) struct LsArgs {
    /// Show only this container, service, NAMESPACE/, address, network or host
    name: Option<String>,
    #[command(flatten)]
    format: Format,
}

pub(crate) async fn ls(args: LsArgs, env: &Env) -> Outcome {
    let wanted = Wanted {
        states: true,
        ..Wanted::default()
    };
    let view = query_cluster(&env.client(), wanted).await?;

    let mut containers = match &args.name {
        Some(name) => view.select(&names::canonical(name, &view, env).await),
        None => view.containers().collect(),
    };
    containers.sort_by_key(|container| {
        (
            &container.end.namespace,
            &container.end.name,
            &container.host,
        )
    });

    let headings = ["NAME", "NAMESPACE", "HOST", "STATE", "ADDRESS", "NETWORK"];
    let table = Terminal::from_process().table(headings, containers.iter().copied().flat_map(rows));
    args.format.print(
        &json!({"containers": containers, "silent": view.silent}),
        &table.concat(),
    );
    warn(view.gaps());

    match &args.name {
        Some(name) if containers.is_empty() && view.host_called(name).is_none() => {
            Err(names::unknown(name))
        }
        _ => Ok(()),
    }
}

/// Returns the row of a container, and one more for each further address.
fn rows(container: &Container) -> Vec<(Severity, [String; 6])> {
    let Container {
        end, host, state, ..
    } = container;
    let severity = match state {
        ContainerState::Running | ContainerState::Stopped => Severity::Note,
        ContainerState::Paused | ContainerState::Unknown => Severity::Warning,
        ContainerState::Unhealthy | ContainerState::Disconnected => Severity::Problem,
    };

    let mut addresses = container.networks.iter().flat_map(|network| {
        network
            .addresses
            .iter()
            .map(move |address| (address.to_string(), network.name.as_str()))
    });
    let (address, network) = addresses.next().unwrap_or_default();

    let first = [
        end.name.clone(),
        end.namespace.clone(),
        host.clone(),
        state.to_string(),
        address,
        network.to_owned(),
    ];
    let mut rows = vec![(
        severity,
        first.map(|cell| {
            if cell.is_empty() {
                "-".to_owned()
            } else {
                cell
            }
        }),
    )];

    rows.extend(addresses.map(|(address, network)| {
        (
            severity,
            ["", "", "", "", &address, network].map(str::to_owned),
        )
    }));

    rows
}
