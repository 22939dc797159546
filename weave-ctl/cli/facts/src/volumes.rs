//! Compose services that keep data on this host.

use std::time::Duration;

use weave_docker::placement::SERVICE_LABEL;
use weave_docker_client::EngineUrl;
use weave_docker_client::containers::{self, ContainerSummary, Mount, MountKind, Selection};
use weave_doctor::facts::ServiceVolume;
use weave_types::paths::is_part_of_host;

/// Time limit for Docker's answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a volume for each running container of Compose that can write to one.
pub(super) async fn find() -> Result<Vec<ServiceVolume>, String> {
    let engine = EngineUrl::from_environment();
    let listed = containers::list(&engine, Selection::Running);

    let containers = crate::docker::ask(TIMEOUT, listed).await?;
    Ok(containers.iter().filter_map(volume_of).collect())
}

fn volume_of(container: &ContainerSummary) -> Option<ServiceVolume> {
    let labels = &container.labels;
    if labels
        .get("weave.volumes")
        .is_some_and(|value| value == "ignore")
    {
        return None;
    }

    let writable = container.mounts.iter().filter(|mount| mount.is_writable);
    Some(ServiceVolume {
        container_id: container.id.to_string(),
        service: labels.get(SERVICE_LABEL)?.clone(),
        volume: writable.filter_map(local_data).min()?.to_owned(),
    })
}

/// Returns the name or path of a mount if it stores persistent data that is local to this host.
fn local_data(mount: &Mount) -> Option<&str> {
    match mount.kind {
        MountKind::Bind => mount.source.to_str().filter(|path| !is_part_of_host(path)),
        MountKind::Volume if mount.driver == "local" => {
            mount.volume.as_deref().filter(|name| !is_anonymous(name))
        }
        _ => None,
    }
}

/// Returns whether a volume has a name that Docker has generated.
fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn volume(name: &str) -> Value {
        json!({"Type": "volume", "Driver": "local", "Name": name, "RW": true})
    }

    #[test]
    fn only_writable_lasting_data_count() {
        for (mut mount, counts) in [
            (volume("shop_data"), true),
            (volume(&"a".repeat(64)), false),
            (
                json!({"Type": "bind", "Source": "/srv/db", "RW": true}),
                true,
            ),
            (
                json!({"Type": "bind", "Source": "/srv/db", "RW": false}),
                false,
            ),
            (
                json!({"Type": "bind", "Source": "/var/run/docker.sock", "RW": true}),
                false,
            ),
        ] {
            mount["Destination"] = json!("/data");
            let mut container: ContainerSummary = serde_json::from_value(json!({
                "Id": "1", "Names": ["/db"], "ImageID": "i", "State": "running", "Mounts": [mount],
                "Labels": {"com.docker.compose.service": "db"}, "NetworkSettings": {"Networks": {}},
            }))
            .unwrap();
            assert_eq!(volume_of(&container).is_some(), counts, "{mount}");

            container
                .labels
                .insert("weave.volumes".to_owned(), "ignore".to_owned());
            assert_eq!(volume_of(&container), None);
        }
    }
}
