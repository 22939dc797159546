//! `weave network`: lists, creates, inspects and removes named networks
//! (docs/reference/networks.md).
//!
//! This module defines the arguments and formats the tables. `weave_operations::network` makes the
//! changes in the daemon and in Docker.

use std::net::Ipv4Addr;

use serde_json::json;
use weave_api_types::network::NetworkState;
use weave_api_types::v1::networks::{CreateNetwork, ListNetworks, NetworkInfo};
use weave_client::within;
use weave_doctor::Severity;
use weave_inspect::messages::{ClusterView, Container, Silence, Wanted};
use weave_types::address::Cidr;
use weave_types::network::{DEFAULT, NetworkName};

use crate::inspect::{query_cluster, warn};
use crate::terminal::{Format, READ_TIMEOUT, Terminal, with_progress};
use crate::{Env, Failure, Outcome, note, out};

/// Manage networks, whose containers reach only each other
#[derive(Debug, clap::Args)]
#[command(
    arg_required_else_help = false,
    after_help = "Networks with the same name are one network on all hosts. The default network is 'weave'.\n\n\
    Examples:\n  weave network create shop\n  docker run --net shop nginx\n  weave network inspect shop\n  weave network rm shop"
)]
pub(crate) struct NetworkArgs {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// List the networks of the cluster
    #[command(
        alias = "list",
        after_help = "Examples:\n  weave network ls\n  weave network ls --json | jq -r '.networks[].name'"
    )]
    Ls {
        #[command(flatten)]
        format: Format,
    },
    /// Create a network, also in this host's Docker, and print its subnet
    #[command(
        after_help = "Run it on each host whose Docker containers use the network. Repeating it changes nothing.\n\n\
        Examples:\n  weave network create shop\n  weave network create backend --internal --subnet 10.44.0.0/24"
    )]
    Create {
        /// Name of the network
        name: NetworkName,
        /// Subnet that no other network of the cluster overlaps [default: a free one]
        #[arg(long, value_name = "CIDR", value_parser = Cidr::parse_subnet)]
        subnet: Option<Cidr>,
        /// Address at which containers reach their own host and the outside [default: the first of
        /// the subnet]
        #[arg(long, value_name = "ADDRESS", requires = "subnet")]
        gateway: Option<Ipv4Addr>,
        /// Give the network no exit: through it, containers reach nothing outside its subnet
        #[arg(long)]
        internal: bool,
        #[command(flatten)]
        format: Format,
    },
    /// Show a network with its hosts and containers
    #[command(after_help = "Examples:\n  weave network inspect shop")]
    Inspect {
        /// Name of the network
        name: String,
        #[command(flatten)]
        format: Format,
    },
    /// Remove unused networks from this host's Docker, and from the cluster
    #[command(
        alias = "remove",
        after_help = "Examples:\n  weave network rm shop backend"
    )]
    Rm {
        /// Names of networks
        #[arg(required = true, value_name = "NAME")]
        names: Vec<NetworkName>,
    },
}

pub(super) async fn network(args: NetworkArgs, env: &Env) -> Outcome {
    match args.action {
        Action::Ls { format } => {
            let list = within(READ_TIMEOUT, env.client().send(&ListNetworks)).await?;
            format.print(&json!(list), &networks_table(&list.networks));
        }
        Action::Create {
            name,
            subnet,
            gateway,
            internal,
            format,
        } => {
            let request = CreateNetwork {
                name,
                subnet,
                gateway,
                internal: internal.then_some(true),
            };
            let creating = weave_operations::network::create(&request, env);
            let network = with_progress(Some("Creating the network ..."), creating).await?;
            format.print(&json!(network), &format!("{}\n", subnet_text(&network)));
            crate::hosts::note_unreachable(env).await?;
        }
        Action::Inspect { name, format } => inspect(&name, format, env).await?,
        Action::Rm { names } => remove(names, env).await?,
    }

    Ok(())
}

