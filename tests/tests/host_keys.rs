//! Clusters with host keys: `init`, `invite`, `join`, `revoke`, `recover`, and the move from a
//! password.

mod members;
mod revocation;
mod search_domains;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};

use anyhow::{Context as _, Result, ensure};
use weave_membership::roster::setting::ClusterSetting;
use weave_membership::roster::token::JoinToken;
use weave_membership::roster::{
    Applicant, Credentials, Hex, Roster, RosterStatement, SignaturePurpose,
};
use weave_tests::endpoints::{answered, longest_ping_gap};
use weave_tests::lab::{Host, Lab, Options, Plan, netns};
use weave_tests::process::{BackgroundProcess, LIMIT, Output, wait_for};
use weave_tests::wiretap::{Wiretap, secret_pings};

const PASSWORD: &str = "correct horse battery staple";
const ENCRYPTED: &str = "established encrypted";
const FILE: &str = "weave-credentials.json";
/// Exit status of `revoke` if a host has not confirmed the revocation.
const UNCONFIRMED: i32 = 2;

/// Runs `init` or `join`.
fn enter(host: &Host, command: &str, more: &[&str]) -> Result<Output> {
    host.weave(&[&[command, "--no-restart", "--nickname", &host.name()], more].concat())
}

/// Creates a cluster, and returns its recovery key.
fn init(host: &Host, options: &[&str]) -> Result<String> {
    let printed = enter(host, "init", options)?.ok()?;
    let key = printed
        .split_whitespace()
        .find(|word| word.starts_with("WEAVE-RECOVERY-"));
    key.map(str::to_owned).context(printed.clone())
}

fn invite(admin: &Host, options: &[&str]) -> Result<String> {
    Ok(admin
        .weave(&[&["invite", "--token-only"], options].concat())?
        .ok()?
        .trim()
        .to_owned())
}

/// Runs the line that `invite` prints.
fn join(host: &Host, admin: &Host, options: &[&str]) -> Result<()> {
    let line = admin.weave(&[&["invite"], options].concat())?.ok()?;
    join_with(
        host,
        admin,
        &line.split_whitespace().skip(2).collect::<Vec<_>>(),
    )
}

/// Runs `join` with these arguments, and waits for the connection.
fn join_with(host: &Host, admin: &Host, args: &[&str]) -> Result<()> {
    enter(host, "join", args)?.ok()?;
    host.wait_connection_to(admin, &["established"]).map(drop)
}

/// Revokes a host, which all others must confirm.
fn revoke_host(admin: &Host, name: &str) -> Result<()> {
    admin.weave(&["revoke", name])?.ok().map(drop)
}

/// Returns the nicknames of the hosts that the output of `revoke` lists as having joined with the
/// same token.
fn joined_with_same_token(printed: &str) -> Vec<&str> {
    let heading =
        "These hosts joined with the same token, and stay members. Revoke any that you don't know:";
    printed
        .lines()
        .skip_while(|line| *line != heading)
        .skip(1)
        .take_while(|line| line.starts_with("  "))
        .filter_map(|row| row.split_whitespace().nth(1))
        .collect()
}

/// Waits until a command prints all these texts. Columns are separated by one space.
fn wait_output(host: &Host, command: &str, texts: &[&str]) -> Result<()> {
    wait_for(
        &format!("{texts:?} from '{command}' on {}", host.name()),
        LIMIT,
        || {
            let output = host.exec(&["sh", "-c", command])?;
            let words: Vec<_> = output
                .stdout
                .split_whitespace()
                .chain(output.stderr.split_whitespace())
                .collect();
            let all = words.join(" ");
            ensure!(texts.iter().all(|text| all.contains(text)), "{output}");
            Ok(Some(()))
        },
    )
}

/// Waits until `host` lists these hosts, each as `NICKNAME:ROLE`.
fn wait_roles(host: &Host, expected: &str) -> Result<()> {
    wait_for(&format!("{expected} on {}", host.name()), LIMIT, || {
        let hosts = host.report()?.cluster.context("no host keys")?.hosts;
        let mut roles: Vec<_> = hosts
            .iter()
            .map(|member| format!("{}:{}", member.nick_name, member.role))
            .collect();
        roles.sort();
        ensure!(roles.join(" ") == expected, "{roles:?}");
        Ok(Some(()))
    })
}

fn refused(output: Output, text: &str) -> Result<()> {
    ensure!(
        output.code == 1 && output.stderr.contains(text),
        "expected {text:?}: {output}"
    );
    Ok(())
}

