//! Permissions of a member: its addresses, names, scope and grants.

use std::net::Ipv4Addr;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::lab::{Container, Host, Lab, Plan};
use weave_tests::policy::{apply, denied};
use weave_tests::process::{LIMIT, wait_for};

use super::{PASSWORD, init, join, refused, wait_output, wait_roles};

/// Waits until a host resolves a name to exactly these addresses.
fn wait_answers(host: &Host, name: &str, expected: &[&str]) -> Result<()> {
    wait_for(&format!("{expected:?} for {name}"), LIMIT, || {
        let output = host.weave(&["dns-lookup", name])?;
        let mut answers: Vec<_> = output.stdout.split_whitespace().collect();
        answers.sort_unstable();
        ensure!(answers == expected, "{output}");
        Ok(Some(()))
    })
}

#[test]
#[ignore = "needs root"]
fn a_member_cannot_take_addresses_or_redirect_names() {
    Plan::mesh(2).test("member", |lab: &Lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        init(admin, &[])?;
        join(member, admin, &[])?;

        let victim = admin.attached("victim")?.1.to_string();
        let own = member.attached("own")?.1.to_string();
        refused(member.weave(&["rmpeer", "--force", "h1"])?, "only an admin")?;
        refused(
            member.weave(&["grant", "h2", "--address", &victim])?,
            "only an admin",
        )?;

        for address in ["127.0.0.1", "169.254.77.7", "192.0.2.7", &victim] {
            let output = member.weave(&["dns-add", address, "-h", "web.weave.local"])?;
            ensure!(
                output
                    .stderr
                    .contains("other hosts refuse the name web.weave.local"),
                "{output}"
            );
        }

        // No earlier warning is repeated.
        for (name, warnings) in [("example.com.weave.local", 1), ("web.weave.local", 0)] {
            let output = member.weave(&["dns-add", &own, "-h", name])?;
            ensure!(
                output.stderr.matches("WARNING").count() == warnings,
                "{output}"
            );
            output.ok()?;
        }

        wait_answers(admin, "web", &[&own])?;
        wait_answers(admin, "example.com.weave.local", &[])?;

        member
            .weave(&["dns-add", &own, "-h", "localhost.weave.local"])?
            .ok()?;
        wait_answers(admin, "localhost.weave.local", &[&own])?;
        admin
            .weave(&["service", "import", "--no-check", "3322", "localhost:6000"])?
            .ok()?;
        wait_output(admin, "weave-ctl service list", &["127.0.0.1"])?;

        let commands = [
            "weave grant h2 --address 192.0.2.7",
            "weave grant h2 --domain example.com",
        ];
        wait_output(member, "weave-ctl doctor", &commands)?;

        admin
            .weave(&[
                "grant",
                "h2",
                "--address",
                "0.0.0.0/0",
                "--domain",
                "example.com",
            ])?
            .ok()?;
        wait_answers(admin, "web", &[&own, "192.0.2.7"])?;
        wait_answers(admin, "example.com.weave.local", &[&own])?;
        wait_output(
            member,
            "weave-ctl hosts --grants",
            &["h2 member any project address 0.0.0.0/0, domain example.com"],
        )?;

        admin
            .weave(&["grant", "h2", "--remove", "--address", "0.0.0.0/0"])?
            .ok()?;
        wait_answers(admin, "web", &[&own])
    });
}

/// Attaches a new container to a project, and registers its name as a label and in DNS.
fn attach(host: &Host, name: &str, project: &str) -> Result<(Container, Ipv4Addr)> {
    let container = host.container(name)?;
    let address = host.attach(
        &container,
        &["--namespace", project, &format!("--label=app={name}")],
    )?[0];

    let hostname = format!("{name}.weave.local");
    host.weave(&[
        "dns-add",
        &format!("netns:{}", container.netns()),
        "-h",
        &hostname,
    ])?
    .ok()?;
    Ok((container, address))
}

