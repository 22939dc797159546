//! Reasons to refuse a deployment that only show in the records of all servers together.

use std::collections::{BTreeMap, BTreeSet};

use weave_client::output::note;

use super::data::{self, ServerData};
use super::ledger::{Origin, Release};
use super::protocol::Findings;
use super::servers::Servers;
use super::source::{Settings, Source, private_hash};
use super::tree::resolve;
use crate::project::{Services, join, quoted};
use crate::{Failure, Outcome};

/// Fails if the project runs, or may come back, on a server that the deployment doesn't reach.
pub(super) fn no_server_is_dropped(project: &str, servers: &Servers) -> Outcome {
    let surveys = || servers.all.iter().map(|server| &server.survey);
    let mut dropped = BTreeMap::new();

    for survey in surveys() {
        dropped.extend(&survey.peers_with_containers);
    }
    for (machine, record) in servers.ledger.active().flat_map(|release| &release.servers) {
        let is_member = surveys().any(|survey| survey.members.contains(machine));

        if is_member && !record.services.is_empty() {
            dropped.insert(machine, &record.host);
        }
    }
    dropped.retain(|machine, _| surveys().all(|survey| survey.machine != **machine));

    let Some(host) = dropped.values().next() else {
        return Ok(());
    };
    bail!(
        "{project} also runs on {}, which no line of x-weave.hosts leads to.\n\
         To remove it there, deploy once with the line '{host}: []'. If that server is gone for good, run 'weave revoke' for it.\n\
         If that is another stage of the project, give this one a name of its own with 'name:' or -p.",
        join(dropped.values().copied(), ", ")
    );
}

/// Fails if the servers that get services are not in one cluster.
pub(super) fn servers_are_connected(source: &Source, servers: &Servers) -> Outcome {
    let all = servers.all.iter();
    let used: Vec<_> = all
        .filter(|server| !source.hosts.0[server.host()].is_empty())
        .collect();
    let Some((first, others)) = used.split_first() else {
        return Ok(());
    };

    for other in others {
        let (one, two) = (first.host(), other.host());

        if !first.survey.members.contains(&other.survey.machine)
            && !other.survey.members.contains(&first.survey.machine)
        {
            bail!(
                "{one} and {two} are not in the same cluster, so their services could not reach each other. Run 'weave reset' on {two}, and join it with 'weave invite' on an admin."
            );
        }
        // A fix may have to be deployed during an outage.
        if !first.survey.reachable.contains(&other.survey.machine) {
            note(&format!(
                "WARNING: {one} and {two} are not connected at present. Run 'weave doctor' on them."
            ));
        }
    }

    Ok(())
}

/// Fails if a service would start without its data.
pub(super) fn no_data_is_lost(
    servers: &Servers,
    findings: &[Findings],
    accepted: &Services,
) -> Outcome {
    let described = servers
        .all
        .iter()
        .zip(findings)
        .map(|(server, findings)| ServerData {
            machine: server.survey.machine.clone(),
            host: server.host().to_owned(),
            services: findings.services.clone(),
            presence: findings.presence.iter().cloned().collect(),
            in_use: findings.in_use.clone(),
        });

    data::check(
        &servers.ledger.data,
        &described.collect::<Vec<_>>(),
        accepted,
    )
}

/// Fails if the servers run another project that has its name from a directory of the same name.
pub(super) fn is_same_project(source: &Source, origin: &Origin, current: &Release) -> Outcome {
    let services = current.services();
    let is_unrelated =
        !services.is_empty() && services.is_disjoint(&source.hosts.services(|_| true));

    let is_other = match &current.origin {
        Some(known) if known == origin => false,
        Some(known) => known.contradicts(origin) || is_unrelated,
        None => is_unrelated,
    };
    if !is_other || !source.is_named_after_directory() {
        return Ok(());
    }

    bail!(
        "The servers have another project called {name}, with the services {}. Both are named after their directories.\n\
         Give yours a name of its own with 'name:' in its Compose file. If it is the same project and has moved, deploy once with '-p {name}'.",
        join(&services, ", "),
        name = source.name()
    );
}

/// Fails if this machine lacks a variable or an env file that the current release had.
pub(super) fn no_setting_is_missing(settings: &Settings, current: &Release) -> Outcome {
    let missing: BTreeSet<&String> = current.settings.intersection(&settings.absent).collect();
    if missing.is_empty() {
        return Ok(());
    }

    bail!(
        "Release {} had {}, which this machine lacks.\nSet each in your shell or in .env. To deploy without one, give it an empty value.",
        current.number,
        join(missing, ", ")
    );
}

/// Fails if a server has its own `.env` or secret, which this machine's would silently replace.
pub(super) fn no_file_is_passed_over(
    source: &Source,
    servers: &Servers,
    findings: &[Findings],
) -> Outcome {
    let mut problems = Vec::new();

    for (server, findings) in servers.all.iter().zip(findings) {
        for (path, theirs) in &findings.own_files {
            let mut candidates = vec![resolve(source.directory(), path)];
            candidates.extend_from_slice(source.named_env_files());

            let ours: Result<Vec<_>, _> =
                candidates.iter().map(|path| private_hash(path)).collect();
            if !ours
                .map_err(Failure::error)?
                .contains(&Some(theirs.clone()))
            {
                let path = resolve(&findings.directory, path);
                problems.push(format!(
                    "{} has its own {}.",
                    server.host(),
                    quoted(&path.to_string_lossy())
                ));
            }
        }
    }

    if problems.is_empty() {
        return Ok(());
    }
    bail!(
        "{}\nVariables and secrets come from this machine, which has other ones. Copy what you need into your files, and rename \
         those on the servers.",
        problems.join("\n")
    );
}
