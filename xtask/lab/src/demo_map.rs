//! `cargo xtask demo --map`: a small shop on three hosts, with one denied connection.

use std::io::{IsTerminal as _, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use serde_json::json;
use weave_tests::lab::{Container, Lab, netns};
use weave_tests::policy::{apply, network_policy};
use weave_tests::process::{LIMIT, wait_for};

use crate::shell::{heading, target};

/// Namespace, service, port, and the hosts of its replicas.
const SERVICES: [(&str, &str, u16, &[usize]); 8] = [
    ("shop", "proxy", 443, &[1]),
    ("shop", "web", 80, &[1, 2, 3]),
    ("shop", "api", 8080, &[2, 3]),
    ("shop", "search", 9200, &[1]),
    ("shop", "cache", 6379, &[2]),
    ("shop", "db", 5432, &[3]),
    ("ops", "prometheus", 9090, &[1]),
    ("ops", "grafana", 3000, &[2]),
];
/// Client, server, and the kilobytes of a request.
const CALLS: [(&str, &str, usize); 8] = [
    ("proxy", "web", 200),
    ("web", "api", 30),
    ("web", "search", 4),
    ("api", "cache", 12),
    ("api", "db", 60),
    ("grafana", "prometheus", 8),
    ("prometheus", "web", 1),
    ("grafana", "db", 1),
];

pub fn show(lab: &Lab) -> Result<()> {
    heading("A shop on three hosts");
    lab.launch_all(&["--allow-inspection"])?;

    let (host, mut running) = (lab.host(1)?, Vec::<(&str, Container, SocketAddr)>::new());
    for (namespace, service, port, hosts) in SERVICES {
        for number in hosts {
            let container = lab.host(*number)?.container(service)?;
            let options = [
                format!("--namespace={namespace}"),
                format!("--label=app={service}"),
            ];
            let address = lab
                .host(*number)?
                .attach(&container, &[&options[0], &options[1]])?
                .pop()
                .context("no address")?;

            let listener = netns::inside(container.netns(), || {
                Ok(TcpListener::bind((address, port))?)
            })?;
            thread::spawn(move || {
                listener
                    .incoming()
                    .flatten()
                    .for_each(|mut client| drop(client.read_to_end(&mut Vec::new())))
            });
            running.push((service, container, (address, port).into()));
        }
    }

    let ingress = json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"app": "api"}}}], "ports": [{"port": 5432}]}]});
    let mut policy = network_policy("db-for-api", "db", ingress);
    policy["metadata"]["namespace"] = "shop".into();
    apply(host, &[policy])?;

    for (client, server, kilobytes) in CALLS {
        let replicas = |name| running.iter().filter(move |replica| replica.0 == name);
        for (from, to) in replicas(client)
            .flat_map(|from| replicas(server).map(move |to| (from.1.netns().to_owned(), to.2)))
        {
            let call = move || {
                Ok(TcpStream::connect_timeout(&to, Duration::from_millis(900))?
                    .write_all(&vec![0; kilobytes << 10])?)
            };
            thread::spawn(move || {
                loop {
                    let _may_be_denied = netns::inside(&from, call);
                    thread::sleep(Duration::from_millis(250));
                }
            });
        }
    }

    wait_for("the denied connection", LIMIT, || {
        Ok(host
            .weave(&["flows", "--denied"])?
            .stdout
            .contains("DENIED")
            .then_some(()))
    })?;

    let file = target().join("map.html").display().to_string();
    host.weave(&["map", "--rates", "--output", &file])?.ok()?;
    for line in ["flows", "ping web api:8080", "ping grafana db:5432"] {
        println!(
            "\nh1# weave {line}\n{}",
            host.weave(&line.split(' ').collect::<Vec<_>>())?
                .stdout
                .trim_end()
        );
    }

    heading("The map");
    println!("h1# weave map --rates --output {file}\nOpen file://{file}");
    if std::io::stdin().is_terminal() {
        println!("Press Enter for 'weave top'; q ends it.");
        std::io::stdin().read_line(&mut String::new())?;
        host.command(&host.binary().to_string_lossy())?
            .arg("top")
            .stdin(std::process::Stdio::inherit())
            .status()?;
    }
    Ok(())
}
