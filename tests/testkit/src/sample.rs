//! Recorded samples of the versioned formats (tests/data/README.md): text files with one `KEY =
//! VALUE` in each line.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{hex, unhex};

const SEPARATOR: &str = " = ";
const ADVICE: &str = "see tests/data/README.md";

/// One file of samples, which belongs to one test. All methods panic if today's code doesn't fit
/// it.
pub struct Sample {
    path: PathBuf,
    entries: BTreeMap<String, String>,
}

fn is_recording() -> bool {
    std::env::var_os("RECORD_SAMPLES").is_some()
}

impl Sample {
    /// Reads `tests/data/NAME.txt`.
    pub fn open(name: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../data/{name}.txt"));
        assert!(
            path.exists() || is_recording(),
            "{name} is not recorded: {ADVICE}"
        );

        let text = fs::read_to_string(&path).unwrap_or_default();
        let pairs = text.lines().map(|line| line.split_once(SEPARATOR).unwrap());
        let entries = pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect();
        Self { path, entries }
    }

    /// Returns the recorded value of a key. `today` is recorded if there is none yet, and
    /// `RECORD_SAMPLES` is set.
    pub fn recorded(&mut self, key: &str, today: &str) -> String {
        if !self.entries.contains_key(key) {
            assert!(is_recording(), "{key} is not recorded: {ADVICE}");
            self.entries.insert(key.to_owned(), today.to_owned());
            let lines = self
                .entries
                .iter()
                .map(|(key, value)| format!("{key}{SEPARATOR}{value}\n"));
            fs::create_dir_all(self.path.parent().unwrap()).unwrap();
            fs::write(&self.path, lines.collect::<String>()).unwrap();
        }
        self.entries[key].clone()
    }

    /// As [`Self::recorded`], for bytes.
    pub fn recorded_bytes(&mut self, key: &str, today: &[u8]) -> Vec<u8> {
        unhex(&self.recorded(key, &hex(today)))
    }

    /// Checks that today's bytes are the recorded ones.
    pub fn check_bytes(&mut self, key: &str, today: &[u8]) {
        let today = hex(today);
        assert_eq!(
            self.recorded(key, &today),
            today,
            "{key} has changed: {ADVICE}"
        );
    }

    /// Checks that the recorded JSON is understood, and that today's differs only by additional
    /// fields.
    pub fn check_json<T: Serialize + DeserializeOwned>(&mut self, key: &str, today: &T) {
        let today = json!(today);
        let text = self.recorded(key, &today.to_string());
        let read: T =
            serde_json::from_str(&text).unwrap_or_else(|error| panic!("{key}: {error}: {ADVICE}"));
        let recorded = text.parse().unwrap();
        for new in [today, json!(read)] {
            assert!(
                extends(&new, &recorded),
                "{key} has changed from {text} to {new}: {ADVICE}"
            );
        }
    }

    /// Checks that `today` still has every recorded entry. It may have more.
    pub fn check_kept(mut self, today: &BTreeMap<String, String>) {
        if is_recording() {
            for (key, value) in today {
                self.recorded(key, value);
            }
        }

        for (key, value) in &self.entries {
            assert_eq!(today.get(key), Some(value), "{key} has changed: {ADVICE}");
        }
    }
}

fn extends(new: &Value, old: &Value) -> bool {
    match (new, old) {
        (Value::Object(new), Value::Object(old)) => old
            .iter()
            .all(|(key, old)| new.get(key).is_some_and(|new| extends(new, old))),
        (Value::Array(new), Value::Array(old)) => {
            new.len() == old.len() && new.iter().zip(old).all(|(new, old)| extends(new, old))
        }
        _ => new == old,
    }
}