/// Removes the networks, continuing after failures, and prints the name of each one that was
/// removed.
async fn remove(names: Vec<NetworkName>, env: &Env) -> Outcome {
    let mut outcome = Ok(());

    for name in names {
        match weave_operations::network::remove(name.clone(), env).await {
            Ok(()) => out(&format!("{name}\n")),
            Err(failure) => {
                failure.print();
                outcome = Err(Failure::silent(failure.code));
            }
        }
    }
    outcome?;

    // Ask the hosts, as one that has just been cut off still counts as connected.
    let mut silent = query_cluster(&env.client(), Wanted::default())
        .await?
        .silent;
    silent.retain(|host| !matches!(host.why, Silence::WeaveNet));
    for host in &silent {
        note(&format!(
            "WARNING: host {} {}. A network that it uses stays in the cluster until you remove it there.",
            host.name, host.why
        ));
    }
    crate::hosts::confirmed(silent.is_empty())
}

/// Prints all networks called `name`. There can be more than one after a network partition.
async fn inspect(name: &str, format: Format, env: &Env) -> Outcome {
    let client = env.client();
    let mut networks = within(READ_TIMEOUT, client.send(&ListNetworks))
        .await?
        .networks;
    networks.retain(|network| network.name == name);
    networks.sort_by_key(|network| network.state != NetworkState::Active);
    if networks.is_empty() {
        bail!("No network is called {name}. See 'weave network ls'.");
    }

    let view = query_cluster(&client, Wanted::default()).await?;
    let mut values = Vec::new();
    let mut tables = Vec::new();

    for network in &networks {
        let containers = members(network, &view);
        tables.push(networks_table(std::slice::from_ref(network)));
        if !network.hosts.is_empty() {
            tables.push(hosts_table(network));
        }
        tables.push(containers_table(&containers));

        let mut value = json!(network);
        value["containers"] = json!(containers);
        values.push(value);
    }

    format.print(
        &json!({"networks": values, "silent": view.silent}),
        &tables.join("\n"),
    );
    warn(view.gaps());
    Ok(())
}

/// Returns the containers on a network, each with only the addresses that it has there.
fn members(network: &NetworkInfo, view: &ClusterView) -> Vec<Container> {
    let mut members = Vec::new();
    for container in view.containers() {
        let membership = container.networks.iter().find(|own| {
            own.name == network.name && (own.name == DEFAULT || own.subnet == network.subnet)
        });
        if let Some(membership) = membership {
            members.push(Container {
                addresses: membership.addresses.clone(),
                ..container.clone()
            });
        }
    }

    members.sort_by(|a, b| a.end.cmp(&b.end));
    members
}

fn subnet_text(network: &NetworkInfo) -> String {
    network
        .subnet
        .map_or_else(|| "-".to_owned(), |subnet| subnet.to_string())
}

fn networks_table(networks: &[NetworkInfo]) -> String {
    let rows = networks.iter().map(|network| {
        let severity = match network.state {
            NetworkState::Active => Severity::Note,
            NetworkState::Superseded | NetworkState::Blocked => Severity::Problem,
        };
        let internal = if network.internal { "yes" } else { "no" };
        let hosts = match network.name.as_str() {
            DEFAULT => "all".to_owned(),
            _ => network.hosts.len().to_string(),
        };

        let cells = [
            network.name.clone(),
            subnet_text(network),
            internal.to_owned(),
            network.state.to_string(),
            hosts,
        ];
        (severity, cells)
    });

    let headings = ["NAME", "SUBNET", "INTERNAL", "STATE", "HOSTS"];
    Terminal::from_process().table(headings, rows).concat()
}

fn hosts_table(network: &NetworkInfo) -> String {
    let rows = network
        .hosts
        .iter()
        .map(|host| (Severity::Note, [host.name.clone(), joined(&host.uses)]));
    Terminal::from_process()
        .table(["HOST", "KEPT BY"], rows)
        .concat()
}

fn containers_table(containers: &[Container]) -> String {
    let rows = containers.iter().map(|container| {
        let cells = [
            container.end.to_string(),
            container.host.clone(),
            joined(&container.addresses),
        ];
        (Severity::Note, cells)
    });

    Terminal::from_process()
        .table(["CONTAINER", "HOST", "ADDRESS"], rows)
        .concat()
}

fn joined(items: &[impl ToString]) -> String {
    items
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}
