//! Tells the user what a reset, an uninstall or a purge will destroy, and what is left for them to
//! do.
//!
//! `confirm` and `report` list the losses: the containers' network, the host's key and its saved
//! data. `advice` names the cleanup that the rest of the cluster needs. None of this requires a
//! running daemon.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::time::Duration;

use weave_daemon::host_key;
use weave_daemon::inventory::Inventory;
use weave_daemon::saved_password::SavedPassword;
use weave_docker::service::standby;
use weave_host_net::bridge::is_port;
use weave_membership::roster::{Credentials, HostRole};
use weave_netlink::Netlink;
use weave_operations::container;

use crate::launch::saved;
use crate::{Env, Failure, Outcome, note, stop};

/// Time limit for asking the daemon for container names, since the daemon may be hung.
const TIMEOUT: Duration = Duration::from_secs(3);
const RECOVER: &str = "NOTE: this host is the only admin. To replace it, run 'weave recover' with the recovery key on another host.";
const FREE_ADDRESSES: &str = "NOTE: if this host had peers and won't return, run 'weave rmpeer' for it on one of them to free its addresses.";
/// Printed whenever Docker may be installed. weave cannot tell whether it applies, because a
/// project that is down has no containers by which to find it.
const UNDO_COMPOSE: &str = "NOTE: a Compose project can't start without weave after 'weave compose setup'. \
    Run 'weave compose undo' in its directory. If weave is uninstalled, delete the file that says \
    \"Written by 'weave compose setup'\", and weave's line in .env if there is one.";

/// Lists what will be lost, if anything, and fails unless the user agrees.
pub(super) async fn confirm(env: &Env) -> Outcome {
    let directories = saved::directories(&env.paths, None);
    let mut losses = containers(env).await?;
    losses.extend(of_dependent_containers(env).await);

    let credentials = host_key::load(&directories);
    if credentials.is_err() {
        losses.push("this host's key, which cannot be read".to_owned());
    } else if let Ok(Some(credentials)) = credentials {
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
        losses.push(
            "the saved password: a later launch is unencrypted unless you give it again".to_owned(),
        );
    }

    losses.extend(settings(env));
    if losses.is_empty() {
        return Ok(());
    }

    note(&format!(
        "This will be lost:\n  - {}",
        losses.join("\n  - ")
    ));
    write!(io::stderr(), "Reset this host? [y/N] ").map_err(Failure::error)?;

    let mut answer = String::new();
    io::stdin().read_line(&mut answer).map_err(Failure::error)?;
    if !["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) {
        bail!("Nothing was changed.");
    }
    Ok(())
}

/// Lists what will be lost, for a reset that does not ask.
pub(super) async fn report(env: &Env) {
    for item in settings(env) {
        note(&format!("NOTE: {item} is removed."));
    }
    for warning in warnings(env).await {
        note(&warning);
    }
}

/// Describes the settings that only this host has.
fn settings(env: &Env) -> BTreeSet<String> {
    match Inventory::read(&env.paths) {
        Ok(inventory) => inventory.items,
        Err(error) => [format!(
            "any service or name that was added here (cannot read their list: {error})"
        )]
        .into(),
    }
}

/// Returns a warning for each container that depends on weave. Call it while the standby process
/// still runs: its record of the DNS settings tells which containers use WeaveDNS.
pub(super) async fn warnings(env: &Env) -> Vec<String> {
    of_dependent_containers(env)
        .await
        .iter()
        .map(|loss| format!("WARNING: this ends {loss}."))
        .collect()
}

async fn of_dependent_containers(env: &Env) -> BTreeSet<String> {
    let engine = stop::plugin_record(env).docker;
    let mut losses: BTreeSet<_> =
        weave_daemon::standby::container_losses(&env.paths.run_dir, engine.as_ref())
            .await
            .into_iter()
            .collect();

    let restricted = restricted_containers(env).await.unwrap_or_else(|failure| {
        losses.insert(format!(
            "all network access of any restricted containers (cannot list them: {})",
            failure.text
        ));
        Vec::new()
    });
    losses.extend(
        restricted
            .iter()
            .map(|name| format!("all network access of the restricted container {name}")),
    );

    losses
}

