//! Tests of the command line: arguments, output and exit status, with a real node behind the
//! control interface.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeSet, HashMap};

use tokio::sync::oneshot;
use weave_api::for_tests::{self, bare_config, config, router, router_with, start};
use weave_api::http::control_router;
use weave_compat::status::StatusPage;
use weave_http::{Listener, serve};
use weave_testkit::golden;

use super::*;
use weave_api::launched::LaunchedOptions;

thread_local! {
    /// Standard output of the current test.
    pub static PRINTED: std::cell::RefCell<String> = const { std::cell::RefCell::new(String::new()) };
}

fn printed() -> String {
    PRINTED.take()
}

/// Control interface of a node, which closes when dropped.
pub struct Control {
    pub address: String,
    _stop: oneshot::Sender<()>,
    run_dir: tempfile::TempDir,
}

pub async fn control(routes: axum::Router) -> Control {
    let run_dir = tempfile::tempdir().unwrap();
    let address = run_dir.path().join("api.sock").display().to_string();
    let listener = Listener::bind(&address).await.unwrap().unwrap();
    let (stop, stopped) = oneshot::channel::<()>();
    tokio::spawn(serve(listener, routes, async {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the test does not depend on the result"
        )]
        let _ = stopped.await;
    }));
    Control {
        address,
        _stop: stop,
        run_dir,
    }
}

impl Control {
    pub fn client(&self) -> client::DaemonClient {
        client::DaemonClient::new(&self.address, self.run_dir.path())
    }

    fn env(&self) -> Env {
        env(&[("WEAVE_HTTP_ADDR", self.address.as_str())])
    }
}

pub fn env(vars: &[(&str, &str)]) -> Env {
    let vars: HashMap<&str, &str> = vars.iter().copied().collect();
    Env::from_lookup(|name| vars.get(name).map(|v| (*v).to_owned()))
}

pub fn words(text: &str) -> Vec<String> {
    text.split(' ')
        .filter(|w| !w.is_empty())
        .map(str::to_owned)
        .collect()
}

fn failure(args: &str) -> Failure {
    run(&words(args), env(&[])).unwrap_err()
}

#[test]
fn usage_and_unknown_commands() {
    assert_eq!(failure(""), Failure::new(1, usage::text()));
    for help in ["help", "--help", "--local help"] {
        assert_eq!(run(&words(help), env(&[])), Ok(()), "{help}");
    }

    let unknown = failure("no-such-thing x");
    assert_eq!(
        (unknown.code, unknown.text),
        (
            1,
            format!("Unknown weave command 'no-such-thing'\n\n{}", usage::HINT)
        )
    );

    for wrong in [
        "connect",
        "forget",
        "rmpeer",
        "attach",
        "detach",
        "stop now",
        "prime x",
        "report x",
        "report -f",
        "reset --hard",
        "version x",
        "connect --replaces a",
    ] {
        let failure = failure(wrong);
        assert_eq!(failure.code, 1, "{wrong}");
        assert!(
            failure.text.ends_with(usage::HINT),
            "{wrong}: {}",
            failure.text
        );
    }
}

#[test]
fn removed_commands_explain_themselves() {
    for name in REMOVED {
        let text = format!(
            "The 'weave {name}' command has been removed as of Weave Net version 2.0\n\
             Please see release notes for further information"
        );
        assert_eq!(failure(&format!("{name} -x y")), Failure::new(1, text));
    }
}

#[test]
fn superfluous_arguments_are_ignored() {
    for args in [
        "dns-args --name=c1 -h web.weave.local -ti IMAGE --help",
        "dns-args -h x",
        "setup -x y",
        "bridge-type x",
        "docker-bridge-ip --x",
    ] {
        assert!(parse(&words(args)).is_ok(), "{args}");
    }
    assert_eq!(
        parse(&words("dns-args --help")).unwrap_err(),
        Failure::silent(0)
    );
}

#[test]
fn the_definition_is_consistent() {
    Command::command().debug_assert();
}

#[test]
fn the_specification_names_every_command_and_option() {
    let words = |text: &'static str| text.split(|c: char| !c.is_alphanumeric() && c != '-');
    let specified: BTreeSet<&str> = words(include_str!("../../docs/spec/cli.md")).collect();

    let command = Command::command();
    let commands = command
        .get_subcommands()
        .flat_map(|subcommand| std::iter::once(subcommand).chain(subcommand.get_subcommands()));
    let options = commands
        .flat_map(clap::Command::get_arguments)
        // The options of the configuration have headings, and are in the generated reference.
        .filter(|arg| !arg.is_hide_set() && arg.get_help_heading().is_none());

    let mut missing: Vec<String> = options
        .filter_map(|arg| Some(format!("--{}", arg.get_long()?)))
        .collect();
    missing.extend(
        command
            .get_subcommands()
            .map(|subcommand| subcommand.get_name().to_owned()),
    );
    missing.retain(|word| !specified.contains(word.as_str()));
    assert!(missing.is_empty(), "{missing:?}");
}

