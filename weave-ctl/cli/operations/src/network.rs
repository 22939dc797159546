//! Creates and removes named networks, together with this host's Docker networks for them
//! (docs/reference/networks.md).

use weave_api_types::network::NetworkState;
use weave_api_types::v1::networks::{CreateNetwork, ListNetworks, NetworkInfo, RemoveNetwork};
use weave_docker::EngineUrl;
use weave_docker::named_network::{self, ExistingDockerNetwork};
use weave_docker::plugin::record::PluginRecord;
use weave_types::network::NetworkName;

use crate::{Env, Failure, Outcome, note};

/// Result of looking up a network's name in this host's Docker engine.
enum InDocker {
    /// The plugin doesn't run, or the engine doesn't answer.
    Unavailable,
    Missing(PluginRecord),
    Ours(PluginRecord, Box<ExistingDockerNetwork>),
    /// A network with that name that is not weave's. The text says how it differs.
    Foreign(String),
}

async fn look_up(name: &NetworkName, env: &Env) -> Result<InDocker, Failure> {
    let has_plugin = env.client().report().await?.plugin.is_some();
    let record = PluginRecord::read(&env.paths.run_dir).map_err(|error| {
        failure!("cannot read the record of weave's Docker plugin: {error}. Run 'weave restart'.")
    })?;
    let plugin = match record {
        Some(plugin) if has_plugin && !plugin.bridge_ipam.is_empty() => plugin,
        _ => return Ok(InDocker::Unavailable),
    };

    // Skip Docker silently if it is not installed, rather than warning that it doesn't answer.
    if plugin
        .docker
        .as_ref()
        .is_none_or(EngineUrl::is_missing_socket)
    {
        return Ok(InDocker::Unavailable);
    }

    Ok(match named_network::find(&plugin, name.as_str()).await {
        Ok(None) => InDocker::Missing(plugin),
        Ok(Some(existing)) => match existing.mismatch(&plugin) {
            Some(why) => InDocker::Foreign(why),
            None => InDocker::Ours(plugin, Box::new(existing)),
        },
        Err(error) => {
            note(&format!(
                "WARNING: cannot ask Docker: {error}. Its networks stay as they are until you repeat this command."
            ));
            InDocker::Unavailable
        }
    })
}

/// Creates a network in the cluster and in this host's Docker, skipping whichever already has it.
///
/// # Errors
/// If Docker has another network with that name, the network is in conflict, or the daemon or
/// Docker refuses.
pub async fn create(request: &CreateNetwork, env: &Env) -> Result<NetworkInfo, Failure> {
    let name = &request.name;
    let in_docker = look_up(name, env).await?;
    if let InDocker::Foreign(why) = &in_docker {
        bail!(
            "Docker already has a network {name}, which {why}. Choose another name, or run 'docker network rm {name}' first."
        );
    }

    let created = env.client().send(request).await?;
    let network = &created.network;
    if network.state != NetworkState::Active {
        bail!(
            "This host's network {name} is {}. 'weave doctor' says what to do.",
            network.state
        );
    }

    if let InDocker::Ours(_, existing) = &in_docker
        && let Some(subnet) = existing.other_subnet(network)
    {
        bail!(
            "Docker's network {name} has the subnet {subnet}, which is not that of the cluster's. Remove its containers, run 'docker network rm {name}', and repeat this command."
        );
    }
    if matches!(in_docker, InDocker::Missing(_)) && network.gateway.is_none() {
        bail!(
            "The network {name} is in the style of Weave Net. Create it in Docker as on its other hosts, with 'docker network create \
             --driver weavemesh --ipam-driver weavemesh --subnet SUBNET {name}'."
        );
    }

    if let InDocker::Missing(plugin) = &in_docker
        && let Err(error) = named_network::create(plugin, &created).await
    {
        // Check again before failing, because a concurrent command may have created the network.
        let now = look_up(name, env).await?;
        if !matches!(now, InDocker::Ours(..)) {
            bail!(
                "The network {name} exists, but Docker cannot use it: {error}. Fix that and repeat this command, or run 'weave network rm {name}'."
            );
        }
    }

    Ok(created.network)
}

/// Removes this host's Docker network, and then the network itself.
///
/// # Errors
/// If the network is unknown, or still in use on any host.
pub async fn remove(name: NetworkName, env: &Env) -> Outcome {
    let client = env.client();
    let in_docker = look_up(&name, env).await?;
    let networks = client.send(&ListNetworks).await?.networks;
    let is_known = networks.iter().any(|network| network.name == name.as_str());
    if !is_known && !matches!(in_docker, InDocker::Ours(..)) {
        bail!("No network is called {name}. See 'weave network ls'.");
    }

    match in_docker {
        InDocker::Unavailable | InDocker::Missing(_) => {}
        InDocker::Foreign(why) => note(&format!(
            "NOTE: Docker's network {name} stays, because it {why}."
        )),
        InDocker::Ours(plugin, existing) => {
            let users = existing
                .remove_if_unused(&plugin)
                .await
                .map_err(|error| failure!("Cannot remove Docker's network {name}: {error}"))?;
            if !users.is_empty() {
                let names = users.join(" ");
                bail!(
                    "Containers on this host still use the network {name}. Remove or disconnect them first: {names}"
                );
            }
            note(&format!("Removed Docker's network {name} from this host."));
        }
    }

    let Err(refusal) = client.send(&RemoveNetwork { name: name.clone() }).await else {
        return Ok(());
    };

    // If Docker's network was the last user, the cluster's network has already disappeared with it.
    // The daemon's refusal is not an error in that case.
    let networks = client.send(&ListNetworks).await?.networks;
    if networks.iter().any(|network| network.name == name.as_str()) {
        return Err(refusal);
    }

    Ok(())
}
