//! The CNI plugin with unusual calls: repeated, invalid, chained, and for several interfaces of one
//! container.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_tests::endpoints::both_families;
use weave_tests::lab::{Container, Lab, Plan};
use weave_tests::runtime::{Runtime, address, at_once, config};

/// Runs a test on one host, with a container that is not attached yet.
fn test(name: &str, body: impl FnOnce(&Runtime<'_>, &Container) -> Result<()>) {
    Plan::mesh(1).dual_stack().test(name, |lab: &Lab| {
        let host = lab.host(1)?;
        host.launch(&["--ip-annotation"])?;
        body(&Runtime::new(host)?, &host.container("c")?)
    });
}

/// Returns the default configuration of version 1.0.0 with one key set.
fn config_with(key: &str, value: Value) -> Value {
    let mut config = config("1.0.0");
    config[key] = value;
    config
}

#[test]
#[ignore = "needs root"]
fn del_after_a_refused_add_succeeds_and_harms_no_other_attachment() {
    test("cni-refused", |runtime, container| {
        // ADD refuses each invalid configuration and leaves nothing behind. DEL with the same
        // configuration succeeds.
        for invalid in [
            config_with(
                "runtimeConfig",
                json!({"io.kubernetes.cri.pod-annotations": {"weave.works/ip": "ten"}}),
            ),
            config_with(
                "runtimeConfig",
                json!({"io.kubernetes.cri.pod-annotations": {"weave.works/ip": "10.96.0.10"}}),
            ),
            config_with("runtimeConfig", json!({"mac": "ff:ff:ff:ff:ff:ff"})),
            // The plugin does not support this option.
            config_with("ipMasq", json!(true)),
            config_with("mtu", json!("large")),
            config_with("mtu", json!(7)),
            // The subnet is outside the allocation range.
            config_with("ipam", json!({"subnet": "192.0.2.0/24"})),
            // These values have no meaning.
            config_with("ipam", json!({"subnet": "0.0.0.0/0"})),
            config_with("ipam", json!({"gateway": "224.0.0.1"})),
            config_with("runtimeConfig", json!({"ips": ["10.47.255.255/12"]})),
        ] {
            runtime.call("ADD", container, "eth0", &invalid)?.error()?;
            runtime.check_empty()?;
            runtime
                .call("DEL", container, "eth0", &invalid)?
                .ok()
                .with_context(|| invalid.to_string())?;
        }

        // Of eight identical concurrent ADD calls, exactly one succeeds.
        let answers = at_once(&[(); 8], |()| {
            runtime.call("ADD", container, "eth0", &config("1.0.0"))
        })?;
        let results: Vec<_> = answers
            .into_iter()
            .filter(|answer| answer.success)
            .collect();
        ensure!(results.len() == 1, "{results:?}");

        // Another network cannot use the same interface name, and its DEL leaves the existing
        // attachment intact.
        let other = config_with("name", json!("other"));
        runtime.call("ADD", container, "eth0", &other)?.error()?;
        runtime.call("DEL", container, "eth0", &other)?.ok()?;
        let check = config_with("prevResult", results[0].json.clone());
        runtime
            .call("CHECK", container, "eth0", &check)?
            .ok()
            .map(drop)
    });
}

#[test]
#[ignore = "needs root"]
fn scripts_find_addresses_and_ports_by_the_id_of_the_container() {
    test("cni-id", |runtime, container| {
        let (host, id) = (runtime.host(), container.netns());
        let mut addresses = Vec::new();
        for (ifname, has_usual_name) in [("eth0", true), ("eth1", false)] {
            let result = runtime
                .call("ADD", container, ifname, &config("1.0.0"))?
                .ok()?;
            let port = result.pointer("/interfaces/0/name").context("no port")?;
            ensure!(
                (*port == format!("vethwepl{id:.7}")) == has_usual_name,
                "{result}"
            );
            addresses.push(format!("{}/12", address(&result)?));
        }

        for path in [format!("/ip/{id}"), format!("/ip/{id}/10.32.0.0/12")] {
            let found = host.page(&path)?;
            ensure!(found == addresses.join(" "), "{found}");
        }

        host.sh(&format!(
            "curl --fail -X DELETE --unix-socket $WEAVE_RUN_DIR/control.sock weave/ip/{id}"
        ))?;
        ensure!(!host.page("/ip")?.contains(id));
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn further_interfaces_of_a_container_work() {
    test("cni-further", |runtime, container| {
        let (client, _) = runtime.attached("client")?;

        // Two interfaces in the same network are both reachable.
        let first = runtime
            .call("ADD", container, "eth0", &config("1.0.0"))?
            .ok()?;
        let second = runtime
            .call("ADD", container, "net1", &config("1.0.0"))?
            .ok()?;
        for target in [address(&first)?, address(&second)?]
            .map(both_families)
            .concat()
        {
            client.wait_ping(target)?;
        }

        // In a chain of plugins, the result extends `prevResult`, which has two addresses and two
        // interfaces. The new interface gets no IPv6 address, because IPv6 needs an MTU of at least
        // 1280 bytes.
        let mut mtu_limit = config_with("mtu", json!(1200));
        mtu_limit["prevResult"] = first.clone();
        let third = runtime.call("ADD", container, "net2", &mtu_limit)?.ok()?;
        let ips = &third["ips"];
        ensure!(
            ips[0] == first["ips"][0] && ips[2]["interface"] == 3 && ips[3].is_null(),
            "{third}"
        );
        ensure!(third["interfaces"][3]["name"] == "net2", "{third}");

        // A chosen address is free as soon as DEL returns.
        let chosen = config_with("runtimeConfig", json!({"ips": [address(&second)?]}));
        for (old, new) in [("net1", "net3"), ("net3", "net1")] {
            runtime.call("DEL", container, old, &chosen)?.ok()?;
            runtime.call("ADD", container, new, &chosen)?.ok()?;
            client.wait_ping(address(&second)?)?;
        }
        Ok(())
    });
}

/// The reference plugin `bridge` creates the interface, and uses `weave-ipam` only to allocate its
/// address.
#[test]
#[ignore = "needs root"]
fn another_plugin_gets_addresses_from_weave_ipam() {
    test("cni-ipam", |runtime, container| {
        runtime.add_reference_plugins()?;
        let config = json!({
            "cniVersion": "1.0.0", "name": "other", "type": "bridge", "ipMasq": true,
            "ipam": {"type": "weave-ipam", "subnet": "10.33.0.0/24"},
        });

        let result = runtime.call("ADD", container, "eth0", &config)?.ok()?;
        ensure!(result["ips"][0]["address"] == "10.33.0.1/24", "{result}");
        runtime.call("DEL", container, "eth0", &config)?.ok()?;
        runtime.check_empty()
    });
}
