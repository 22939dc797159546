//! Turns a share into the model that Compose reads on this server.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize as _;
use serde_json::{Value, json};
use weave_docker::placement::REVISION_LABEL;
use weave_release::image::keep_tag;
use weave_release::model::StartCondition;
use weave_release::share::{ServiceShare, Share};

use super::context::{Agent, DIRECTORY_LABEL};
use crate::deploy::dialect::make_readable;
use crate::deploy::references::{entries, items_mut, path_references};
use crate::networks::foreign_driver;
use crate::project::{Network, escape};
use crate::{Failure, host_networks};

/// Returns the model of a share. `images` has the references that replace the names of the services'
/// images, and `copies` the paths that replace live ones.
pub(super) async fn render(
    agent: &Agent<'_>,
    share: &Share,
    images: &BTreeMap<String, String>,
    copies: &BTreeMap<PathBuf, PathBuf>,
) -> Result<Value, Failure> {
    let directory = escape(&agent.directories().await?.project.to_string_lossy());
    let ipam_driver = host_networks::report(agent.env)
        .await?
        .plugin
        .map(|plugin| plugin.driver_name)
        .unwrap_or_default();
    let mut project = json!({"name": agent.project, "services": {}});

    for (name, service) in &share.services {
        let mut model = with_paths(agent, service, copies).await?;
        make_networks_external(&mut model, share, &ipam_driver)?;
        make_readable(&mut model);
        let definition = &mut model["service"];

        definition["pull_policy"] = json!("never");
        if let Some(image) = images.get(name) {
            pin_images(definition, agent.project, service, image);
        }
        definition["labels"][REVISION_LABEL] = json!(share.revision(name));
        definition["labels"][DIRECTORY_LABEL] = json!(directory);

        // The plan has its own steps for waiting and restarting. Compose only needs the order in which to stop.
        for other in service
            .depends_on
            .keys()
            .filter(|other| share.services.contains_key(*other))
        {
            definition["depends_on"][other] = json!({"condition": StartCondition::Started});
        }

        project["services"][name] = definition.take();
        for section in ["networks", "volumes", "secrets", "configs"] {
            for (key, value) in entries(&model[section]) {
                // A service that is left alone may have an older definition of a volume.
                if project[section][key].is_null() || !share.left_alone.contains(name) {
                    project[section][key] = value.clone();
                }
            }
        }
    }

    Ok(project)
}

/// Replaces the names of a service's images by references that mean those of the release. `own` is that of
/// the service's own image.
fn pin_images(definition: &mut Value, project: &str, service: &ServiceShare, own: &str) {
    let pin = |name: &mut Value| {
        if *name == service.definition().image {
            *name = json!(own);
        } else if let Some(image) = service
            .further_images
            .iter()
            .find(|image| *name == image.name)
        {
            *name = json!(keep_tag(project, &image.identity));
        }
    };

    definition["image"] = json!(own);
    items_mut(definition, "pre_start")
        .filter_map(|hook| hook.get_mut("image"))
        .for_each(pin);
    items_mut(definition, "volumes")
        .filter(|mount| mount["type"] == "image")
        .filter_map(|mount| mount.get_mut("source"))
        .for_each(pin);
}

/// Returns a service's model with this server's paths.
async fn with_paths(
    agent: &Agent<'_>,
    service: &ServiceShare,
    copies: &BTreeMap<PathBuf, PathBuf>,
) -> Result<Value, Failure> {
    let directories = agent.directories().await?;
    let mut model = service.model.document().clone();

    for reference in path_references(service.model.document()) {
        let relative = reference.in_project();
        let mount = relative
            .as_ref()
            .and_then(|relative| service.files.get(relative));

        let path = match mount
            .filter(|mount| !mount.is_live)
            .and_then(|mount| mount.tree.as_ref())
        {
            Some(tree) => agent.store.snapshot(tree),
            None => directories.locate(&reference.path),
        };
        let copy = relative.and_then(|relative| copies.get(&relative));
        reference.redirect(&mut model, &copy.unwrap_or(&path).to_string_lossy());
    }

    Ok(model)
}

/// Declares those of a service's networks external that weave creates.
fn make_networks_external(
    model: &mut Value,
    share: &Share,
    ipam_driver: &str,
) -> Result<(), Failure> {
    for (key, definition) in entries(&model["networks"].clone()) {
        let network = Network::deserialize(definition).map_err(Failure::error)?;
        let is_foreign = network.external || foreign_driver(&network, ipam_driver).is_some();
        if is_foreign || share.outline["networks"][key].is_null() {
            continue;
        }

        model["networks"][key] = json!({"name": escape(&network.name), "external": true});
        if let Some(settings) = model["service"]["networks"]
            .get_mut(key)
            .and_then(Value::as_object_mut)
        {
            settings.remove("ipv6_address");
        }
    }

    Ok(())
}