fn check_no_loss(pings: BackgroundProcess) -> Result<()> {
    let before = answered(&pings.printed()?).len();
    wait_for("further ping responses", LIMIT, || {
        Ok((answered(&pings.printed()?).len() > before + 20).then_some(()))
    })?;

    let lost = longest_ping_gap(&pings.interrupt(LIMIT)?.stdout);
    ensure!(lost == 0, "{lost} consecutive pings were lost");
    Ok(())
}

/// Returns a command that applies a policy which selects no container.
fn apply(name: &str) -> String {
    let spec = r#"{"podSelector":{"matchLabels":{"app":"none"}}}"#;
    format!(
        r#"echo '{{"apiVersion":"networking.k8s.io/v1","kind":"NetworkPolicy","metadata":{{"name":"{name}"}},"spec":{spec}}}' | weave-ctl policy apply -f /dev/stdin"#
    )
}

/// Stops a host, changes its saved credentials, and launches it again.
fn tamper(host: &Host, change: impl FnOnce(&mut Credentials) -> Result<()>) -> Result<()> {
    host.weave(&["stop"])?.ok()?;
    let mut credentials = serde_json::from_slice(&fs::read(host.data_dir().join(FILE))?)?;
    change(&mut credentials)?;
    fs::write(host.run_dir().join(FILE), serde_json::to_vec(&credentials)?)?;
    host.weave(&["launch", "--resume"])?.ok().map(drop)
}

