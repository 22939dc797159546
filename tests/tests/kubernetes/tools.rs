//! `kubectl weave`, with the reader's role: `ping` and `policy suggest` agree with the wire.

use std::net::SocketAddr;
use std::os::unix::fs::symlink;

use anyhow::{Result, ensure};
use serde_json::json;
use weave_tests::kubernetes::{Cluster, PORT, Pod, contrib, eventually, pod_spec};
use weave_tests::process::{self, LIMIT};

use super::policy::{KUBELET, SILENCE, admin_policy, check_blocked, connect};
use super::traffic::HOST_PORT;
use super::{ATTEMPT, service};

/// Shell with the plugin on its path, whose kubectl has only the role `weave-reader`.
pub(super) struct Workstation<'a> {
    cluster: &'a Cluster<'a>,
    home: tempfile::TempDir,
}

impl<'a> Workstation<'a> {
    pub(super) fn new(cluster: &'a Cluster<'a>) -> Result<Self> {
        cluster.apply_file(&contrib("reader.yaml"))?;
        cluster.kubectl(
            "--namespace=kube-system create rolebinding reader --role=weave-reader --user=reader",
        )?;

        let home = tempfile::tempdir()?;
        symlink(
            cluster.lab().host(1)?.binary(),
            home.path().join("kubectl-weave"),
        )?;
        let mut config: serde_json::Value = cluster
            .kubectl("config view --flatten --output=json")?
            .parse()?;
        config["users"][0]["user"]["as"] = "reader".into();
        std::fs::write(home.path().join("config"), config.to_string())?;

        let workstation = Self { cluster, home };
        workstation.expect("kubectl weave doctor --json", "h2")?;
        Ok(workstation)
    }

    /// Waits until a script prints a text. Returns its standard output.
    fn expect(&self, script: &str, text: &str) -> Result<String> {
        eventually(script, || {
            let mut shell = self.cluster.client("sh")?;
            shell
                .current_dir(self.home.path())
                .env("KUBECONFIG", "config");
            let output = process::run(
                shell.args(["-c", &format!("PATH=$PWD:$PATH; {script}")]),
                3 * LIMIT,
            )?;
            ensure!(output.stdout.contains(text), "{output}");
            Ok(output.stdout)
        })
    }

    /// Checks that the role gives no access to weave's own pods, or to an API route that changes
    /// anything.
    pub(super) fn check_only_reads(&self) -> Result<()> {
        self.expect("kubectl weave ls", "weave-reader-0")?;
        self.expect("kubectl weave map --json", "flows")?;
        self.expect(
            "kubectl -n kube-system auth can-i create pods --subresource=portforward",
            "no",
        )?;
        self.expect(
            "kubectl -n kube-system exec weave-reader-0 -- weave version 2>&1",
            "Forbidden",
        )?;

        let change = self
            .cluster
            .kubectl("--namespace=kube-system exec weave-reader-0 -- weave policy delete none");
        let refusal = format!("{change:?}");
        ensure!(refusal.contains("does not know this request"), "{refusal}");
        Ok(())
    }