/// The parser accepts every option in the table for `launch` in docs/reference/compatibility.md,
/// including refused ones.
#[test]
fn launch_accepts_all_documented_options() {
    let text = include_str!("../../docs/reference/compatibility.md");
    let (_, table) = text.split_once("## Options of launch").unwrap();
    let (table, _) = table.split_once("\n## ").unwrap();

    let command = Command::command();
    let launch = command.find_subcommand("launch").unwrap();
    let known: BTreeSet<&str> = launch
        .get_arguments()
        .flat_map(|arg| {
            arg.get_long()
                .into_iter()
                .chain(arg.get_all_aliases().unwrap_or_default())
        })
        .collect();

    let mut count = 0;
    for row in table.lines().filter(|line| line.starts_with("| `--")) {
        let options = row.split('|').nth(1).unwrap().split('`').skip(1).step_by(2);
        for option in options.filter_map(|option| option.strip_prefix("--")) {
            let name = option.split(' ').next().unwrap();
            assert!(known.contains(name), "--{name}");
            count += 1;
        }
    }

    assert!(count > 60, "only {count} options were found");
}

#[tokio::test]
async fn exit_status_and_text_of_each_response() {
    let control = control(router(&start(config()))).await;
    let client = control.client();

    assert_eq!(
        client
            .call("GET", "/ipinfo/defaultsubnet", &[])
            .await
            .unwrap(),
        "10.32.0.0/12"
    );
    assert_eq!(
        client.call("GET", "/proxyaddrs", &[]).await.unwrap_err(),
        Failure::silent(4)
    );

    let bad = client
        .call("POST", "/connect", &[("peer", "a:x")])
        .await
        .unwrap_err();
    assert!(bad.code == 1 && bad.text.contains("a:x"), "{bad:?}");

    let address = control.address.clone();
    let run_dir = tempfile::tempdir().unwrap();
    drop(control);
    // The listener closes a moment after its server.
    let refused = loop {
        let asked = client::DaemonClient::new(&address, run_dir.path())
            .call("GET", "/ring", &[])
            .await;
        match asked {
            Err(failure) if failure.code == 7 => break failure,
            _ => tokio::task::yield_now().await,
        }
    };
    let first = refused.text.lines().next().unwrap();
    assert_eq!(
        first,
        "weave container is not present. Have you launched it?"
    );

    let _lock = weave_process::lock::DaemonLock::acquire(run_dir.path()).unwrap();
    let refused = client::DaemonClient::new(&address, run_dir.path())
        .without_waiting()
        .call("GET", "/ring", &[])
        .await
        .unwrap_err();
    assert!(
        refused.code == 7 && refused.text.starts_with("cannot connect to "),
        "{refused:?}"
    );
}

/// The daemon holds its lock but does not listen yet.
#[tokio::test]
async fn commands_wait_for_a_starting_daemon() {
    let dir = tempfile::tempdir().unwrap();
    let _lock = weave_process::lock::DaemonLock::acquire(dir.path()).unwrap();
    let path = dir.path().join("s").to_str().unwrap().to_owned();
    let client = client::DaemonClient::new(&path, dir.path());

    let mut call = std::pin::pin!(client.call("GET", "/ipinfo/defaultsubnet", &[]));
    let early = tokio::time::timeout(std::time::Duration::from_millis(200), &mut call).await;
    assert!(early.is_err(), "{early:?}");

    let listener = Listener::bind(&path).await.unwrap().unwrap();
    tokio::spawn(serve(
        listener,
        router(&start(config())),
        std::future::pending(),
    ));
    assert_eq!(call.await.unwrap(), "10.32.0.0/12");
}