#[test]
#[ignore = "needs root"]
fn a_token_admits_one_host_and_a_bad_one_changes_nothing() {
    Plan::mesh(4).test("tokens", |lab: &Lab| {
        let [admin, member, guest, other] = lab.hosts() else {
            unreachable!()
        };
        init(admin, &["--ipalloc-range", "10.40.0.0/16"])?;
        init(other, &[])?;

        let (used, expiring, withdrawn) = (
            invite(admin, &[])?,
            invite(admin, &["--expires", "1s"])?,
            invite(admin, &[])?,
        );

        let file = member.run_dir().with_extension("token");
        fs::write(&file, &used)?;
        enter(member, "join", &["--token-file", &file.to_string_lossy()])?.ok()?;
        member.wait_connection_to(admin, &[ENCRYPTED])?;
        wait_output(member, "weave-ctl status", &["Range: 10.40.0.0/16"])?;

        admin.weave(&["invite", "--withdraw", &withdrawn])?.ok()?;
        wait_output(
            admin,
            "echo $(weave-ctl invite --list | wc -l) lines",
            &["1 lines"],
        )?;

        let valid = invite(admin, &["--uses", "2"])?;
        let token: JoinToken = valid.parse()?;
        let wrong = JoinToken {
            secret: Hex([0; 16]),
            ..token.clone()
        };
        let unencrypted = JoinToken {
            settings: vec![ClusterSetting::TrustedSubnets("0.0.0.0/0".parse()?)],
            ..token.clone()
        };
        let with_option = format!("--http-addr=0.0.0.0:6784 {valid}");
        fs::write(&file, &with_option)?;
        refused(
            enter(guest, "join", &["--token-file", &file.to_string_lossy()])?,
            "is one word",
        )?;
        let diverted = JoinToken {
            addresses: vec![other.address().to_string()],
            ..token
        };

        for (token, text) in [
            (used.clone(), "has been used"),
            (expiring, "has expired"),
            (withdrawn, "was withdrawn"),
            (wrong.encode(), "is unknown"),
            (unencrypted.encode(), "is unknown"),
            (with_option, "is one word"),
            (diverted.encode(), "not the one that issued the token"),
            (valid[..valid.len() - 2].to_owned(), "not a complete token"),
        ] {
            refused(enter(guest, "join", &[&token])?, text)?;
            ensure!(!guest.data_dir().join(FILE).exists() && guest.daemon_pids().is_empty());
        }

        refused(
            member.weave(&["invite"])?,
            "only an admin can do this: run it on h1",
        )?;
        refused(member.weave(&["revoke", "h1"])?, "only an admin")?;
        refused(
            member.exec(&["sh", "-c", &apply("mine")])?,
            "only an admin can change policies",
        )?;

        // A host that was away admits a member of which it has never heard, while no admin is up.
        member.weave(&["stop"])?.ok()?;
        join(guest, admin, &[])?;
        let there = guest.endpoint("there")?;
        admin.weave(&["stop"])?.ok()?;
        member.weave(&["launch", "--resume"])?.ok()?;
        member
            .weave(&[
                "connect",
                &guest.address().to_string(),
                &other.address().to_string(),
            ])?
            .ok()?;

        wait_roles(member, "h1:admin h2:member h3:member")?;
        wait_output(
            member,
            "weave-ctl status connections",
            &["is not a member of this cluster"],
        )?;

        let here = member.endpoint("here")?;
        here.container.wait_ping(there.ip)?;
        let wiretap = Wiretap::start(lab, member)?;
        check_no_loss(secret_pings(&here.container, there.ip)?)?;
        ensure!(wiretap.summary()?.clear == 0, "packets are not encrypted");

        for host in [admin, member] {
            ensure!(
                !host.log().contains(&used[20..])
                    && !host
                        .log()
                        .contains(&used.parse::<JoinToken>()?.proof().to_string())
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn a_member_that_takes_itself_for_an_admin_or_for_another_host_convinces_nobody() {
    Plan::mesh(2).test("pretend", |lab: &Lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        init(admin, &[])?;
        join(member, admin, &[])?;

        // The member replaces the roster by one of its own, in which it has another name.
        tamper(member, |ours| {
            // Its saved addresses would keep it from changing its name.
            fs::remove_file(member.data_dir().join("weave.redb"))?;
            let host = |name, nickname: &str| Applicant {
                name,
                nickname: nickname.to_owned(),
            };
            let root = Hex([1; 32]).into();
            let (key, real) = ours
                .roster
                .hosts()
                .iter()
                .find(|(key, _)| **key != ours.key.public())
                .context("no admin")?;

            let admission = RosterStatement::Admit {
                ephemeral: None,
                grants: Default::default(),
                key: *key,
                host: host(real.name, "h1"),
                admin: false,
                token: None,
            };
            let admission = ours.key.sign(SignaturePurpose::Roster, &admission);

            let forged = Roster::create(
                &root,
                ours.key.public(),
                host("02:00:00:00:00:99".parse()?, "h2"),
            );
            ours.roster = forged
                .and_then(|forged| forged.with([admission.as_str()].into_iter()))
                .context("no roster")?;
            Ok(())
        })?;

        wait_for("the refusal", LIMIT, || {
            Ok(admin
                .log()
                .contains("not the one that belongs to its key")
                .then_some(()))
        })?;
        wait_roles(admin, "h1:admin h2:member")
    });
}

#[test]
#[ignore = "needs root"]
fn a_cluster_moves_from_its_password_to_keys_without_a_lost_packet() {
    Plan::mesh(4)
        .without_keys()
        .options(Options::new().password(PASSWORD))
        .test("lock", |lab: &Lab| {
            let [first, second, third, left] = lab.hosts() else {
                unreachable!()
            };
            lab.launch_all(&[])?;
            lab.hosts()
                .iter()
                .try_for_each(|host| host.wait_connections(3, ENCRYPTED))?;

            let ends = [
                second.endpoint("a")?,
                third.endpoint("b")?,
                left.endpoint("c")?,
            ];

            third.sh(&apply("earlier"))?;
            left.weave(&["stop"])?.ok()?;
            left.launch(&["--host-key=false", &first.address().to_string()])?;

            ends[1..]
                .iter()
                .try_for_each(|end| ends[0].container.wait_ping(end.ip))?;
            let pings =
                ends[0]
                    .container
                    .spawn(&["ping", "-n", "-i", "0.02", &ends[1].ip.to_string()])?;

            ensure!(first.weave(&["init"])?.ok()?.contains("WEAVE-RECOVERY-"));
            wait_roles(first, "h1:admin h2:member h3:member h4:not enrolled")?;
            refused(first.weave(&["revoke", "h2"])?, "run 'weave lock' first")?;
            refused(first.weave(&["lock"])?, "would be locked out: h4")?;
            first.weave(&["lock", "--force"])?.ok()?;

            wait_output(
                left,
                "weave-ctl status connections",
                &["that cluster uses host keys"],
            )?;

            for host in [first, second, third] {
                wait_output(
                    host,
                    "weave-ctl status; weave-ctl policy list",
                    &["Protocol: weave 3 ", "earlier"],
                )?;
            }
            ends[2].container.no_ping(ends[0].ip)?;
            check_no_loss(pings)?;

            // The lock outlasts a restart with the password, and the loss of the key.
            second.weave(&["stop"])?.ok()?;
            second.launch(&[&first.address().to_string()])?;
            wait_output(
                second,
                "weave-ctl status; weave-ctl policy list",
                &["Protocol: weave 3 ", "earlier"],
            )?;
            second.wait_connection_to(first, &[ENCRYPTED])?;

            third.weave(&["stop"])?.ok()?;
            [third.run_dir(), third.data_dir()]
                .iter()
                .try_for_each(|directory| fs::remove_file(directory.join(FILE)))?;
            refused(
                third.weave(&["launch", "--resume"])?,
                "the key of this host is lost",
            )?;

            // The host that was left out joins, and keeps its containers.
            left.weave(&["stop"])?.ok()?;
            enter(left, "join", &[&invite(first, &[])?])?.ok()?;
            ends[2].container.wait_ping(ends[0].ip)
        });
}

#[test]
#[ignore = "needs root"]
fn a_clone_is_told_to_join_anew_and_the_original_stays() {
    Plan::mesh(3).test("clone", |lab: &Lab| {
        let [admin, original, clone] = lab.hosts() else {
            unreachable!()
        };
        init(admin, &[])?;
        join(original, admin, &[])?;
        let ends = [admin.endpoint("a")?, original.endpoint("b")?];

        clone.sh(&format!(
            "mkdir -p $WEAVE_DATA_DIR; cp -a {}/weave* $WEAVE_DATA_DIR",
            original.data_dir().display()
        ))?;
        clone.weave(&["launch", "--resume"])?.ok()?;
        wait_output(
            clone,
            "weave-ctl hosts",
            &["this host is a clone", "weave join"],
        )?;
        admin.wait_connection_to(original, &[ENCRYPTED])?;

        clone.weave(&["reset"])?.ok()?;
        join(clone, admin, &[])?;
        wait_roles(admin, "h1:admin h2:member h3:member")?;
        ends[0].container.wait_ping(ends[1].ip)?;
        clone.endpoint("c")?.container.wait_ping(ends[1].ip)
    });
}

#[test]
#[ignore = "needs root"]
fn a_stranger_learns_only_that_it_is_weave_and_a_public_key() {
    Plan::mesh(2).test("stranger", |lab: &Lab| {
        let (host, stranger) = (lab.host(1)?, lab.host(2)?);
        init(host, &[])?;

        for hello in [
            b"weave\x01\x02\x00".as_slice(),
            b"weave\x03\x03GET / HTTP/1.0\r\n\r\n",
        ] {
            let received = netns::inside(stranger.netns(), || {
                let mut stream = TcpStream::connect((host.address(), 6783))?;
                stream.set_read_timeout(Some(LIMIT))?;
                let mut received = vec![0; 7];
                stream.read_exact(&mut received)?;
                stream.write_all(hello)?;
                let _may_be_reset = stream.read_to_end(&mut received);
                Ok(received)
            })?;
            // At most an alert of TLS follows the header.
            ensure!(
                received.starts_with(b"weave\x03\x03") && received.len() <= 14,
                "{received:?}"
            );
        }
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn strangers_cannot_fill_the_log() {
    Plan::mesh(2).test("logflood", |lab: &Lab| {
        let (host, stranger) = (lab.host(1)?, lab.host(2)?);
        init(host, &[])?;
        let before = host.log().lines().count();

        netns::inside(stranger.netns(), || {
            let mut handshakes = 0;
            wait_for("100 failed handshakes", LIMIT, || {
                for _ in 0..10 {
                    let junk = format!("{handshakes} is not a header");
                    let mut stream = TcpStream::connect((host.address(), 6783))?;
                    stream.set_read_timeout(Some(LIMIT))?;
                    stream.read_exact(&mut [0; 7])?;
                    stream.write_all(junk.as_bytes())?;
                    let _may_be_reset = stream.read_to_end(&mut Vec::new());
                    handshakes += 1;
                    let socket = UdpSocket::bind((stream.local_addr()?.ip(), 0))?;
                    for port in [53, 6783, 6784] {
                        socket.send_to(junk.as_bytes(), (host.address(), port))?;
                    }
                }
                Ok((handshakes >= 100).then_some(()))
            })
        })?;

        host.sh("curl -s --unix-socket $WEAVE_RUN_DIR/control.sock 'weave/report?format=%7B%7Bjunk[1-100]%7D%7D'")?;
        let log = host.log();
        ensure!(log.lines().count() < before + 60, "{log}");

        // The flood hides nothing else.
        join(stranger, host, &[])?;
        ensure!(host.log().contains("has joined"));
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn losses_are_named_before_a_reset_and_after_damage() {
    Plan::mesh(2).test("losses", |lab: &Lab| {
        let (admin, member) = (lab.host(1)?, lab.host(2)?);
        init(admin, &[])?;
        join(member, admin, &[])?;

        let ends = [admin.endpoint("web")?, member.endpoint("client")?];
        let set_up =
            "weave-ctl dns-add 192.0.2.7 -h db && weave-ctl service import 5432 192.0.2.7:5432";
        let items = [
            "the name db.weave.local (192.0.2.7)",
            "the service 'import 5432 192.0.2.7:5432'",
        ];
        admin.sh(set_up)?;

        let reset = |answer: &str| {
            format!("echo {answer} | script -qec 'weave-ctl reset --force' /dev/null")
        };
        let warnings = ["running container", "the only admin", "Nothing was changed"];
        wait_output(admin, &reset("n"), &[&items[..], &warnings].concat())?;

        // The advice for a damaged file keeps the key.
        admin.sh("weave-ctl stop && echo damaged > $WEAVE_DATA_DIR/weave.redb")?;
        wait_output(
            admin,
            "weave-ctl doctor",
            &["move the file away, then: weave launch --resume"],
        )?;
        admin.sh("rm $WEAVE_DATA_DIR/weave.redb && weave-ctl launch --resume")?;
        admin.wait_connection_to(member, &[ENCRYPTED])?;
        ends[1].container.wait_ping(ends[0].ip)?;
        wait_output(admin, "weave-ctl status", &items)?;
        admin.sh(set_up)?;
        wait_output(
            admin,
            "echo $(weave-ctl status | grep -c 'was lost') losses",
            &["0 losses"],
        )?;

        admin.sh(&reset("y"))?;
        ensure!(!admin.data_dir().join(FILE).exists());
        Ok(())
    });
}

#[test]
#[ignore = "needs root"]
fn an_ephemeral_host_is_cut_off_without_its_daemon_and_joins_again() {
    Plan::mesh(2).test("ephemeral", |lab| {
        let (admin, guest) = (lab.host(1)?, lab.host(2)?);
        init(admin, &[])?;
        join(guest, admin, &["--ephemeral", "--absence", "30s"])?;

        let (_server, remote) = admin.attached("server")?;
        let (client, _) = guest.attached("client")?;
        let (neighbour, local) = guest.attached("neighbour")?;
        guest
            .weave(&["dns-add", &neighbour.id(), "-h", "next.weave.local"])?
            .ok()?;
        guest
            .weave(&["dns-add", &client.id(), "-h", "client.weave.local"])?
            .ok()?;

        let exposed = guest.weave(&["expose"])?.ok()?.trim().to_owned();
        client.wait_ping(remote)?;
        client.wait_ping(local)?;
        let alone = format!("{}:admin", admin.name());
        let both = format!("{alone} {}:ephemeral", guest.name());

        // No peer could stop the traffic between two containers of the host.
        guest.kill_daemon()?;
        wait_for("the removal", LIMIT, || {
            Ok((admin.report()?.cluster.context("no host keys")?.hosts.len() == 1).then_some(()))
        })?;
        client.no_ping(local)?;

        // Containers on the admin take over two of the guest's addresses.
        let strangers = [admin.container("first")?, admin.container("second")?];
        admin.attach(&strangers[0], &[&format!("{local}/13")])?;
        admin.attach(&strangers[1], &[&format!("{exposed}/13")])?;

        guest.weave(&["launch", "--resume", "--no-restart"])?.ok()?;
        wait_roles(admin, &both)?;
        client.wait_ping(remote)?;
        let names =
            "echo names: $(weave-ctl status dns | cut -d' ' -f1 | grep -x -e client -e next).";
        wait_output(admin, names, &["names: client."])?;

        wait_output(
            guest,
            "weave-ctl doctor",
            &[&format!("is disconnected: its address {local}")],
        )?;
        wait_output(admin, "weave-ctl ls", &["disconnected"])?;

        let has_exposed =
            format!("echo $(ip -o address show dev weave | grep -c ' {exposed}/') addresses");
        wait_output(guest, &has_exposed, &["0 addresses"])?;
        ensure!(
            !admin
                .weave(&["doctor"])?
                .findings()?
                .contains("in use twice")
        );

        // Once they are free, the guest uses them again.
        for stranger in &strangers {
            admin.weave(&["detach", &stranger.id()])?.ok()?;
        }
        client.wait_ping(local)?;
        wait_output(admin, names, &["names: client next."])?;
        wait_output(guest, &has_exposed, &["1 addresses"])?;

        guest.weave(&["stop"])?.ok()?;
        client.no_ping(local)?;
        wait_roles(admin, &alone)
    });
}