#[test]
#[ignore = "needs root"]
fn a_scope_limits_networks_names_labels_and_flows() {
    Plan::mesh(2).test("scope", |lab: &Lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        init(admin, &[])?;
        join(member, admin, &["--project", "shop"])?;

        member.weave(&["network", "create", "shop_default"])?.ok()?;
        refused(
            member.weave(&["network", "create", "bank_default"])?,
            "weave grant h2 --network bank_default",
        )?;

        member.weave(&["expose", "-h", "h2.weave.local"])?.ok()?;
        let (till, till_address) = attach(admin, "till", "shop")?;
        let (vault, vault_address) = attach(admin, "vault", "bank")?;
        let (thief, thief_address) = attach(member, "thief", "bank")?;
        let (cart, cart_address) = attach(member, "cart", "shop")?;
        wait_answers(admin, "cart.shop.weave.local", &[&cart_address.to_string()])?;
        wait_answers(admin, "thief.bank.weave.local", &[])?;

        // A host chooses its own nickname, which therefore gives it no right to that DNS name. The
        // record was sent before that of `cart`, so the admin has it by now.
        for name in ["h2", "h2.weave.local"] {
            let found = admin.weave(&["dns-lookup", name])?;
            ensure!(found.stdout.trim().is_empty(), "{found}");
        }
        member.weave(&["hide"])?.ok()?;
        wait_output(member, "weave-ctl doctor", &["weave scope h2 --add bank"])?;

        // The admin's own lookups, as for an export, take no short name from the member.
        wait_answers(admin, "cart", &[])?;
        let chosen = member.weave(&["attach", "10.32.7.7/13", &format!("netns:{}", member.container("chosen")?.netns())])?;
        refused(chosen, "weave grant h2 --address 10.32.7.7/32")?;
        admin.weave(&["network", "create", "shop_sealed"])?.ok()?;
        wait_output(member, "weave-ctl network rm shop_sealed", &["only an admin can remove it"])?;

        cart.wait_ping(till_address)?;
        till.wait_ping(vault_address)?;
        let (_clerk, clerk_address) = attach(admin, "clerk", "bank")?;
        vault.wait_ping(clerk_address)?;
        wait_output(admin, "weave-ctl flows", &["cart", "clerk"])?;
        wait_output(member, "weave-ctl flows", &["cart", "vault"])?;
        let seen = member.sh("weave-ctl flows; weave-ctl ls")?;
        ensure!(!seen.contains("clerk"), "{seen}");

        let rule = json!({"action": "Deny", "from": [{"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}}]});
        let deny = json!({
            "apiVersion": "policy.networking.k8s.io/v1alpha2",
            "kind": "ClusterNetworkPolicy",
            "metadata": {"name": "no-shop"},
            "spec": {"tier": "Admin", "priority": 1, "subject": {"namespaces": {}}, "ingress": [rule]},
        });

        apply(admin, &[deny])?;
        // The refused label of this container does not take it out of the scope.
        wait_for("the denial", LIMIT, || {
            let is_answered = thief.exec(&["ping", "-c1", "-W1", &vault_address.to_string()])?.success();
            Ok((!is_answered && denied(lab)? > 0).then_some(()))
        })?;
        let check = format!("weave-ctl policy check {thief_address} {vault_address}:80");
        wait_output(admin, &check, &["denied"])?;

        admin.weave(&["scope", "h2", "--add", "bank"])?.ok()?;
        wait_answers(admin, "thief.bank.weave.local", &[&thief_address.to_string()])?;
        wait_output(member, "weave-ctl flows", &["clerk"])?;
        thief.wait_ping(vault_address)?;
        let narrowed = admin.weave(&["scope", "h2", "bank"])?.ok()?;
        ensure!(narrowed.contains("h2 is cut off from the network shop_default"), "{narrowed}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn the_lock_waits_for_the_grants_that_members_need() {
    Plan::mesh(2).without_keys().test("grants", |lab: &Lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        lab.launch_all(&["--password", PASSWORD])?;

        member
            .weave(&["dns-add", "192.0.2.7", "-h", "outside.weave.local"])?
            .ok()?;
        wait_answers(admin, "outside", &["192.0.2.7"])?;

        admin.weave(&["init"])?.ok()?;
        wait_roles(admin, "h1:admin h2:member")?;
        let command = "weave grant h2 --address 192.0.2.7/32";
        refused(admin.weave(&["lock"])?, command)?;
        wait_output(member, "weave-ctl doctor", &[command])?;

        admin
            .weave(&command.split(' ').skip(1).collect::<Vec<_>>())?
            .ok()?;
        admin.weave(&["lock"])?.ok()?;

        member
            .weave(&["dns-add", "192.0.2.7", "-h", "later.weave.local"])?
            .ok()?;
        wait_answers(admin, "later", &["192.0.2.7"])?;
        wait_answers(admin, "outside", &["192.0.2.7"])
    });
}
