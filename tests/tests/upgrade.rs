//! Data and peers of other builds (control.md 8.1, 8.6).

mod map_layout;

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use weave_mesh::handshake::{DIALECT, PeerFeatures};
use weave_store::VERSION;
use weave_tests::hostile::stranger_features;
use weave_tests::lab::{Host, Lab, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_transport as transport;

use crate::backup::content;

#[test]
#[ignore = "needs root"]
fn a_peer_of_another_dialect_is_refused() {
    Plan::mesh(2).without_keys().test("dialect", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        host.launch(&[])?;

        let gets_gossip = async |dialect: &str| {
            let extra = [("Implementation", "weave-ctl"), (DIALECT.0, dialect)];
            let features = PeerFeatures {
                extra: extra
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                ..stranger_features()?
            };
            let stream = transport::dial((host.address(), 6783).into(), None).await?;
            anyhow::Ok(
                match transport::perform_handshake(
                    stream,
                    &features,
                    None,
                    transport::Direction::Outbound,
                )
                .await
                {
                    Ok((mut link, _)) => link.reader.next().await.is_ok(),
                    Err(_) => false,
                },
            )
        };

        netns::inside(other.netns(), || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()?;
            ensure!(!runtime.block_on(gets_gossip("99"))?);
            ensure!(runtime.block_on(gets_gossip(DIALECT.1))?);
            Ok(())
        })?;

        wait_for("the reason in the log", LIMIT, || {
            Ok(host
                .sh("weave-ctl logs")?
                .contains("upgrade weave on this host")
                .then_some(()))
        })
    });
}

/// Gives a host one of everything that it saves.
fn set_up_sample(host: &Host) -> Result<()> {
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": "guard"},
        "spec": {"podSelector": {"matchLabels": {"app": "none"}}}});
    host.sh(&format!(
        "weave-ctl init --no-restart --nickname sample --ipalloc-range 10.2.0.0/16
        weave-ctl invite --project shop
        weave-ctl expose
        weave-ctl network create shop
        weave-ctl dns-add 192.0.2.7 -h printer.weave.local
        weave-ctl service export 8080 10.2.0.9:80
        echo '{policy}' | weave-ctl policy apply -f /dev/stdin"
    ))?;
    host.attached("web")?;
    host.sh("weave-ctl stop").map(drop)
}

fn check_sample(host: &Host) -> Result<()> {
    let script = "weave-ctl hosts | grep 'sample.*admin'
        weave-ctl ps weave:expose | grep 10.2.0.1/
        weave-ctl network ls | grep shop
        weave-ctl dns-lookup printer | grep 192.0.2.7
        weave-ctl service list | grep 10.2.0.9:80
        weave-ctl policy list | grep guard";
    wait_for("the sample's settings", LIMIT, || {
        host.sh(script).map(|_| Some(()))
    })
}

/// Returns whether a part of a key belongs to a name or an ID. The colons of a peer name split it
/// into bytes.
fn is_name_part(part: &str) -> bool {
    let is_byte = part.len() == 2 && u8::from_str_radix(part, 16).is_ok();
    is_byte || (part.len() >= 8 && part.contains(char::is_numeric))
}

/// Returns up to two leading parts of a key, without any name or ID.
fn key_prefix(key: &str) -> String {
    let parts: Vec<_> = key
        .split([':', '/'])
        .take(2)
        .take_while(|part| !is_name_part(part))
        .collect();
    parts.join(":")
}

/// Returns the path and type of each value. Keys with digits are names of things, of which only the
/// prefix counts.
fn shape(path: &str, value: &Value) -> BTreeSet<String> {
    let kind = match value {
        Value::Object(fields) => {
            return fields
                .iter()
                .flat_map(|(key, inner)| shape(&format!("{path}/{}", key_prefix(key)), inner))
                .collect();
        }
        Value::Array(items) => {
            return items
                .iter()
                .flat_map(|item| shape(&format!("{path}[]"), item))
                .collect();
        }
        Value::Null => return BTreeSet::new(),
        Value::Bool(_) => "boolean",
        Value::Number(_) => "number",
        Value::String(_) => "string",
    };
    [format!("{path}: {kind}")].into()
}

#[test]
#[ignore = "needs root"]
fn the_recorded_samples_of_this_data_version_are_read_and_still_written() {
    Plan::mesh(3).without_keys().test("samples", |lab: &Lab| {
        let (today, upgraded, restored) = (lab.host(1)?, lab.host(2)?, lab.host(3)?);
        let sample = format!("{}/data/data-{VERSION}", env!("CARGO_MANIFEST_DIR"));
        let backup = format!("{sample}.backup");
        set_up_sample(today)?;

        if !fs::exists(&backup)? {
            ensure!(
                std::env::var_os("RECORD_SAMPLES").is_some(),
                "see tests/data/README.md"
            );
            today.sh(&format!(
                "weave-ctl backup - >{backup}; cd $WEAVE_DATA_DIR; tar -czf {sample}.tar.gz weave*"
            ))?;
        }

        let restoring =
            restored.spawn(&["weave-ctl", "restore", &backup, "--confirm", "--force"])?;

        let recorded = shape("", &content(&fs::read_to_string(&backup)?)?);
        let missing = &recorded - &shape("", &content(&today.sh("weave-ctl backup -")?)?);
        ensure!(
            missing.is_empty(),
            "no longer written, which needs a new data version: {missing:#?}"
        );

        upgraded.sh(&format!(
            "tar -xzf {sample}.tar.gz -C $WEAVE_DATA_DIR; weave-ctl launch --resume"
        ))?;
        check_sample(upgraded)?;
        restoring.finish(LIMIT)?.ok()?;
        check_sample(restored)?;

        upgraded.sh(&format!(
            "weave-ctl version --verbose | grep 'protocol {}, data {VERSION}, API 1'",
            DIALECT.1
        ))?;
        upgraded
            .sh("curl -s 127.0.0.1:6784/v2/ready | grep 'has API version 1'")
            .map(drop)
    });
}
