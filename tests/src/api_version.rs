//! The recorded description of the HTTP API, which today's may only extend
//! (docs/reference/versions.md).

use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_api_types::v1::VERSION;

use crate::lab::repository;

/// Removes all descriptions and summaries, which may change freely.
fn remove_prose(value: &mut Value) {
    if let Some(fields) = value.as_object_mut() {
        fields.retain(|key, inner| {
            !(inner.is_string() && ["description", "summary"].contains(&key.as_str()))
        });
        fields.values_mut().for_each(remove_prose);
    }

    value
        .as_array_mut()
        .into_iter()
        .flatten()
        .for_each(remove_prose);
}

/// Returns the places at which `new` has lost or changed something, or requires further fields.
fn breaks(path: &str, old: &Value, new: &Value) -> Vec<String> {
    let required = |schema: &Value| schema["required"].as_array().map_or(0, Vec::len);
    let is_kept = match (old, new) {
        _ if required(new) > required(old) => false,
        (Value::Object(fields), Value::Object(_)) => {
            return fields
                .iter()
                .flat_map(|(key, inner)| breaks(&format!("{path} {key}"), inner, &new[key]))
                .collect();
        }
        (Value::Array(old), Value::Array(new)) => old
            .iter()
            .all(|old| new.iter().any(|new| breaks(path, old, new).is_empty())),
        _ => old == new,
    };

    if is_kept {
        Vec::new()
    } else {
        vec![path.to_owned()]
    }
}

#[test]
fn the_api_only_extends_the_recorded_sample_of_its_version() -> Result<()> {
    // Another test keeps this file equal to what the daemon serves.
    let today: Value =
        fs::read_to_string(repository().join("docs/reference/openapi.json"))?.parse()?;
    let sample = repository().join(format!("tests/data/api-{VERSION}.json"));

    if !sample.exists() {
        ensure!(
            std::env::var_os("RECORD_SAMPLES").is_some(),
            "see tests/data/README.md"
        );
        let mut recorded = json!({"paths": today["paths"], "components": today["components"]});
        remove_prose(&mut recorded);
        fs::write(&sample, format!("{recorded}\n"))?;
    }

    let broken = breaks("", &fs::read_to_string(sample)?.parse()?, &today);
    ensure!(
        broken.is_empty(),
        "these changes need a new API version; new fields must have defaults: {broken:#?}"
    );
    Ok(())
}
