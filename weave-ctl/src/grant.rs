//! `weave scope` and `weave grant`: what a member of a cluster with host keys may do (cli.md 4.18).

use weave_api_types::hosts::RefusedResource;
use weave_api_types::v1::cluster::{ChangeGrants, Grants};
use weave_api_types::v1::networks::ListNetworks;
use weave_client::within;

use crate::terminal::{READ_TIMEOUT, with_progress};
use crate::{Env, Outcome, hosts, note, out};

/// Limit a host to some projects, or lift the limit
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Run it on an admin. The list replaces the host's scope. Other hosts then accept from it only the networks, \
    names and labels of these projects, and tell it only of their flows. Containers without a project belong to 'default'. \
    'weave hosts --grants' shows all scopes.\n\n\
    Examples:\n  weave scope host2 shop\n  weave scope host2 --add wiki\n  weave scope host2 --all"
)]
pub(crate) struct ScopeArgs {
    /// Let the host run any project
    #[arg(long, conflicts_with = "projects")]
    all: bool,
    /// Add the projects to the host's scope, instead of replacing that
    #[arg(long, conflicts_with = "all")]
    add: bool,
    /// Name or key of the host, as shown by 'weave hosts --keys'
    host: String,
    /// Compose projects, or other namespaces of network policy
    #[arg(required_unless_present = "all", value_name = "PROJECT")]
    projects: Vec<String>,
}

/// Allow a host addresses, names or networks that are not its own
#[derive(Debug, clap::Args)]
#[command(
    group = clap::ArgGroup::new("grants").required(true).multiple(true),
    after_help = "Run it on an admin. 'weave doctor' on the host prints the grants that it lacks, and 'weave hosts --grants' \
    shows those in force.\n\n\
    Examples:\n  weave grant host2 --address 10.32.0.100        # a floating address; grant it to each candidate\n  \
    weave grant host2 --address 192.168.1.0/24     # a router to this subnet\n  \
    weave grant host2 --domain example.com         # aliases such as api.example.com\n  \
    weave grant host2 --remove --address 10.32.0.100"
)]
pub(crate) struct GrantArgs {
    /// Name or key of the host, as shown by 'weave hosts --keys'
    host: String,
    /// Address or prefix that the host may send from, receive for, and name; can be repeated
    #[arg(long, value_name = "ADDRESS[/LENGTH]", group = "grants")]
    address: Vec<String>,
    /// Domain in which it may have names with dots; can be repeated
    #[arg(long, value_name = "DOMAIN", group = "grants")]
    domain: Vec<String>,
    /// Named network outside its scope that it may use; can be repeated
    #[arg(long, value_name = "NETWORK", group = "grants")]
    network: Vec<String>,
    /// Let it own more than half of a subnet
    #[arg(long, group = "grants")]
    no_quota: bool,
    /// Take these grants away
    #[arg(long)]
    remove: bool,
}

async fn send(change: &ChangeGrants, env: &Env) -> Outcome {
    let client = env.client();
    let changed = with_progress(Some(hosts::WAITING), client.send(change)).await?;
    out(&changed.to_string());
    hosts::confirmed(changed.unreachable.is_empty())
}

pub(super) async fn scope(args: ScopeArgs, env: &Env) -> Outcome {
    let mut change = ChangeGrants {
        host: args.host,
        ..ChangeGrants::default()
    };
    if args.add {
        change.add_projects = args.projects;
    } else {
        change.projects = Some(args.projects);
    }

    send(&change, env).await
}

pub(super) async fn grant(args: GrantArgs, env: &Env) -> Outcome {
    if !args.remove && !args.network.is_empty() {
        warn_of_unknown_networks(&args.network, env).await?;
    }

    let grants = Grants {
        addresses: args.address,
        domains: args.domain,
        networks: args.network,
        no_quota: args.no_quota,
    };

    let mut change = ChangeGrants {
        host: args.host,
        ..ChangeGrants::default()
    };
    if args.remove {
        change.remove = grants;
    } else {
        change.add = grants;
    }

    send(&change, env).await
}

/// Warns about network names that may be misspelt. An unknown name isn't an error, because the
/// grant allows the host to create that network.
async fn warn_of_unknown_networks(names: &[String], env: &Env) -> Outcome {
    let networks = env.client().send(&ListNetworks).await?.networks;

    for name in names {
        if !networks.iter().any(|known| known.name.as_str() == name) {
            note(&format!("WARNING: there is no network {name} yet."));
        }
    }

    Ok(())
}

/// Warns if other hosts refuse the addresses, names or labels that a command has added. The command
/// still succeeds, because they work on this host and an admin may grant them later.
pub(crate) async fn warn_if_refused(env: &Env, is_added: impl Fn(&RefusedResource) -> bool) {
    let cluster = match within(READ_TIMEOUT, env.client().report()).await {
        Ok(report) => report.cluster.unwrap_or_default(),
        Err(failure) => {
            return note(&format!(
                "WARNING: cannot tell whether other hosts accept this: {}",
                failure.text
            ));
        }
    };

    let added = cluster
        .refused
        .into_iter()
        .filter(|refused| cluster.locked && is_added(refused));
    for RefusedResource { what, command, .. } in added {
        let advice = match command {
            Some(command) => format!("To allow it, run '{command}' on an admin."),
            None => "Only an admin can add it.".to_owned(),
        };
        note(&format!("WARNING: other hosts refuse {what}. {advice}"));
    }
}
