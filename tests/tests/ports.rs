//! A container's port opens only once its rules are in the kernel (control.md 4.13).

use anyhow::{Result, ensure};
use serde_json::json;
use weave_host_net::weave_link::UNFINISHED_GROUP;
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Host, Plan};
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{LIMIT, wait_for};

/// Returns the name of the only interface that `ip link show SELECTOR` lists with this prefix.
fn port_of(host: &Host, selector: &str, prefix: &str) -> Result<String> {
    let found = host.sh(&format!(
        "ip -brief link show {selector} | grep -o '^{prefix}[^@ ]*'"
    ))?;

    ensure!(found.lines().count() == 1, "{found}");
    Ok(found.trim().to_owned())
}

fn is_up(host: &Host, port: &str) -> Result<bool> {
    Ok(host
        .sh(&format!("ip link show dev {port} up"))?
        .contains(port))
}

fn wait_state(host: &Host, port: &str, is_wanted_up: bool) -> Result<()> {
    wait_for(&format!("{port} to change its state"), LIMIT, || {
        Ok((is_up(host, port)? == is_wanted_up).then_some(()))
    })
}

fn wait_report(host: &Host, text: &str) -> Result<()> {
    wait_for(&format!("'{text}' in the report"), LIMIT, || {
        let report = serde_json::to_string(&host.report()?)?;
        Ok(report.contains(text).then_some(()))
    })
}

/// Replaces a port's filters by ones of another kind, which take these priorities.
fn obstruct_filters(host: &Host, port: &str, priorities: &str) -> Result<()> {
    host.sh(&format!(
        "tc qdisc del dev {port} clsact
         tc qdisc add dev {port} clsact
         for priority in {priorities}; do for side in ingress egress; do
             tc filter add dev {port} $side prio $priority u32 match u32 0 0
         done; done"
    ))
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_port_stays_down_while_its_rules_cannot_be_enforced() {
    Plan::mesh(1).test("portrules", |lab| {
        let host = lab.host(1)?;
        host.launch(&[])?;
        let (_web, address) = host.attached("web")?;
        let port = port_of(host, "master weave", "vethwepl")?;
        let (client, _) = host.attached("client")?;

        let mut open = network_policy("open", "", json!({"ingress": [{}]}));
        open["spec"]["podSelector"] = json!({});
        apply(host, &[open])?;
        client.wait_ping(address)?;

        host.kill_daemon()?;
        host.sh(&format!("ip link set {port} down nomaster"))?;
        obstruct_filters(host, &port, "30565 30566")?;
        host.launch(&["--resume"])?;

        // Neither the daemon's own repair nor that of `doctor` opens the port.
        wait_report(host, &format!("{port} was not in the bridge: "))?;
        let output = host.weave(&["doctor", "--fix"])?;
        let failed = format!("failed: put {port} into the bridge again");
        ensure!(output.stdout.contains(&failed), "{output}");
        ensure!(!is_up(host, &port)?);

        host.sh(&format!("tc qdisc del dev {port} clsact"))?;
        client.wait_ping(address)
    });
}

#[test]
#[ignore = "needs root"]
fn an_interrupted_adoption_waits_for_the_labels_that_were_lost_with_the_data() {
    Plan::mesh(1).test("portlost", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;
        engine.run("web", "shop")?;
        let port = port_of(host, "master weave", "vethwln")?;
        engine.run("client", "shop")?;

        // Between its move to the weave bridge and its rules, a port is down and unfinished.
        host.kill_daemon()?;
        host.sh(&format!(
            "ip link set {port} down group {UNFINISHED_GROUP}; rm $WEAVE_DATA_DIR/weave.redb"
        ))?;

        let dockerd = format!("$(cat {}/pid)", directory(host)?.display());
        engine.sh(&format!("kill -STOP {dockerd}"))?;
        engine.launch(&[])?;
        wait_report(host, "its new interface stays down")?;
        ensure!(!is_up(host, &port)?);

        engine.sh(&format!("kill -CONT {dockerd}"))?;
        engine.wait_ping("client", "web")
    });
}

