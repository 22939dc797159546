//! One service of Compose's model: the fields that weave reads, and the whole, which it passes on.
//!
//! A `$` in the model is doubled. Paths don't depend on any machine: they are relative to the project's
//! directory, start with `~`, or are the server's.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use jiff::SignedDuration;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;

/// Keys under `deploy` that take effect, each with all keys below it.
const HONOURED_DEPLOY_KEYS: [&str; 10] = [
    "replicas",
    "resources.limits",
    "resources.reservations.devices",
    "resources.reservations.memory",
    "restart_policy.condition",
    "restart_policy.max_attempts",
    "update_config.delay",
    "update_config.failure_action",
    "update_config.monitor",
    "update_config.order",
];

/// A service's entry under `service`, and the networks, volumes, secrets and configs that it uses
/// under their usual keys.
#[derive(Clone, Debug, Default)]
pub struct Model(Arc<Parsed>);

#[derive(Debug, Default)]
struct Parsed {
    document: Value,
    fields: Fields,
    /// The document in JSON, without the number of replicas.
    essence: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Fields {
    service: Definition,
    networks: BTreeMap<String, NamedResource>,
    volumes: BTreeMap<String, Volume>,
}

impl Model {
    /// # Errors
    /// If a field that weave reads has another form than Compose gives it.
    pub fn parse(document: Value) -> Result<Self, serde_json::Error> {
        let fields = Fields::deserialize(&document)?;

        let mut essence = document.clone();
        if let Some(definition) = essence.get_mut("service").and_then(Value::as_object_mut) {
            definition.remove("scale");
            if let Some(Value::Object(mut deploy)) = definition.remove("deploy") {
                deploy.remove("replicas");
                definition
                    .extend((!deploy.is_empty()).then(|| ("deploy".to_owned(), deploy.into())));
            }
        }

        let essence = essence.to_string();
        Ok(Self(Arc::new(Parsed {
            document,
            fields,
            essence,
        })))
    }

    #[must_use]
    pub fn document(&self) -> &Value {
        &self.0.document
    }

    #[must_use]
    pub fn definition(&self) -> &Definition {
        &self.0.fields.service
    }

    /// Returns the model for another number of containers.
    pub(crate) fn with_replicas(&self, replicas: usize) -> Self {
        if self.definition().replicas() == replicas {
            return self.clone();
        }

        let mut document = self.document().clone();
        document["service"]["deploy"]["replicas"] = replicas.into();
        if let Some(scale) = document["service"].get_mut("scale") {
            *scale = replicas.into();
        }
        Self::parse(document).unwrap_or_else(|_| self.clone())
    }

    pub(crate) fn essence(&self) -> &str {
        &self.0.essence
    }

    /// Returns Docker's names of the service's networks.
    pub fn networks(&self) -> impl Iterator<Item = &String> {
        self.0.fields.networks.values().map(|network| &network.name)
    }

    /// Returns the service's named volumes by their keys.
    #[must_use]
    pub fn volumes(&self) -> &BTreeMap<String, Volume> {
        &self.0.fields.volumes
    }

    /// Returns the keys of the service whose values differ from those in another model.
    #[must_use]
    pub fn changed_keys(&self, other: &Self) -> BTreeSet<String> {
        let differences = |one: &Value, other: &Value| -> Vec<String> {
            let keys = [one, other]
                .into_iter()
                .filter_map(Value::as_object)
                .flat_map(|map| map.keys());
            keys.filter(|key| one[key] != other[key]).cloned().collect()
        };

        let (own, other) = (self.document(), other.document());
        let mut keys = BTreeSet::from_iter(differences(own, other));
        keys.remove("service");
        keys.extend(differences(&own["service"], &other["service"]));
        keys
    }

