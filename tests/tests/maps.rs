//! The daemon repairs changes that other programs make to its BPF maps, and counts them.

use std::collections::BTreeMap;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use weave_common::{MacEntry, MacKey};
use weave_overlay::fastdp::maps::FastPathMaps;
use weave_overlay::fastdp::table::BpfHashMap;
use weave_tests::endpoints::{attach_all, first_and_last, wait_all_pings};
use weave_tests::lab::{Host, Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Returns the number of repaired entries in a map.
fn repaired(host: &Host, map: &str) -> Result<u64> {
    let report: Value = serde_json::from_str(&host.weave(&["report"])?.ok()?)?;
    let repairs = report
        .pointer("/FastDatapath/Repairs")
        .and_then(Value::as_array);
    let map = repairs.and_then(|all| {
        all.iter()
            .find(|entry| entry.get("Name") == Some(&Value::from(map)))
    });
    map.and_then(|map| map.get("Entries")?.as_u64())
        .with_context(|| format!("the report contains no repairs of this map: {report}"))
}

fn read_entries<const KEY: usize, const VALUE: usize>(
    map: &BpfHashMap<[u8; KEY], [u8; VALUE]>,
) -> Result<BTreeMap<[u8; KEY], [u8; VALUE]>> {
    Ok(map.entries()?.into_iter().collect())
}

/// Returns whether a MAC address belongs to a port of this host.
fn is_at_port((_, entry): &(MacKey, MacEntry)) -> bool {
    entry.flags == MacEntry::LOCAL && entry.ifindex != 0
}

/// Deletes, changes and adds entries of a map, and waits each time until the daemon has repaired
/// them. `KEY` and `VALUE` are sizes in bytes.
fn check_repairs<const KEY: usize, const VALUE: usize>(
    host: &Host,
    name: &'static str,
) -> Result<()> {
    let mut map = BpfHashMap::<[u8; KEY], [u8; VALUE]>::open(host.bpf_dir(), name)?;

    // A late heartbeat moves the connection to sleeve (the userspace overlay) for a moment. Entries
    // read during that moment would never be restored, so they are read until they are stable on
    // the fast path.
    let expected = wait_for(&format!("stable entries of {name}"), LIMIT, || {
        let entries = read_entries(&map)?;
        host.wait_connections(1, "established unencrypted fastdp")?;
        Ok((read_entries(&map)? == entries).then_some(entries))
    })?;
    ensure!(!expected.is_empty(), "{name} is empty");
    let original: Vec<_> = map.entries()?;

    // All entries are deleted, then zeroed, then overwritten with garbage. Each round also adds a
    // foreign key.
    for value in [None, Some([0; VALUE]), Some([0xa5; VALUE])] {
        let before = repaired(host, name)?;
        for (key, _) in &original {
            map.set(*key, value)?;
        }
        map.set([0x5a; KEY], Some([1; VALUE]))?;

        wait_for(&format!("repairs of {name}"), LIMIT, || {
            let now = read_entries(&map)?;
            let good = expected
                .iter()
                .all(|(key, value)| now.get(key) == Some(value));
            ensure!(
                good && !now.contains_key(&[0x5a; KEY]),
                "{now:?} instead of {expected:?}"
            );
            Ok(Some(()))
        })?;
        // Any update of a map repairs it, but only the periodic check counts the repairs.
        wait_for(&format!("repairs of {name} to be counted"), LIMIT, || {
            Ok((repaired(host, name)? > before).then_some(()))
        })?;
    }

    Ok(())
}

#[test]
#[ignore = "needs root"]
fn the_daemon_repairs_its_bpf_maps() {
    Plan::mesh(2).trusted().test("maps", |lab: &Lab| {
        lab.launch_all(&[])?;
        let ends = attach_all(lab)?;
        wait_all_pings(&ends)?;
        let (host, (near, far)) = (lab.host(1)?, first_and_last(&ends)?);
        host.wait_connections(1, "established unencrypted fastdp")?;

        // Each hash map is repaired, and traffic passes afterwards.
        check_repairs::<4, 72>(host, "PEERS")?;
        near.container.wait_ping(far.ip)?;
        check_repairs::<4, 520>(host, "FLOODS")?;
        check_repairs::<16, { size_of::<weave_common::VxlanSender>() }>(host, "SENDERS")?;
        near.container.wait_ping(far.ip)?;
        check_repairs::<4, { size_of::<weave_common::PortSources>() }>(host, "SOURCES")?;

        // The container's MAC address is restored without traffic. The others are learnt again.
        let mut macs = BpfHashMap::<MacKey, MacEntry>::open(host.bpf_dir(), "MACS")?;
        let (own, right) = macs
            .entries()?
            .into_iter()
            .find(is_at_port)
            .context("no local address")?;

        for wrong in [
            None,
            Some(MacEntry::default()),
            Some(MacEntry {
                ifindex: 9999,
                ..right
            }),
        ] {
            // No member can take an address that seems to be on this host, so that entry would have
            // to expire.
            let is_local = wrong.is_some_and(|entry| entry.flags == MacEntry::LOCAL);
            for (mac, _) in macs.entries()? {
                if mac == own || !is_local {
                    macs.set(mac, wrong)?;
                }
            }

            wait_for("a repair of the container's MAC address", LIMIT, || {
                let mut all = macs.entries()?.into_iter().filter(is_at_port);
                Ok(all
                    .any(|(mac, entry)| mac == own && entry.ifindex == right.ifindex)
                    .then_some(()))
            })?;
            far.container.wait_ping(near.ip)?;
        }

        ensure!(repaired(host, "MACS")? > 0);

        // Zeroed settings are restored, which counts as one repair.
        let mut maps = FastPathMaps::open(host.bpf_dir())?;
        maps.set_config(Default::default())?;
        wait_for("a repair of the settings", LIMIT, || {
            Ok((maps.config()?.short_id != 0 && repaired(host, "CONFIG")? > 0).then_some(()))
        })?;
        ensure!(repaired(host, "CONFIG")? == 1);
        near.container.wait_ping(far.ip)?;

        // `status` and `doctor` report the repairs.
        let status = host.weave(&["status"])?.ok()?;
        ensure!(
            status.contains("Repairs: ") && status.contains("PEERS "),
            "{status}"
        );
        let doctor = host.weave(&["doctor"])?.stdout;
        ensure!(doctor.contains("maps-changed"), "{doctor}");

        // The host whose maps were left alone counts no repairs.
        let other = lab.host(2)?;
        for map in ["CONFIG", "PEERS", "FLOODS", "SENDERS", "SOURCES", "MACS"] {
            ensure!(
                repaired(other, map)? == 0,
                "repairs of {map} on a host without changes"
            );
        }
        Ok(())
    });
}