#[test]
#[ignore = "needs root"]
fn a_new_daemon_completes_the_interfaces_that_docker_still_has() {
    Plan::mesh(1).test("portrest", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;

        for (network, prefix) in [("weave", "vethwl"), ("shop", "vethwln")] {
            let (web, client) = (format!("web-{network}"), format!("client-{network}"));
            engine.run(&web, network)?;
            let port = port_of(host, "master weave", prefix)?;
            engine.run(&client, network)?;

            // A restoration begins without a port, and goes on with one that has no addresses.
            let half_made = format!(
                "ip link set {port} down group {UNFINISHED_GROUP}
                 nsenter --net={} ip address flush scope global label 'eth{}*'",
                engine.netns_of(&web)?,
                if network == "weave" { "we" } else { "" },
            );
            for damage in [format!("ip link del {port}"), half_made] {
                engine.wait_ping(&client, &web)?;
                host.kill_daemon()?;
                host.sh(&damage)?;
                engine.launch(&[])?;
                engine.wait_ping(&client, &web)?;
            }
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_veth_that_has_its_identity_but_is_still_on_dockers_bridge_is_adopted() {
    Plan::mesh(1).test("portback", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.sh("weave-ctl network create shop")?;
        engine.run("web", "shop")?;
        let port = port_of(host, "master weave", "vethwln")?;
        engine.run("client", "shop")?;
        engine.wait_ping("client", "web")?;

        let gateway = "$(docker network inspect -f '{{(index .IPAM.Config 0).Gateway}}' shop)";
        let bridge = format!("$(ip -o address show to {gateway} | cut -d' ' -f2)");
        host.kill_daemon()?;
        engine.sh(&format!(
            "ip link set {port} down; ip link set {port} name veth1234567 master {bridge}"
        ))?;

        engine.launch(&[])?;
        engine.wait_ping("client", "web")?;
        ensure!(!host.log().contains("had been renamed"));
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn an_endpoint_that_docker_never_heard_of_is_removed() {
    Plan::mesh(1).test("portstray", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        let network = engine.sh("docker network inspect -f '{{.Id}}' weave")?;
        let call = |method: &str, body: serde_json::Value| {
            engine.sh(&format!(
                "curl -sf --unix-socket /run/docker/plugins/weavemesh.sock -d '{body}' http://plugin/{method}"
            ))
        };
        let has_port = |id: &str| anyhow::Ok(host.sh("ip link")?.contains(&format!("vethwl{id}")));

        for (id, address) in [("aaaaaaaaa", "10.32.0.71/12"), ("bbbbbbbbb", "10.32.0.72/12")] {
            let interface = json!({"Address": address, "AddressIPv6": "", "MacAddress": ""});
            let endpoint =
                json!({"NetworkID": network.trim(), "EndpointID": id, "Interface": interface});
            call("NetworkDriver.CreateEndpoint", endpoint)?;
        }
        host.kill_daemon()?;
        engine.launch(&[])?;

        // Docker gives up the address of an endpoint whose creation it saw fail.
        let pool = "weave-10.32.0.0/12-10.32.0.0/12";
        let release = json!({"PoolID": pool, "Address": "10.32.0.71"});
        call("IpamDriver.ReleaseAddress", release)?;
        ensure!(!has_port("aaaaaaaaa")? && has_port("bbbbbbbbb")?);

        wait_for("the removal of the other port", LIMIT, || {
            Ok((!has_port("bbbbbbbbb")?).then_some(()))
        })
    });
}

#[test]
#[ignore = "needs root"]
fn a_port_of_the_gateway_bridge_is_down_while_the_kernel_refuses_its_filters() {
    Plan::mesh(1).test("portgw", |lab| {
        let host = lab.host(1)?;
        let engine = Engine::start(host)?;
        engine.launch(&[])?;
        engine.run("web", "weave")?;
        let port = port_of(host, "master docker_gwbridge", "veth")?;

        // A new daemon confines each container again.
        host.kill_daemon()?;
        obstruct_filters(host, &port, "30560")?;
        engine.launch(&[])?;
        wait_state(host, &port, false)?;

        host.sh(&format!("tc qdisc del dev {port} clsact"))?;
        wait_state(host, &port, true)
    });
}
