//! What `weave reset` destroys, and the question whether to go on. All of it is known without a daemon.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::time::Duration;

use weave_daemon::host_key;
use weave_daemon::inventory::Inventory;
use weave_daemon::saved_password::SavedPassword;
use weave_linux::Netlink;
use weave_linux::bridge::is_port;
use weave_membership::roster::{Credentials, Role};
use weave_operations::container;

use crate::launch::saved;
use crate::{Env, Failure, Outcome, note, stop};

/// Time limit for the names of containers, as the daemon may hang.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Lists what will be lost, if anything, and fails unless the user agrees.
pub(super) async fn confirm(env: &Env) -> Outcome {
    let directories = saved::directories(&env.paths, None);
    let mut losses = containers(env).await?;
    losses.extend(of_dependent_containers(env).await);
    losses.extend(sandboxes(env).await);
    if let Ok(Some(credentials)) = host_key::load(&directories) {
        losses.extend(membership(&credentials).map(str::to_owned));
        if credentials
            .roster
            .lessees(credentials.key.public())
            .next()
            .is_some()
        {
            losses.push("the leases of the ephemeral hosts that this host has invited, and so their containers' network".to_owned());
        }
    } else if (SavedPassword { directories }).evidence().is_some() {
        losses.push("the saved password: a later launch is unencrypted unless you give it again".to_owned());
    }
    losses.extend(Inventory::read(&env.paths).items);
    if losses.is_empty() {
        return Ok(());
    }
    note(&format!("This will be lost:\n  - {}", losses.join("\n  - ")));
    let _ = write!(io::stderr(), "Reset this host? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(Failure::error)?;
    if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        bail!("Nothing was changed.");
    }
    Ok(())
}

/// Names what the user has set up on this host, for a reset that does not ask.
pub(super) async fn report(env: &Env) {
    for item in Inventory::read(&env.paths)
        .items
        .into_iter()
        .chain(sandboxes(env).await)
    {
        note(&format!("NOTE: {item} is removed."));
    }
}

/// Describes what the containers of the proxy and of `weave dns-args` lose. Call it before the DNS port is freed.
pub(super) async fn of_dependent_containers(env: &Env) -> Vec<String> {
    let engine = stop::plugin_record(env).docker;
    weave_daemon::standby::container_losses(&env.paths.run_dir, &engine).await
}

async fn sandboxes(env: &Env) -> BTreeSet<String> {
    let records = container::all_records(&env.client().without_waiting(), TIMEOUT).await;
    let mut losses = BTreeSet::new();
    for container in records.into_iter().map(|record| record.container) {
        if container
            .labels
            .is_some_and(|labels| labels.workload.egress.is_some())
        {
            losses.insert(format!(
                "the limit that the label weave.egress puts on the running container {}",
                container.name
            ));
        }
    }
    losses
}

async fn containers(env: &Env) -> Result<Vec<String>, Failure> {
    let records = container::all_records(&env.client().without_waiting(), TIMEOUT).await;
    let mut ports = Netlink::current().await?.links().await?;
    ports.retain(|link| is_port(&link.name) && link.master.is_some());
    let describe = |port: &str| match records.iter().find(|record| record.port == port) {
        Some(record) => format!("the network of the running container {}", record.container.name),
        None => format!("the network of the running container at {port}"),
    };
    Ok(ports.iter().map(|port| describe(&port.name)).collect())
}

fn membership(credentials: &Credentials) -> Option<&'static str> {
    let own = credentials.own().filter(|own| own.is_member())?;
    let hosts = credentials.roster.hosts().values();
    let others = Vec::from_iter(hosts.filter(|host| host.is_member() && host.name != own.name));
    Some(if others.is_empty() {
        "the whole cluster and its policies: this is its only host, and its only admin"
    } else if own.role == Role::Admin && others.iter().all(|host| host.role != Role::Admin) {
        "the only admin: nobody can invite, revoke or change policies until a member runs 'weave recover' with the recovery key"
    } else {
        "this host's key: it can return only with 'weave join' and a new token"
    })
}
