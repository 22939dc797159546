//! Compose services that keep data on this host.

use std::time::Duration;

use serde_json::Value;
use weave_docker::container::is_part_of_host;
use weave_doctor::facts::ServiceVolume;

/// Time limit for Docker's answer.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Returns a volume for each running container of Compose that can write to one; nothing if Docker
/// does not answer.
pub(super) async fn find() -> Vec<ServiceVolume> {
    let listed = weave_docker::get_from_default_host::<Vec<Value>>("/containers/json");
    match tokio::time::timeout(TIMEOUT, listed).await {
        Ok(Ok(containers)) => containers.iter().filter_map(volume_of).collect(),
        _ => Vec::new(),
    }
}

fn volume_of(container: &Value) -> Option<ServiceVolume> {
    let labels = &container["Labels"];
    if labels["weave.volumes"] == "ignore" {
        return None;
    }

    let writable = container["Mounts"]
        .as_array()?
        .iter()
        .filter(|mount| mount["RW"] == true);
    Some(ServiceVolume {
        container_id: container["Id"].as_str()?.to_owned(),
        service: labels["com.docker.compose.service"].as_str()?.to_owned(),
        volume: writable.filter_map(local_data).min()?.to_owned(),
    })
}

/// Returns the name or path of a mount if it stores persistent data that is local to this host.
fn local_data(mount: &Value) -> Option<&str> {
    match mount["Type"].as_str()? {
        "bind" => mount["Source"]
            .as_str()
            .filter(|path| !is_part_of_host(path)),
        "volume" if mount["Driver"] == "local" => {
            mount["Name"].as_str().filter(|name| !is_anonymous(name))
        }
        _ => None,
    }
}

/// Returns whether a volume has a name that Docker has generated.
fn is_anonymous(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn volume(name: &str) -> Value {
        json!({"Type": "volume", "Driver": "local", "Name": name, "RW": true})
    }

    #[test]
    fn only_writable_lasting_data_count() {
        for (mount, counts) in [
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
            let mut container = json!({"Id": "1", "Labels": {"com.docker.compose.service": "db"}, "Mounts": [mount]});
            assert_eq!(volume_of(&container).is_some(), counts, "{container}");

            container["Labels"]["weave.volumes"] = json!("ignore");
            assert_eq!(volume_of(&container), None);
        }
    }
}