/// Commands use the control address that the daemon has published. If the environment gives a wrong
/// address, the error names the right one.
#[tokio::test]
async fn commands_find_a_daemon_at_another_address() {
    let control = control(router_with(golden::report("04-three-dns.h1"))).await;
    let run_dir = control.run_dir.path();
    let _lock = weave_process::lock::DaemonLock::acquire(run_dir).unwrap();

    let launched = |http_addr: &str| {
        let bridge = "wv".to_owned();
        let http_addr = Some(http_addr.to_owned());
        LaunchedOptions { bridge, http_addr }
            .write(run_dir)
            .unwrap();
    };
    let at = |http_addr: &str| {
        let run_dir = run_dir.to_str().unwrap();
        let mut env = env(&[("WEAVE_RUN_DIR", run_dir), ("WEAVE_HTTP_ADDR", http_addr)]);
        env.follow_daemon();
        env
    };

    // The daemon has not published its address yet.
    let early = at("").client();
    let mut early = std::pin::pin!(early.call("GET", "/ring", &[]));
    let waiting = tokio::time::timeout(std::time::Duration::from_millis(200), &mut early).await;
    assert!(waiting.is_err(), "{waiting:?}");

    launched(&control.address);
    assert_eq!(early.await, Ok(String::new()));

    let found = at("");
    assert_eq!(
        (&found.http_addr, found.bridge.as_str()),
        (&control.address, "wv")
    );
    assert_eq!(
        found.client().call("GET", "/ring", &[]).await,
        Ok(String::new())
    );

    let soon = std::time::Duration::from_secs(20);
    let ask = async || {
        let client = at("127.0.0.1:1").client();
        let asked = tokio::time::timeout(soon, client.call("GET", "/ring", &[])).await;
        asked.unwrap().unwrap_err()
    };
    let refused = ask().await;
    let hint = format!("set WEAVE_HTTP_ADDR={}", control.address);
    assert!(
        refused.code == 7 && refused.text.ends_with(&hint),
        "{refused:?}"
    );

    launched("");
    let refused = ask().await;
    assert!(
        refused.text.ends_with("with an empty --http-addr."),
        "{refused:?}"
    );
}

#[tokio::test]
async fn requests_over_a_unix_socket() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("s").to_str().unwrap().to_owned();
    let listener = Listener::bind(&path).await.unwrap().unwrap();
    tokio::spawn(serve(
        listener,
        router(&start(config())),
        std::future::pending(),
    ));

    let client = client::DaemonClient::new(&path, dir.path());
    assert_eq!(
        client
            .call("GET", "/ipinfo/defaultsubnet", &[])
            .await
            .unwrap(),
        "10.32.0.0/12"
    );
}

