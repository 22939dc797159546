//! `weave policy` and the policy directory, as a user sees them.

use std::io::Write as _;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::lab::{Host, Plan};
use weave_tests::policy::{self, App, network_policy, run_with_file};
use weave_tests::process::{LIMIT, wait_for};

const ALLOW_WEB: &str = "\
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: allow-web
spec:
  podSelector:
    matchLabels: {app: server}
  ingress:
  - from:
    - podSelector:
        matchLabels: {app: client}
    ports:
    - port: 8080
";

/// Calls `text` until its result contains `wanted`.
fn wait_text(wanted: &str, text: impl Fn() -> Result<String>) -> Result<()> {
    wait_for(wanted, LIMIT, || {
        let text = text()?;
        ensure!(text.contains(wanted), "{text}");
        Ok(Some(()))
    })
}

/// Returns the standard output and standard error of `weave policy list`.
fn list(host: &Host) -> Result<String> {
    let output = host.weave(&["policy", "list"])?;
    Ok(output.stdout + &output.stderr)
}

#[test]
#[ignore = "needs root"]
fn denials_are_explained_counted_and_logged() {
    Plan::mesh(2).trusted().dual_stack().test("pol-why", |lab| {
        let ([client, outsider, server], first, second) = (App::launch_trio(lab)?, lab.host(1)?, lab.host(2)?);
        let listener = server.listen(8080)?;

        // A file with an invalid port in its second document is refused as a whole, with the line
        // of the error.
        let bad = format!(
            "{ALLOW_WEB}---\n{}",
            ALLOW_WEB.replace("allow-web", "second").replace("8080", "80800")
        );
        let refused = run_with_file(first, &["apply"], &bad)?.fails_with(1)?;
        ensure!(
            refused.contains("policy.yaml:27: spec.ingress[0].ports[0].port: must be a number"),
            "{refused}"
        );
        ensure!(list(first)?.starts_with("No policies"));

        // In audit mode, a forbidden connection works and is reported by `policy watch`.
        let watch = second.spawn(&["weave-ctl", "policy", "watch"])?;
        run_with_file(first, &["apply", "--audit", "--stop-enforcing"], ALLOW_WEB)?.ok()?;
        wait_text(&format!("audit TCP {}:", outsider.ip), || {
            outsider.connect(&listener).and_then(|_| watch.printed())
        })?;

        // Once enforced, denials appear in `policy watch`, in the log (in Weave Net's format) and
        // in the metrics.
        ensure!(
            run_with_file(first, &["apply"], ALLOW_WEB)?.ok()? == "NetworkPolicy default/allow-web applied\n"
        );
        client.connect(&listener)?;
        wait_text(&format!("denied TCP {}:", outsider.ip), || {
            outsider.cannot_connect(&listener).and_then(|()| watch.printed())
        })?;
        wait_text(&format!("to {}:8080 blocked by Weave NPC.\n", server.ip), || {
            outsider.cannot_connect(&listener).map(|()| second.log())
        })?;

        let metrics = || second.exec(&["curl", "-s", "http://127.0.0.1:6784/metrics"])?.ok();
        wait_text(
            "weavenpc_blocked_connections_total{dport=\"8080\",protocol=\"tcp\"} ",
            metrics,
        )?;
        wait_text(
            "{document=\"NetworkPolicy default/allow-web\",rule=\"ingress isolation\",mode=\"enforce\"} ",
            metrics,
        )?;

        // `policy check` explains the verdict on every host, and exits with 0 if allowed and 2 if
        // denied. It would print "the kernel decides otherwise" if the BPF programs disagreed with
        // the explanation.
        for (from, port, code, reason) in [
            (
                &client,
                "8080",
                0,
                "permitted by NetworkPolicy default/allow-web, ingress rule 1",
            ),
            (
                &client,
                "80",
                2,
                "`allow-web` would allow this if the port were 8080",
            ),
            (
                &client,
                "8080/udp",
                2,
                "`allow-web` would allow this if the protocol were TCP",
            ),
            (&outsider, "8080", 2, "had the label app=client"),
        ] {
            for host in lab.hosts() {
                let output = host.weave(&[
                    "policy",
                    "check",
                    &from.container.id(),
                    &format!("{}:{port}", server.container.id()),
                ])?;
                ensure!(
                    output.code == code
                        && output.stdout.contains(reason)
                        && !output.stdout.contains("otherwise"),
                    "{output}"
                );
            }
        }

        // `policy show` lists a container's rules, and `policy check` refuses an unknown container.
        let shown = first.weave(&["policy", "show", &server.container.id()])?.ok()?;
        ensure!(
            shown.contains("allow 8080/tcp from containers with app=client in namespace default"),
            "{shown}"
        );
        ensure!(
            first.weave(&["policy", "check", "nobody", "10.0.0.1:80"])?
                .fails_with(1)?
                .contains("no attached container")
        );

        // `apply` warns if an enforced policy is changed to audit mode, and if its selector matches
        // no container.
        let weakened =
            run_with_file(first, &["apply", "--audit", "--stop-enforcing"], &ALLOW_WEB.replace("server", "typo"))?.ok()?;
        ensure!(
            weakened.contains("NO LONGER ENFORCED") && weakened.contains("there are none yet"),
            "{weakened}"
        );
        run_with_file(first, &["apply"], ALLOW_WEB)?.ok()?;

        // `attach` warns if a container loses a label.
        let moved = first.weave(&["attach", "--namespace=shop", &client.container.id()])?;
        ensure!(
            moved.success() && moved.stderr.contains("no longer has app=client"),
            "{moved}"
        );

        // Only an admin can delete the policy, which lifts the restriction. Deleting it again
        // fails.
        second.weave(&["policy", "delete", "allow-web"])?.fails_with(1)?;
        first.weave(&["policy", "delete", "allow-web"])?.ok()?;
        outsider.connect(&listener)?;
        ensure!(
            first.weave(&["policy", "delete", "allow-web"])?
                .fails_with(1)?
                .contains("there is no document")
        );
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_directory_publishes_and_withdraws_its_documents() {
    Plan::mesh(2)
        .trusted()
        .dual_stack()
        .test("pol-directory", |lab| {
            let (first, second, dir) = (lab.host(1)?, lab.host(2)?, tempfile::tempdir()?);
            let (file, option) = (
                dir.path().join("web.yaml"),
                format!("--policy-dir={}", dir.path().display()),
            );

            // A file in the directory is published to the other host.
            std::fs::write(&file, ALLOW_WEB)?;
            first.launch(&[&option])?;
            second.launch(&[&first.address().to_string()])?;
            wait_text("web.yaml on h1", || list(second))?;

            // Without a namespace, it misses a container that its author probably means.
            let elsewhere = second.container("elsewhere")?;
            second.attach(&elsewhere, &["--namespace=shop", "--label=app=server"])?;
            crate::sources::wait_doctor(first, &["web.yaml: allow-web has no namespace", "shop"])?;
            second.detach(&elsewhere, &[])?;

            // An invalid edit is reported, and the last valid version stays in force. The file is
            // not truncated first, because the daemon would take an empty file for a valid edit.
            std::fs::File::options()
                .write(true)
                .open(&file)?
                .write_all(ALLOW_WEB.replace("- from", "- form").as_bytes())?;
            wait_text("web.yaml:9: spec.ingress[0].form: unknown field", || {
                list(first)
            })?;
            ensure!(
                list(first)?.contains("web.yaml on h1"),
                "a mistake has withdrawn the document"
            );

            // Removing the file withdraws the document.
            std::fs::remove_file(&file)?;
            wait_text("No policies", || list(second))?;

            // A document from `policy apply` overrides the one with the same name in the directory.
            std::fs::write(
                &file,
                format!(
                    "{ALLOW_WEB}---\n{}",
                    ALLOW_WEB.replace("allow-web", "second")
                ),
            )?;
            wait_text("default/second", || list(second))?;
            policy::apply(first, &[network_policy("allow-web", "server", json!({}))])?;
            wait_text(
                "overridden NetworkPolicy default/allow-web in web.yaml on h1",
                || list(first),
            )?;

            // A file that is removed while the daemon is stopped is withdrawn at the next launch.
            // The applied document stays.
            first.weave(&["stop"])?.ok()?;
            std::fs::remove_file(&file)?;
            first.launch(&[&option, &second.address().to_string()])?;
            for host in lab.hosts() {
                wait_for("the withdrawal", LIMIT, || {
                    let listed = list(host)?;
                    Ok(
                        (listed.contains("applied on h1") && !listed.contains("second"))
                            .then_some(()),
                    )
                })?;
            }
            Ok(())
        });
}