    /// Returns the keys under `deploy` that have a value, but no effect.
    #[must_use]
    pub fn ignored_deploy_keys(&self) -> Vec<String> {
        fn collect(value: &Value, path: &str, ignored: &mut Vec<String>) {
            let is_default = (path == "mode" && value == "replicated")
                || (path == "endpoint_mode" && value == "dnsrr");

            match value {
                _ if is_default || value.is_null() || HONOURED_DEPLOY_KEYS.contains(&path) => {}
                Value::Object(entries) if path != "labels" => {
                    for (key, value) in entries.iter().filter(|(key, _)| !key.starts_with("x-")) {
                        collect(
                            value,
                            format!("{path}.{key}").trim_start_matches('.'),
                            ignored,
                        );
                    }
                }
                _ => ignored.push(format!("deploy.{path}")),
            }
        }

        let mut ignored = Vec::new();
        collect(&self.document()["service"]["deploy"], "", &mut ignored);
        ignored
    }
}

impl PartialEq for Model {
    fn eq(&self, other: &Self) -> bool {
        self.essence() == other.essence()
            && self.definition().replicas() == other.definition().replicas()
    }
}

impl Serialize for Model {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.document().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Model {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::parse(Value::deserialize(deserializer)?).map_err(D::Error::custom)
    }
}

/// The keys of a service that weave reads.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Definition {
    pub image: String,
    pub platform: Option<String>,
    pub container_name: Option<String>,
    /// A variable without a value is one that the deploying machine didn't have.
    pub environment: BTreeMap<String, Option<String>>,
    pub volumes: Vec<Mount>,
    pub volumes_from: Vec<String>,
    pub network_mode: Option<String>,
    pub deploy: Deploy,
    pub pre_stop: Vec<Hook>,
    pre_start: Vec<Hook>,
    healthcheck: Option<HealthCheck>,
    ipc: Option<String>,
    pid: Option<String>,
    labels: BTreeMap<String, String>,
    networks: BTreeMap<String, Option<ServiceNetwork>>,
    ports: Vec<Port>,
    restart: Option<String>,
    scale: Option<usize>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Deploy {
    pub update_config: UpdateConfig,
    replicas: Option<usize>,
    restart_policy: RestartPolicy,
}

/// Command that runs when a container starts or stops.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Hook {
    pub command: Option<Vec<String>>,
    pub user: Option<String>,
    pub privileged: bool,
    pub working_dir: Option<String>,
    pub environment: BTreeMap<String, Option<String>>,
    image: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct RestartPolicy {
    condition: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct UpdateConfig {
    pub order: UpdateOrder,
    /// Time for which a new container must stay up.
    #[serde(deserialize_with = "duration")]
    pub monitor: Option<Duration>,
    /// Time between the replicas of two servers.
    #[serde(deserialize_with = "duration")]
    pub delay: Option<Duration>,
    /// Read by [`Self::failure_action`], so that an earlier release opens whatever it has here.
    failure_action: Option<String>,
}

impl UpdateConfig {
    /// # Errors
    /// With the value, if Compose's specification doesn't have it.
    pub fn failure_action(&self) -> Result<FailureAction, &str> {
        match self.failure_action.as_deref() {
            None | Some("rollback") => Ok(FailureAction::Rollback),
            Some("pause") => Ok(FailureAction::Pause),
            Some("continue") => Ok(FailureAction::Continue),
            Some(other) => Err(other),
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    #[default]
    StopFirst,
    StartFirst,
}

/// What follows if a step fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FailureAction {
    /// The command returns to what ran before.
    Rollback,
    /// The command ends, and leaves everything as it is.
    Pause,
    /// The command goes on, and reports the failure at its end.
    Continue,
}

/// Parses a duration such as `1m30s`.
fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    let parsed: SignedDuration = String::deserialize(deserializer)?
        .parse()
        .map_err(D::Error::custom)?;

    Ok(Some(parsed.unsigned_abs()))
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct HealthCheck {
    disable: bool,
    test: Vec<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ServiceNetwork {
    ipv4_address: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Port {
    published: Option<String>,
    target: u16,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Mount {
    #[serde(rename = "type")]
    pub kind: MountKind,
    pub source: Option<String>,
    pub target: String,
    pub read_only: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountKind {
    Bind,
    Volume,
    Image,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct NamedResource {
    name: String,
}

/// Entry under the top-level key `volumes`.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct Volume {
    /// Name in Docker.
    pub name: String,
    pub external: bool,
    driver: String,
    driver_opts: BTreeMap<String, String>,
}

impl Volume {
    /// Returns the device or the directory that the volume stands for.
    #[must_use]
    pub fn device(&self) -> Option<&str> {
        self.driver_opts.get("device").map(String::as_str)
    }

    /// Returns whether the volume is network storage, so that all hosts see the same data.
    #[must_use]
    pub fn is_shared_storage(&self) -> bool {
        let file_system = self.driver_opts.get("type").map_or("", String::as_str);

        !matches!(self.driver.as_str(), "" | "local")
            || ["nfs", "nfs4", "cifs", "ceph"].contains(&file_system)
    }
}

/// Entry of `depends_on`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Dependency {
    pub condition: StartCondition,
    /// Whether the dependent service restarts when its dependency is replaced.
    pub restart: bool,
}

/// State that a dependency must reach before the dependent service starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartCondition {
    #[default]
    #[serde(rename = "service_started")]
    Started,
    #[serde(rename = "service_healthy")]
    Healthy,
    #[serde(rename = "service_completed_successfully")]
    Completed,
}

impl Definition {
    #[must_use]
    pub fn replicas(&self) -> usize {
        self.scale.or(self.deploy.replicas).unwrap_or(1)
    }

    /// Returns the names of the images that volumes and hooks have, apart from the service's own.
    #[must_use]
    pub fn further_images(&self) -> BTreeSet<&String> {
        let volumes = self
            .volumes
            .iter()
            .filter(|mount| mount.kind == MountKind::Image);
        let hooks = self.pre_start.iter().filter_map(|hook| hook.image.as_ref());

        volumes
            .filter_map(|mount| mount.source.as_ref())
            .chain(hooks)
            .filter(|name| **name != self.image)
            .collect()
    }

    fn restart_policy(&self) -> Option<&str> {
        self.deploy
            .restart_policy
            .condition
            .as_deref()
            .or(self.restart.as_deref())
    }

    /// Returns whether Docker starts the service again whenever it ends, and after a reboot.
    #[must_use]
    pub fn always_restarts(&self) -> bool {
        matches!(
            self.restart_policy(),
            Some("always" | "unless-stopped" | "any")
        )
    }

    #[must_use]
    pub fn never_restarts(&self) -> bool {
        matches!(self.restart_policy(), Some("no" | "none"))
    }

    /// Returns whether the service has published ports or a health check.
    #[must_use]
    pub fn is_server(&self) -> bool {
        let is_enabled = |check: &HealthCheck| {
            !check.disable && check.test.first().is_none_or(|kind| kind != "NONE")
        };

        self.healthcheck.as_ref().is_some_and(is_enabled) || !self.ports.is_empty()
    }

    /// Returns the ports of the host that the service needs.
    #[must_use]
    pub fn host_ports(&self) -> Vec<RangeInclusive<u16>> {
        if self.network_mode.as_deref() == Some("host") {
            return vec![RangeInclusive::new(1, u16::MAX)];
        }

        let published = self
            .ports
            .iter()
            .filter_map(|port| port.published.as_deref());
        published.filter_map(port_range).collect()
    }

    /// Returns the ports of the container that are published.
    #[must_use]
    pub fn target_ports(&self) -> BTreeSet<u16> {
        self.ports.iter().map(|port| port.target).collect()
    }

    #[must_use]
    pub fn has_static_address(&self) -> bool {
        self.networks
            .values()
            .flatten()
            .any(|network| network.ipv4_address.is_some())
    }

    /// Returns the services whose containers lend this one a namespace or their volumes.
    pub fn lenders(&self) -> impl Iterator<Item = &str> {
        let modes = [&self.network_mode, &self.ipc, &self.pid]
            .into_iter()
            .flatten();
        let volumes = self
            .volumes_from
            .iter()
            .filter_map(|from| from.split(':').next());

        modes
            .filter_map(|mode| mode.strip_prefix("service:"))
            .chain(volumes.filter(|name| *name != "container"))
    }

    /// Returns whether the user has declared that the service needs none of the data in its mounts.
    #[must_use]
    pub fn ignores_volumes(&self) -> bool {
        self.labels
            .get("weave.volumes")
            .is_some_and(|value| value == "ignore")
    }
}

/// Parses `80` or `80-89`. Port 0, for which Docker chooses a free one, gives `None`.
#[must_use]
pub fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok()?..=last.parse().ok()?;

    (*range.end() > 0).then_some(range)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;

    fn with_deploy(deploy: Value) -> Result<Model, serde_json::Error> {
        Model::parse(json!({"service": {"deploy": deploy}}))
    }

    #[test]
    fn each_key_under_deploy_is_honoured_or_named() {
        let model = with_deploy(json!({
            "mode": "global",
            "placement": {},
            "resources": {"limits": {"cpus": 1}, "reservations": {"cpus": 1}},
            "rollback_config": {"order": "start-first"},
            "update_config": {"monitor": "1m30.5s", "parallelism": 2, "failure_action": "pause"},
        }))
        .unwrap();

        let update = &model.definition().deploy.update_config;
        assert_eq!(update.monitor, Some(Duration::from_millis(90_500)));
        assert_eq!(update.failure_action(), Ok(FailureAction::Pause));
        assert_eq!(
            model.ignored_deploy_keys(),
            [
                "mode",
                "resources.reservations.cpus",
                "rollback_config.order",
                "update_config.parallelism"
            ]
            .map(|key| format!("deploy.{key}"))
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn durations_are_read_as_go_prints_them(hours in 0..99u64, minutes in 0..60u64, seconds in 0..60u64) {
            let model = with_deploy(json!({"update_config": {"delay": format!("{hours}h{minutes}m{seconds}s")}})).unwrap();
            let expected = Duration::from_secs((hours * 60 + minutes) * 60 + seconds);

            prop_assert_eq!(model.definition().deploy.update_config.delay, Some(expected));
        }
    }
}