async fn run_in(control: &Control, args: &str) -> Outcome {
    let env = control.env();
    match parse(&words(args)).unwrap() {
        Command::Connect(args) => targets::connect(args, &env).await,
        Command::Forget(args) => targets::forget(args, &env).await,
        Command::Rmpeer(args) => targets::rmpeer(args, &env).await,
        Command::Prime(_) => targets::prime(&env).await,
        Command::Status(args) => query::status(&args, &env).await,
        Command::Report(args) => query::report(&args, &env).await,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn targets_and_peers() {
    let node = start(config());
    let control = control(router(&node)).await;

    for (args, targets) in [
        (
            "connect 192.0.2.1 192.0.2.2:1",
            &["192.0.2.1", "192.0.2.2:1"][..],
        ),
        (
            "connect --replace 192.0.2.3 192.0.2.4",
            &["192.0.2.3", "192.0.2.4"],
        ),
        ("forget 192.0.2.3 x", &["192.0.2.4"]),
        ("connect --replace", &[]),
        ("rmpeer host3 x/y", &[]),
        ("prime", &[]),
    ] {
        assert_eq!(run_in(&control, args).await, Ok(()), "{args}");
        let report = node
            .node
            .report(weave_node::ReportDetail::All)
            .await
            .unwrap()
            .report;
        assert_eq!(report.router.targets, targets, "{args}");
    }

    assert_eq!(
        printed(),
        "0 IPs taken over from host3\n0 IPs taken over from x/y\n"
    );
}

#[tokio::test]
async fn status_and_report() {
    let control = control(router_with(golden::report("04-three-dns.h1"))).await;
    for (args, shown) in [
        (
            "status",
            format!("\n{}\n", golden::text("04-three-dns.h1_status.txt")),
        ),
        (
            "status connections",
            golden::text("04-three-dns.h1_status_connections.txt"),
        ),
        ("report", golden::text("04-three-dns.h1.report.json")),
        ("report -f {{.Ready}}", "true".to_owned()),
        ("prime", String::new()),
    ] {
        assert_eq!(run_in(&control, args).await, Ok(()), "{args}");
        assert_eq!(printed(), shown, "{args}");
    }

    let unknown = run_in(&control, "status nope").await.unwrap_err();
    assert_eq!(
        (unknown.code, unknown.text),
        (
            1,
            format!(
                "Invalid 'weave status' sub-command: nope\n\n{}",
                usage::HINT
            )
        )
    );

    let bad = run_in(&control, "report -f {{").await.unwrap_err();
    assert!(
        bad.code == 1 && bad.text.starts_with("template: format:1:"),
        "{bad:?}"
    );
}

#[tokio::test]
async fn disabled_components() {
    let control = control(router(&start(bare_config()))).await;
    assert_eq!(run_in(&control, "prime").await, Err(Failure::silent(4)));
    let disabled = run_in(&control, "status ipam").await.unwrap_err();
    assert_eq!(
        disabled,
        Failure::new(1, "error during template execution\n")
    );
}

#[tokio::test]
async fn a_failed_summary_is_two_empty_lines() {
    let health = for_tests::recorded(golden::report("04-three-dns.h1"));
    health.status.is_ready.store(false, Ordering::SeqCst);
    let control = control(control_router(start(bare_config()), health)).await;

    let early = run_in(&control, "status").await.unwrap_err();
    assert_eq!(early.code, 1);
    assert!(early.text.contains("Service: router"));
    assert_eq!(printed(), "\n\n");
}

#[test]
fn errors_suggest_similar_names() {
    for (typed, hint) in [
        (
            "stauts",
            "Unknown weave command 'stauts'\nDid you mean 'status'?\n",
        ),
        (
            "atach web",
            "Unknown weave command 'atach'\nDid you mean 'attach'?\n",
        ),
        (
            "connect --replaces a",
            "unexpected argument '--replaces' found\nDid you mean '--replace'?\n",
        ),
    ] {
        let failure = failure(typed);
        assert_eq!(failure.code, 1);
        assert_eq!(failure.text, format!("{hint}\n{}", usage::HINT), "{typed}");
    }

    let flag = failure("launch --ipaloc-range 10.0.0.0/8");
    assert_eq!(
        flag,
        Failure::new(
            1,
            "flag provided but not defined: --ipaloc-range\nDid you mean '--ipalloc-range'?\nSee 'weave --help'."
        )
    );
}

#[test]
fn every_command_has_examples() {
    for command in Command::command().get_subcommands() {
        let after = command
            .get_after_help()
            .map(ToString::to_string)
            .unwrap_or_default();
        assert!(after.contains("Example"), "{}", command.get_name());
    }
}

#[tokio::test]
async fn status_pages_as_json() {
    let report: weave_api_types::Report = golden::report("04-three-dns.h1");
    let control = control(router_with(report.clone())).await;
    for (args, page) in [
        ("status -o json", StatusPage::Summary),
        ("status --json", StatusPage::Summary),
        ("status connections --output json", StatusPage::Connections),
        ("status --output=json ipam", StatusPage::Ipam),
    ] {
        assert_eq!(run_in(&control, args).await, Ok(()), "{args}");
        let value: serde_json::Value = serde_json::from_str(&printed()).unwrap();
        assert_eq!(Some(value), page.json(&report), "{args}");
    }

    for wrong in ["status -o yaml", "status --watch=0", "status --watch=x"] {
        assert_eq!(failure(wrong).code, 1, "{wrong}");
    }

    let near = run_in(&control, "status connection").await.unwrap_err();
    let text = "Invalid 'weave status' sub-command: connection\nDid you mean 'connections'?\n";
    assert!(near.code == 1 && near.text.starts_with(text), "{near:?}");
}

/// Returns every command that can be run, with its words joined by `/`.
fn runnable(prefix: &str, parent: &clap::Command) -> Vec<(String, clap::Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands() {
        let name = format!("{prefix}{}", command.get_name());
        all.extend(runnable(&format!("{name}/"), command));
        if !command.is_subcommand_required_set() {
            all.push((name, command.clone()));
        }
    }
    all
}

/// A new command counts as reading until it is listed here.
#[test]
fn every_reading_command_takes_json() {
    let acting = words(
        "attach attach-bridge cni/install cni/uninstall compose/setup compose/undo \
         compose/up compose/rollback compose/down compose/ps compose/logs compose/restart compose/stop compose/pull compose/exec compose/run compose/serve compose/check compose/build \
         connect detach dns-add dns-remove expose forget grant hide init \
         join kube launch lock migrate move network/rm options/set options/unset password/change password/finish policy/apply \
         policy/delete prime recover reset restart revoke rmpeer run scope service/bind service/export service/import \
         service/remove service/route setup stop backup restore",
    );
    let generators = words("bugreport completion man options/template");

    for (name, command) in runnable("", &Command::command()) {
        let has_json = command
            .get_arguments()
            .any(|arg| arg.get_long() == Some("json"));
        assert!(
            has_json || acting.contains(&name) || generators.contains(&name),
            "{name}"
        );
    }
}

#[test]
fn every_duration_takes_days() {
    let mut count = 0;
    for (name, command) in runnable("", &Command::command()) {
        for arg in command.get_arguments() {
            let mut value_names = arg.get_value_names().unwrap_or_default().iter();
            if value_names.any(|value| ["DURATION", "SECONDS", "TIME"].contains(&value.as_str())) {
                let alone = clap::Arg::new("value").value_parser(arg.get_value_parser().clone());
                let parsed = clap::Command::new("test")
                    .arg(alone)
                    .try_get_matches_from(["test", "7d"]);
                assert!(parsed.is_ok(), "{name} {}", arg.get_id());
                count += 1;
            }
        }
    }

    assert!(count >= 8, "{count}");
}
