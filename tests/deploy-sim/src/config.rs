//! What goes into a service's containers, and its form in Compose's model.

use serde_json::{Value, json};
use weave_release::model::FailureAction;

use crate::project::NAME;

/// Directory that services mount read-only.
pub const CONF: &str = "conf";
pub const NETWORK: &str = "shop_default";
/// Volume of another project, which a service may read.
pub const NEIGHBOURS_VOLUME: &str = "blog_uploads";
/// Path in a container at which it keeps its data.
pub const DATA_TARGET: &str = "/data";
/// Port on which each container listens.
pub const TARGET_PORT: u16 = 80;
pub const PASSWORD: &str = "correct-horse";

/// The ways in which a service can keep data.
pub const STORAGES: [Storage; 5] = [
    Storage::Volume("data"),
    Storage::Volume("data2"),
    Storage::Anonymous,
    Storage::Directory("state"),
    Storage::Directory("site"),
];

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub image: String,
    /// Value of the variable `RELEASE`.
    pub stamp: u32,
    pub flaw: Option<Flaw>,
    /// Value of the variable `PASSWORD`, which comes from the deploying machine's shell.
    pub password: Option<String>,
    pub storage: Option<Storage>,
    pub reads_conf: bool,
    pub reads_neighbour: bool,
    pub port: Option<u16>,
    pub restart: Restart,
    pub has_health_check: bool,
    pub starts_first: bool,
    pub on_failure: FailureAction,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    Crashes,
    /// The health check never passes. A service without one crashes instead.
    Hangs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Storage {
    /// Volume with this key.
    Volume(&'static str),
    Anonymous,
    /// Directory of the project.
    Directory(&'static str),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restart {
    Always,
    UnlessStopped,
    Unspecified,
    /// The program does its work, and ends.
    No,
}

const FLAWS: [(Flaw, &str); 2] = [(Flaw::Crashes, "crash"), (Flaw::Hangs, "hang")];
const RESTARTS: [(Restart, &str); 3] = [
    (Restart::Always, "always"),
    (Restart::UnlessStopped, "unless-stopped"),
    (Restart::No, "no"),
];
const FAILURE_ACTIONS: [(FailureAction, &str); 2] = [
    (FailureAction::Pause, "pause"),
    (FailureAction::Continue, "continue"),
];

fn word_for<T: PartialEq>(table: &[(T, &'static str)], value: &T) -> Option<&'static str> {
    let (_, word) = table.iter().find(|(known, _)| known == value)?;
    Some(word)
}

fn meaning_of<T: Copy>(table: &[(T, &str)], word: &Value) -> Option<T> {
    let (value, _) = table.iter().find(|(_, known)| word == known)?;
    Some(*value)
}

#[must_use]
pub fn volume_name(key: &str) -> String {
    format!("{NAME}_{key}")
}

impl Storage {
    fn mount(self) -> Value {
        match self {
            Self::Volume(key) => json!({"type": "volume", "source": key, "target": DATA_TARGET}),
            Self::Anonymous => json!({"type": "volume", "target": DATA_TARGET}),
            Self::Directory(path) => {
                json!({"type": "bind", "source": format!("./{path}"), "target": DATA_TARGET})
            }
        }
    }
}

impl Config {
    /// Returns the mounted directories of the project, each with whether it is writable.
    pub fn mounts(&self) -> impl Iterator<Item = (&'static str, bool)> + use<> {
        let writable = match self.storage {
            Some(Storage::Directory(path)) => Some((path, true)),
            _ => None,
        };

        writable
            .into_iter()
            .chain(self.reads_conf.then_some((CONF, false)))
    }

    /// Returns the service's entry in a Compose file.
    #[must_use]
    pub fn definition(&self, replicas: usize) -> Value {
        let mut entry =
            json!({"image": self.image, "environment": {"RELEASE": self.stamp.to_string()}});

        if let Some(flaw) = self.flaw {
            entry["environment"]["BROKEN"] = json!(word_for(&FLAWS, &flaw));
        }
        if let Some(password) = &self.password {
            entry["environment"]["PASSWORD"] = json!(password);
        }
        if let Some(port) = self.port {
            entry["ports"] = json!([{"published": port.to_string(), "target": TARGET_PORT}]);
        }
        if let Some(word) = word_for(&RESTARTS, &self.restart) {
            entry["restart"] = json!(word);
        }
        if self.has_health_check {
            entry["healthcheck"] = json!({"test": ["CMD", "check"]});
        }

        if replicas != 1 {
            entry["deploy"]["replicas"] = json!(replicas);
        }
        if self.starts_first {
            entry["deploy"]["update_config"]["order"] = json!("start-first");
        }
        if let Some(word) = word_for(&FAILURE_ACTIONS, &self.on_failure) {
            entry["deploy"]["update_config"]["failure_action"] = json!(word);
        }

        let mut mounts = Vec::from_iter(self.storage.map(Storage::mount));
        if self.reads_conf {
            mounts.push(
                json!({"type": "bind", "source": "./conf", "target": "/conf", "read_only": true}),
            );
        }
        if self.reads_neighbour {
            mounts.push(
                json!({"type": "volume", "source": "blog", "target": "/blog", "read_only": true}),
            );
        }
        if !mounts.is_empty() {
            entry["volumes"] = mounts.into();
        }
        entry
    }

    /// Returns the service with the networks and volumes that it uses, as a share has it.
    #[must_use]
    pub fn document(&self, replicas: usize) -> Value {
        let mut document = json!({"networks": {"default": {"name": NETWORK}}});
        document["service"] = self.definition(replicas);

        if let Some(Storage::Volume(key)) = self.storage {
            document["volumes"][key] = json!({"name": volume_name(key)});
        }
        if self.reads_neighbour {
            document["volumes"]["blog"] = json!({"name": NEIGHBOURS_VOLUME, "external": true});
        }
        document
    }

    /// Reads a service's entry, as Compose does when it creates a container.
    #[must_use]
    pub fn read(entry: &Value) -> Self {
        let (variables, update) = (&entry["environment"], &entry["deploy"]["update_config"]);
        let mount_at = |target: &str| {
            let mut mounts = entry["volumes"].as_array()?.iter();
            mounts.find(|mount| mount["target"] == target)
        };

        Self {
            image: entry["image"].as_str().unwrap_or_default().to_owned(),
            stamp: number(&variables["RELEASE"]).unwrap_or_default(),
            flaw: meaning_of(&FLAWS, &variables["BROKEN"]),
            password: variables["PASSWORD"].as_str().map(str::to_owned),
            storage: mount_at(DATA_TARGET)
                .and_then(|mount| STORAGES.into_iter().find(|known| known.mount() == *mount)),
            reads_conf: mount_at("/conf").is_some(),
            reads_neighbour: mount_at("/blog").is_some(),
            port: number(&entry["ports"][0]["published"]),
            restart: meaning_of(&RESTARTS, &entry["restart"]).unwrap_or(Restart::Unspecified),
            has_health_check: entry["healthcheck"].is_object(),
            starts_first: update["order"] == "start-first",
            on_failure: meaning_of(&FAILURE_ACTIONS, &update["failure_action"])
                .unwrap_or(FailureAction::Rollback),
        }
    }
}

fn number<T: std::str::FromStr>(text: &Value) -> Option<T> {
    text.as_str()?.parse().ok()
}