/// Returns the names of the running containers that a policy or a sandbox label restricts.
pub(super) async fn restricted_containers(env: &Env) -> Result<Vec<String>, Failure> {
    let nl = Netlink::current().await?;
    let restricted = weave_container_net::restricted::find(&nl).await?;
    if restricted.is_empty() {
        return Ok(Vec::new());
    }

    let links = nl.links().await?;
    let records = container::records_for_names(&env.client().without_waiting(), TIMEOUT).await;
    let engine = stop::plugin_record(env).docker;

    let mut names = Vec::new();
    for (nsid, container) in restricted {
        let mut ports = links.iter().filter(|link| link.peer_nsid == Some(nsid));
        let record = ports.find_map(|port| records.iter().find(|record| record.port == port.name));
        let mut name = record.map(|record| record.container.name.clone());

        if let (None, Some(engine), Some(container)) = (&name, &engine, &container) {
            let asked = tokio::time::timeout(TIMEOUT, standby::name_of(engine, &container.id));
            name = asked.await.ok().flatten();
        }
        let name = name.or(container.map(|container| container.display));
        names.push(name.unwrap_or_else(|| format!("in network namespace {nsid}")));
    }
    Ok(names)
}

/// State that a departing host leaves behind in its cluster.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClusterLeftovers {
    /// Nothing is left, because the host is revoked, or is a clone whose key and addresses belong
    /// to the original.
    Nothing,
    /// Only the key remains a member, because the host hands its addresses over.
    Key,
    KeyAndAddresses,
}

/// Returns the notes on what weave can't undo by itself. Call it while the host still has its data.
pub(super) fn advice(env: &Env, remains: ClusterLeftovers) -> Vec<String> {
    let has_data = weave_client::presence::has_data(&env.paths).unwrap_or(true);
    let mut notes = Vec::new();

    match host_key::load(&saved::directories(&env.paths, None)) {
        _ if !has_data || remains == ClusterLeftovers::Nothing => {}
        Ok(None) => notes.extend(
            (remains == ClusterLeftovers::KeyAndAddresses).then(|| FREE_ADDRESSES.to_owned()),
        ),
        Ok(Some(credentials)) => {
            notes.extend(leaves_no_admin(&credentials).then(|| RECOVER.to_owned()));
            notes.extend(key_to_revoke(&credentials).map(|key| advise_revocation(&key)));
        }
        Err(_) => notes.push(advise_revocation("HOST")),
    }

    if may_have_docker(env) {
        notes.push(UNDO_COMPOSE.to_owned());
    }
    notes
}

fn may_have_docker(env: &Env) -> bool {
    let engine = stop::plugin_record(env).docker;
    engine.is_some_and(|engine| !engine.is_missing_socket())
}

/// Returns the advice to revoke this host. It mentions clones as an exception, because without a
/// running daemon we cannot tell whether this host is one.
fn advise_revocation(host: &str) -> String {
    format!(
        "NOTE: this host's key stays a member of the cluster. Run 'weave revoke {host:.16}' on an admin, also \
         before the host joins again. Don't if it is a clone of another, or if you will restore its backup."
    )
}

fn key_to_revoke(credentials: &Credentials) -> Option<String> {
    // Don't suggest revoking an ephemeral host. It is removed automatically, and revoking it would
    // invalidate the token of its whole group.
    let is_ephemeral = credentials.own()?.lease.is_some();
    let is_alone = roles_of_others(credentials)?.is_empty();
    (!is_ephemeral && !is_alone).then(|| credentials.key.public().to_string())
}

/// Returns whether other members depend on this host as their only admin.
fn leaves_no_admin(credentials: &Credentials) -> bool {
    let is_admin = credentials
        .own()
        .is_some_and(|own| own.role == HostRole::Admin);
    let others = roles_of_others(credentials).unwrap_or_default();
    is_admin && !others.is_empty() && !others.contains(&HostRole::Admin)
}

/// Returns the role of each other member; `None` if this host isn't one.
fn roles_of_others(credentials: &Credentials) -> Option<Vec<HostRole>> {
    let own = credentials.own().filter(|own| own.is_member())?;
    let roles = credentials
        .roster
        .hosts()
        .values()
        .filter(|host| host.is_member() && host.name != own.name)
        .map(|host| host.role);
    Some(roles.collect())
}

async fn containers(env: &Env) -> Result<Vec<String>, Failure> {
    let records = container::records_for_names(&env.client().without_waiting(), TIMEOUT).await;
    let mut ports = Netlink::current().await?.links().await?;
    ports.retain(|link| is_port(&link.name) && link.master.is_some());

    let mut losses = Vec::new();
    for link in &ports {
        let port = link.name.as_str();
        losses.push(match records.iter().find(|record| record.port == port) {
            Some(record) => format!(
                "the network of the running container {}",
                record.container.name
            ),
            None => format!("the network of the running container at {port}"),
        });
    }
    Ok(losses)
}

fn membership(credentials: &Credentials) -> Option<&'static str> {
    let others = roles_of_others(credentials)?;
    Some(if others.is_empty() {
        "the whole cluster and its policies: this is its only host, and its only admin"
    } else if leaves_no_admin(credentials) {
        "the only admin: nobody can invite, revoke or change policies until a member runs 'weave recover' with the recovery key"
    } else {
        "this host's key: it can return only with 'weave join' and a new token"
    })
}
