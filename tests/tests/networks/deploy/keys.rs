//! Each key of Compose's schema reaches a server as it was meant, or is refused.
//!
//! Keys under `build` never leave the deploying machine's Compose, and `networks::oracle` covers those of networks.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

use super::story;

const ALL_KEYS: &str = include_str!("all-keys.yaml");
/// The keys that later versions have added. `pre_start` and volumes of the type `image` are in `builds`.
const LATER_KEYS: &str = "
services:
  all:
    gpus: [{count: 1, driver: nvidia, capabilities: [gpu], options: {a: b}}]
    label_file: labels
    use_api_socket: true
    post_start: [{command: touch /a, user: root, environment: {A: b}}]
    pre_stop: [{command: [a], privileged: true, working_dir: /}]
    ports: [{target: 7, mode: host, protocol: tcp, name: echo, app_protocol: http}]
    networks: {default: {gw_priority: 1, interface_name: e0, driver_opts: {a: b}}}
    volumes:
      - {type: volume, source: v, target: /sub, volume: {subpath: x}}
      - {type: bind, source: /r, target: /r, bind: {recursive: disabled, create_host_path: true}}
";
/// Keys that weave replaces in a model: paths, names, and those that it acts on itself.
const REPLACED: [&str; 6] = [
    "depends_on",
    "label_file",
    "pull_policy",
    "security_opt",
    "source",
    "target",
];

/// Removes the [`REPLACED`] keys, and weave's own labels.
fn comparable(value: &mut Value, parent: &str) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| comparable(item, parent)),
        Value::Object(entries) => {
            entries.retain(|key, entry| {
                let is_replaced =
                    REPLACED.contains(&key.as_str()) && parent != "devices" && parent != "ports";
                !is_replaced && !key.starts_with("works.weave") && !entry.is_null()
            });
            entries
                .iter_mut()
                .for_each(|(key, entry)| comparable(entry, key));
        }
        _ => {}
    }
}

/// Compares what the server's Compose makes of the project itself, and of weave's model of it.
fn compare(workstation: &Workstation<'_>, (own, servers): (&str, &str), files: &str) -> Result<()> {
    let printed = workstation.run(&format!(
        r#"compose {own} here; compose {servers} h1; export SECRET=word
        fails weave {files} up >&2; said 'Starting other'
        h1 "cd $PWD; SECRET=word docker compose {files} config --format json"
        h1 'docker compose -f $WEAVE_DATA_DIR-compose/shop/deployed/compose.json config --format json'
        weave down -v >&2"#
    ))?;

    let mut services = Vec::new();
    for model in serde_json::Deserializer::from_str(&printed).into_iter::<Value>() {
        services.push(model?["services"]["all"].take());
    }
    services
        .iter_mut()
        .for_each(|service| comparable(service, ""));

    let [Value::Object(expected), Value::Object(found)] = services.as_slice() else {
        anyhow::bail!("{printed}");
    };
    let keys = expected
        .keys()
        .chain(found.keys())
        .filter(|key| expected.get(*key) != found.get(*key));
    let changes: BTreeSet<String> = keys
        .map(|key| {
            format!(
                "{key}: {} has become {}",
                json!(expected.get(key)),
                json!(found.get(key))
            )
        })
        .collect();

    ensure!(changes.is_empty(), "{own} to {servers}: {changes:#?}");
    Ok(())
}

#[test]
#[ignore = "needs root, Compose 2, other versions of Compose, Docker 28"]
fn each_key_means_the_same_with_any_two_versions_of_compose() {
    Plan::mesh(2).test("deploy-keys", |lab| {
        let (workstation, _engines) = Workstation::with_servers(lab)?;
        fs::write(workstation.directory().join("shop/compose.yaml"), ALL_KEYS)?;
        fs::write(workstation.directory().join("shop/later.yaml"), LATER_KEYS)?;
        workstation
            .run("mkdir conf data; echo A=1 | tee a.env labels key; echo {} >sec.json; commit")?;

        for versions in [("2.26", "5"), ("5", "2.26"), ("2", "2.26")] {
            compare(&workstation, versions, "-f compose.yaml")?;
        }
        for versions in [("2", "5"), ("5", "2")] {
            compare(&workstation, versions, "-f compose.yaml -f later.yaml")?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root, Compose 2, other versions of Compose, Docker 28"]
fn a_key_that_cannot_be_deployed_is_refused_and_another_compose_recreates_nothing() {
    story(
        "deploy-versions",
        &[r#"
with() { printf 'services: {web: {<<: *box, %s}}\nx-weave: {hosts: {h1: [web]}}\n%s\n' "$1" "$2" | project; }
compose 5 here; compose 2.26 h1

with 'pre_stop: [{command: "true"}]'; refused pre_stop up; said 'That server has Compose'
with 'models: [chat]' 'models: {chat: {model: small}}'; fails weave up; said services.web.models
with 'provider: {type: cloud}'; fails weave up; said 'has a provider'

with 'volumes: ["/tmp:/outer:ro"], devices: ["/dev/null:/dev/other"], ports: [{target: 80}], configs: [{source: key, mode: 0440}, empty]' \
    'configs: {key: {content: text}, empty: {content: ""}}'
weave up; web=$(of h1 web); is "$(within h1 web 'stat -c %a /key; wc -c </empty')" '440 0'
for version in 2 2.26; do compose $version here; weave up; is "$(of h1 web)" $web; done
"#],
    );
}
