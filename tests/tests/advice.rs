//! The advice of `weave doctor`, followed: each case makes a fault, runs the printed commands, and
//! sees the finding go.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use weave_tests::compose::{create_cluster, start_engines};
use weave_tests::engine::{Engine, directory};
use weave_tests::lab::{Lab, Plan};
use weave_tests::process::{LIMIT, wait_for};

/// Shell script for the host with this number. Scripts run in a directory that all hosts share, and
/// `$H1` is the address of h1.
type Script = (usize, &'static str);

struct AdviceCase {
    /// ID of the finding.
    finding: &'static str,
    fault: &'static [Script],
    /// Host on which the user runs `doctor`.
    host: usize,
    steps: &'static [AdviceStep],
    /// Scripts that must work afterwards, or that tidy up.
    afterwards: &'static [Script],
}

/// Command that the user takes from the advice.
struct AdviceStep {
    host: usize,
    /// Its beginning. It ends where the sentence goes on.
    start: &'static str,
    /// Placeholders, with what the user puts in their place.
    values: &'static [(&'static str, &'static str)],
}

const fn step(host: usize, start: &'static str) -> AdviceStep {
    AdviceStep {
        host,
        start,
        values: &[],
    }
}

/// Hosts h1 and h2 are members with Docker, and h3 is the admin.
const OF_HOSTS: &[AdviceCase] = &[
    AdviceCase {
        finding: "daemon-not-running",
        fault: &[(1, "weave stop")],
        host: 1,
        steps: &[step(1, "weave launch")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "owner-unreachable",
        fault: &[
            (1, "docker run --rm --net=weave box true"),
            (3, "weave stop"),
        ],
        host: 1,
        steps: &[step(3, "weave launch")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "target-unreachable",
        fault: &[(1, "weave connect $H2:7000")],
        host: 1,
        steps: &[step(1, "weave forget")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "target-unresolved",
        fault: &[(1, "weave connect misspelt.invalid || true")],
        host: 1,
        steps: &[step(1, "weave forget")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "route-overlap",
        fault: &[(1, "ip route add 10.33.0.0/16 via $H2")],
        host: 1,
        steps: &[step(1, "ip route")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "firewall-drops",
        fault: &[(
            1,
            "nft 'add table inet own; add chain inet own forward { type filter hook forward priority 0; policy drop; }'",
        )],
        host: 1,
        steps: &[step(1, "nft ")],
        afterwards: &[(1, "nft delete table inet own")],
    },
    AdviceCase {
        finding: "mtu-differs",
        fault: &[(1, "weave options set --mtu 1300")],
        host: 2,
        steps: &[step(2, "weave options set"), step(3, "weave options set")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "owner-unreachable",
        fault: &[(2, "docker run --rm --net=weave box true; weave stop")],
        host: 1,
        steps: &[step(3, "weave revoke")],
        afterwards: &[(3, "weave hosts | grep 'h2 .*revoked'")],
    },
];

const OF_CONTAINERS: &[AdviceCase] = &[
    AdviceCase {
        finding: "source-refused",
        fault: &[(
            1,
            "docker run -d --name router --net=weave --cap-add NET_ADMIN box sleep 1000
             docker exec router sh -c 'busybox ip address add 10.32.9.9/32 dev $(busybox ls /sys/class/net | busybox grep ethwe); ping -c1 -w1 -I 10.32.9.9 10.32.9.1' || true",
        )],
        host: 1,
        steps: &[step(1, "weave attach")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "no-grant",
        fault: &[],
        host: 1,
        steps: &[step(3, "weave grant")],
        afterwards: &[(1, "docker rm -f router")],
    },
    AdviceCase {
        finding: "container-detached",
        fault: &[(
            1,
            "docker run -d --name lost --cap-add NET_ADMIN box sleep 1000; weave attach lost; docker exec lost busybox ip link set ethwe down",
        )],
        host: 1,
        steps: &[step(1, "ip link")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "container-unplugged",
        fault: &[(1, "weave stop; ip link set $(ip -brief link show master weave | grep -o '^vethwepl[^@]*') nomaster")],
        host: 1,
        steps: &[step(1, "weave launch")],
        afterwards: &[(1, "docker rm -f lost")],
    },
    AdviceCase {
        finding: "container-not-attached",
        fault: &[(1, "docker run -d --name job --cap-drop NET_RAW -l weave.egress=example.org:80 box sleep 1000")],
        host: 1,
        steps: &[step(1, "docker network connect")],
        afterwards: &[(1, "docker rm -f job")],
    },
    AdviceCase {
        finding: "not-on-weave",
        fault: &[(1, "weave network create edge"), (2, "docker network create edge")],
        host: 2,
        steps: &[
            AdviceStep { host: 2, start: "docker network rm", values: &[("NAME", "edge")] },
            AdviceStep { host: 2, start: "weave network create", values: &[("NAME", "edge")] },
        ],
        afterwards: &[],
    },
    AdviceCase {
        finding: "service-failing",
        fault: &[(1, "docker run -d --name old --net=weave box sleep 1000; weave service export 8080 old:80; docker rm -f old")],
        host: 1,
        steps: &[AdviceStep { host: 1, start: "weave service bind", values: &[("NAME:PORT", "$(docker run -d --name new --net=weave box busybox httpd -f >/dev/null; echo new:80)")] }],
        afterwards: &[],
    },
    AdviceCase {
        finding: "volume-split",
        fault: &[
            (1, "echo '{name: shop, services: {db: {image: box, command: sleep 1000, stop_signal: SIGKILL, volumes: [data:/data]}}, volumes: {data: {}}}' >compose.yaml"),
            (1, "weave compose setup db; docker compose up -d"),
            (2, "weave compose setup db --new-volumes db; docker compose up -d"),
        ],
        host: 2,
        steps: &[
            AdviceStep { host: 2, start: "weave compose setup", values: &[("SERVICES", "--none")] },
            step(2, "docker compose up"),
        ],
        afterwards: &[],
    },
    AdviceCase {
        finding: "stale-address",
        fault: &[
            (1, "docker run -d --name app --net=edge box sleep 1000; docker inspect -f '{{.NetworkSettings.Networks.edge.IPAddress}}' app >address; docker run -d --name proxy --net=edge --stop-signal KILL box sleep 1000"),
            (2, "docker run -d --name app --net=edge box sleep 1000"),
            (1, "docker rm -f app; docker exec -d proxy ping $(cat address)"),
        ],
        host: 1,
        steps: &[step(1, "docker restart")],
        afterwards: &[],
    },
];

/// No host has been launched.
const WITHOUT_KEYS: &[AdviceCase] = &[
    AdviceCase {
        finding: "no-quorum",
        fault: &[(
            1,
            "weave launch --no-restart --name ::1 --nickname h1 --password one-long-password --ipalloc-init consensus=3; timeout 2 weave-ctl prime || true",
        )],
        host: 1,
        steps: &[AdviceStep {
            host: 1,
            start: "weave options set",
            values: &[("COUNT", "1")],
        }],
        afterwards: &[(1, "weave prime")],
    },
    AdviceCase {
        finding: "password-differs",
        fault: &[(
            2,
            "weave launch --no-restart --name ::2 --nickname h1 --password another-password --ipalloc-init observer $H1",
        )],
        host: 2,
        steps: &[AdviceStep {
            host: 2,
            start: "weave stop",
            values: &[(
                "FILE",
                "$(echo one-long-password >password; echo $PWD/password)",
            )],
        }],
        afterwards: &[],
    },
    AdviceCase {
        finding: "duplicate-nickname",
        fault: &[],
        host: 2,
        steps: &[AdviceStep {
            host: 2,
            start: "weave options set",
            values: &[("OTHER", "h2")],
        }],
        afterwards: &[],
    },
    AdviceCase {
        finding: "ring-conflict",
        fault: &[(
            3,
            "weave launch --no-restart --name ::3 --nickname h3 --password one-long-password; weave prime; weave connect $H1",
        )],
        host: 3,
        steps: &[step(3, "weave-ctl doctor --fix")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "target-is-ourselves",
        fault: &[(3, "weave connect $H3")],
        host: 3,
        steps: &[step(3, "weave forget")],
        afterwards: &[],
    },
    AdviceCase {
        finding: "owner-unreachable",
        fault: &[(3, "weave expose; weave stop")],
        host: 1,
        steps: &[step(1, "weave rmpeer")],
        afterwards: &[],
    },
];

struct AdviceCluster<'a> {
    lab: &'a Lab,
    /// Engines of the first hosts.
    engines: Vec<Engine<'a>>,
}

impl<'a> AdviceCluster<'a> {
    fn with_keys(lab: &'a Lab) -> Result<Self> {
        let engines = start_engines(&lab.hosts()[..2])?;
        create_cluster(lab.host(3)?, &engines)?;

        Ok(Self { lab, engines })
    }

    fn run(&self, host: usize, script: &str) -> Result<String> {
        let shared = directory(self.lab.host(1)?)?;
        let mut text = format!("weave() {{ weave-ctl \"$@\"; }}; cd {}\n", shared.display());

        for (number, other) in (1..).zip(self.lab.hosts()) {
            text += &format!("H{number}={}\n", other.address());
        }
        text += script;

        match self.engines.get(host - 1) {
            Some(engine) => engine.sh(&text),
            None => self.lab.host(host)?.sh(&text),
        }
    }

    fn run_all(&self, scripts: &[Script]) -> Result<()> {
        scripts
            .iter()
            .try_for_each(|(host, script)| self.run(*host, script).map(drop))
    }

    /// Returns the advice of a case's finding, one step on each line; `None` if there is no such
    /// finding.
    fn advice(&self, case: &AdviceCase) -> Result<Option<String>> {
        let report: Value =
            serde_json::from_str(&self.run(case.host, "weave doctor --json || true")?)?;
        let findings = report["findings"]
            .as_array()
            .context("doctor has printed no findings")?;

        let Some(finding) = findings
            .iter()
            .find(|finding| finding["id"] == case.finding)
        else {
            return Ok(None);
        };

        let steps: Vec<String> = serde_json::from_value(finding["run"].clone())?;
        Ok(Some(steps.join("\n")))
    }

    fn follow(&self, case: &AdviceCase) -> Result<()> {
        self.run_all(case.fault)?;
        let advice = wait_for("the finding", LIMIT, || self.advice(case))?;

        for step in case.steps {
            let command = step.command_in(&advice)?;
            eprintln!("{}: h{}# {command}", case.finding, step.host);
            self.run(step.host, &command)?;
        }

        wait_for("the end of the finding", LIMIT, || {
            let advice = self.advice(case)?;
            ensure!(advice.is_none(), "it still says: {advice:?}");
            Ok(Some(()))
        })?;

        self.run_all(case.afterwards)
    }

    /// Goes on after a failure, so that one run shows all wrong advice.
    fn follow_all(&self, cases: &[AdviceCase]) -> Result<()> {
        let mut failures = Vec::new();

        for case in cases {
            if let Err(error) = self.follow(case) {
                failures.push(format!("{}: {error:#}", case.finding));
            }
        }

        ensure!(failures.is_empty(), "{}", failures.join("\n"));
        Ok(())
    }
}

impl AdviceStep {
    fn command_in(&self, advice: &str) -> Result<String> {
        let (before, rest) = advice
            .split_once(self.start)
            .with_context(|| format!("the advice lacks '{}':\n{advice}", self.start))?;

        let ends: &[&str] = if before.ends_with('\'') {
            &["'"]
        } else {
            &["\n", ", ", " on all "]
        };
        let length = ends
            .iter()
            .filter_map(|end| rest.find(end))
            .min()
            .unwrap_or(rest.len());

        let mut command = format!("{}{}", self.start, &rest[..length]);
        for (placeholder, value) in self.values {
            command = command.replace(placeholder, value);
        }

        Ok(command)
    }
}

#[test]
#[ignore = "needs root, Compose 2"]
fn the_advice_about_hosts_works() {
    Plan::mesh(4).test("advice-hosts", |lab| {
        AdviceCluster::with_keys(lab)?.follow_all(OF_HOSTS)
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn the_advice_about_containers_works() {
    Plan::mesh(3).test("advice-docker", |lab| {
        AdviceCluster::with_keys(lab)?.follow_all(OF_CONTAINERS)
    });
}

#[test]
#[ignore = "needs root"]
fn the_advice_for_a_cluster_with_a_password_works() {
    Plan::mesh(3).without_keys().test("advice-password", |lab| {
        let engines = Vec::new();

        AdviceCluster { lab, engines }.follow_all(WITHOUT_KEYS)
    });
}