    /// `web` has a Service of its name at port 80.
    pub(super) fn check_ping(&self, client: &Pod, web: &Pod) -> Result<()> {
        let ping =
            |to: &str, text| self.expect(&format!("kubectl weave ping {} {to}", client.name), text);
        let cluster_ip = service(self.cluster, &web.name, json!({}))?;
        let spec =
            json!({"selector": {"name": web.name}, "ports": [{"port": 8080, "targetPort": 9999}]});
        self.cluster.apply(&[
            json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "wrong"}, "spec": spec}),
        ])?;

        ping(&format!("{}:80", web.name), "\nOK")?;
        ping(&cluster_ip.to_string(), "\nOK")?;
        ping("kubernetes.default.svc:443", "\nOK")?;
        ping(&format!("{}:8080", web.name), "has no port 8080")?;
        ping("wrong:8080", "nothing listens on 9999")?;

        let named = |name: &str, spec| json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name}, "spec": spec});
        let alias =
            json!({"type": "ExternalName", "externalName": "wrong.default.svc.cluster.local"});
        let local = json!({"selector": {"name": web.name}, "ports": [{"port": PORT}], "internalTrafficPolicy": "Local"});
        self.cluster
            .apply(&[named("alias", alias), named("local", local)])?;
        ping("alias:8080", "nothing listens on 9999")?;

        let local_ip = self
            .cluster
            .kubectl("get service/local --output=jsonpath={.spec.clusterIP}")?;
        for command in ["ping", "policy check"] {
            for to in ["local", &local_ip] {
                self.expect(
                    &format!("kubectl weave {command} {} {to}:{PORT} 2>&1", client.name),
                    "internalTrafficPolicy",
                )?;
            }
        }
        self.expect(
            &format!("kubectl weave policy check {} local:{PORT}", web.name),
            "allowed",
        )?;
        Ok(())
    }

    /// A document with `domainNames` is named by `policy list` and by `doctor`.
    pub(super) fn check_domain_names(&self) -> Result<()> {
        let rule = json!({"action": "Accept", "to": [{"domainNames": ["example.org"]}]});
        let policy = admin_policy(json!({"subject": {"namespaces": {}}, "egress": [rule]}));
        self.cluster.apply(&[policy])?;
        for command in ["policy list", "doctor"] {
            self.expect(
                &format!("kubectl weave {command} 2>&1"),
                "admin: domainNames",
            )?;
        }

        self.cluster
            .kubectl("delete clusternetworkpolicies --all")
            .map(drop)
    }

    /// Lets new pods use the API server, the Service of `web` and ports of a node, but not `db`,
    /// and enforces the suggestion. `resident` runs on the API server's node.
    pub(super) fn check_suggestion(&self, web: &Pod, db: &Pod) -> Result<()> {
        let mut shop = pod_spec("shop", "h2");
        shop["spec"]["containers"][0]["ports"][0]["hostPort"] = HOST_PORT.into();
        let specs = [pod_spec("operator", "h2"), pod_spec("resident", "h1"), shop];
        let [client, resident, shop] = &self.cluster.run_pods(specs)?;
        shop.serve()?;
        service(self.cluster, &shop.name, json!({"type": "NodePort"}))?;

        let node_port = self
            .cluster
            .kubectl("get service/shop --output=jsonpath={.spec.ports[0].nodePort}")?;
        let at = |node, port| {
            anyhow::Ok(SocketAddr::new(
                self.cluster.lab().host(node)?.address(),
                port,
            ))
        };
        let api = self
            .cluster
            .kubectl("get service/kubernetes --output=jsonpath={.spec.clusterIP}")?;
        let api = SocketAddr::new(api.parse()?, 443);
        let to_web = service(self.cluster, &web.name, json!({}))?;

        let seen = [
            (client, to_web),
            (client, at(2, KUBELET)?),
            (client, at(2, HOST_PORT)?),
            (resident, at(2, node_port.parse()?)?),
            (resident, api),
            (client, api),
        ];
        let use_all = || {
            seen.iter().try_for_each(|(from, to)| {
                eventually(&format!("{} to reach {to}", from.name), || {
                    connect(from, *to, ATTEMPT)
                })
                .map(drop)
            })
        };
        use_all()?;

        for pod in [client, resident] {
            self.expect(
                &format!("kubectl weave flows {}", pod.name),
                "Service default/kubernetes",
            )?;
        }

        let text = self.expect("kubectl weave policy suggest default", "port: 6443")?;
        ensure!(
            !text.contains(&api.ip().to_string()) && !text.contains("weave policy apply"),
            "{text}"
        );

        let file = self.home.path().join("FILE");
        std::fs::write(&file, &text)?;
        let mut advice = text
            .lines()
            .filter_map(|line| line.strip_prefix("#   kubectl"));
        let mut follow_advice = || {
            let script = format!("kubectl{}", advice.next().unwrap_or_default());
            let mut shell = self.cluster.client("sh")?;
            process::run(
                shell.current_dir(self.home.path()).args(["-c", &script]),
                3 * LIMIT,
            )?
            .ok()
        };

        follow_advice()?;
        self.expect(
            &format!("kubectl weave policy check {} {}:80", client.name, db.name),
            "audit only",
        )?;

        follow_advice()?;
        eventually("the suggestion to apply", || {
            check_blocked(client, db.address())
        })?;

        let unseen = [
            (client, at(1, KUBELET)?),
            (resident, to_web),
            (resident, at(1, KUBELET)?),
            (shop, api),
        ];
        for (from, to) in unseen {
            eventually("the suggestion to apply", || {
                ensure!(
                    connect(from, to, SILENCE).is_err(),
                    "{} reaches {to}",
                    from.name
                );
                Ok(())
            })?;
        }

        use_all()
    }
}
