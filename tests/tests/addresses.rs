//! Hosts find each other at any of their addresses (docs/reference/hosts.md).

use anyhow::ensure;
use weave_tests::lab::{HostPlacement, Lab, Plan};

#[test]
#[ignore = "needs root"]
fn hosts_on_one_lan_outlive_the_public_host_and_find_it_at_the_second_address_of_the_token() {
    Plan::mesh(3).test("addresses", |lab: &Lab| {
        lab.internet(&[HostPlacement::Public, HostPlacement::Filtering, HostPlacement::SameLan])?;
        let [hub, left, right] = lab.hosts() else {
            unreachable!()
        };

        hub.weave(&["init", "--no-restart", "--nickname", &hub.name()])?.ok()?;
        for host in [left, right] {
            let invite = ["invite", "--token-only", "--address=198.51.1.2", "--address=198.51.1.9"];
            let token = hub.weave(&invite)?.ok()?;
            host.weave(&["join", "--no-restart", "--nickname", &host.name(), token.trim()])?.ok()?;
        }

        let on_left = left.endpoint("c")?;
        let on_right = right.endpoint("c")?;
        left.wait_connection_to(right, &["192.168.2.4:", "established"])?;

        // As after a reboot, the two have only what they have saved.
        for host in [hub, left, right] {
            host.weave(&["stop"])?.ok()?;
        }
        hub.sh("ip address flush dev eth1; ip address add 198.51.1.9/24 dev eth1; ip route replace default via 198.51.1.1")?;
        for host in [left, right] {
            host.weave(&["launch", "--resume"])?.ok()?;
        }
        left.wait_connection_to(right, &["established"])?;
        on_left.container.wait_ping(on_right.ip)?;

        hub.weave(&["launch", "--resume"])?.ok()?;
        left.wait_connection_to(hub, &["198.51.1.9:6783", "established"])?;
        let invitation = hub.weave(&["invite"])?;
        ensure!(invitation.success() && !invitation.stderr.contains("only private"), "{invitation}");
        Ok(())
    });
}
