//! Data and peers of other builds (control.md 8.1, 8.6).

use anyhow::ensure;
use weave_mesh::handshake::{DIALECT, Features};
use weave_tests::hostile::stranger_features;
use weave_tests::lab::{Lab, Plan, netns};
use weave_tests::process::{LIMIT, wait_for};
use weave_transport as transport;

#[test]
#[ignore = "needs root"]
fn the_data_of_a_development_build_are_refused_and_kept() {
    Plan::mesh(1).without_keys().test("upgrade", |lab: &Lab| {
        let host = lab.host(1)?;
        let archive = concat!(env!("CARGO_MANIFEST_DIR"), "/data/weave-3.0.0-alpha.1.tar.gz");
        host.sh(&format!("tar -xzf {archive} -C $WEAVE_DATA_DIR"))?;
        let files = || host.sh("find $WEAVE_DATA_DIR -type f | sort");
        let before = files()?;
        for command in [
            &["launch", "--resume"][..],
            &["launch"],
            &["launch", "--foreground"],
            &["init"],
        ] {
            let refusal = host.weave(command)?.fails_with(1)?;
            ensure!(refusal.contains("written by a development build"), "{refusal}");
            ensure!(files()? == before);
        }
        host.sh("weave-ctl reset --force && weave-ctl init").map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn a_peer_of_another_dialect_is_refused() {
    Plan::mesh(2).without_keys().test("dialect", |lab: &Lab| {
        let (host, other) = (lab.host(1)?, lab.host(2)?);
        host.launch(&[])?;
        let gets_gossip = async |dialect: &str| {
            let extra = [("Implementation", "weave-ctl"), (DIALECT.0, dialect)];
            let features = Features {
                extra: extra
                    .map(|(key, value)| (key.to_owned(), value.to_owned()))
                    .into(),
                ..stranger_features()?
            };
            let stream = transport::dial((host.address(), 6783).into(), None).await?;
            anyhow::Ok(
                match transport::perform_handshake(stream, &features, None, transport::Direction::Outbound)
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
            ensure!(!runtime.block_on(gets_gossip("0"))?);
            ensure!(runtime.block_on(gets_gossip(DIALECT.1))?);
            Ok(())
        })?;
        wait_for("the reason in the log", LIMIT, || {
            Ok(host
                .sh("weave-ctl logs")?
                .contains("incompatible build")
                .then_some(()))
        })
    });
}
