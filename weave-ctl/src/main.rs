//! The command `weave-ctl`, also called `weave` (cli.md), and the daemon that `weave-ctl launch`
//! starts. This file parses the command line and dispatches it; each group of commands has its own
//! module.

#[macro_use]
extern crate weave_client;

mod allocator;
mod attach;
mod backup;
mod bridges;
mod bugreport;
mod cni;
mod compose;
mod dns_add;
mod dns_lookup;
mod doctor;
mod expose;
mod generated;
mod grant;
mod hosts;
mod inspect;
mod kubectl;
mod launch;
mod logs;
mod network;
mod options;
mod password;
mod path_table;
mod policy;
mod proxy_env;
mod ps;
mod query;
mod remote_docker;
mod reset;
mod run;
mod service;
mod stop;
mod targets;
mod terminal;
#[cfg(test)]
mod tests;
mod usage;

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{CommandFactory as _, FromArgMatches as _};
use weave_client::output::{self, note};
use weave_client::within;
use weave_client::{
    Env, Failure, Outcome, advice, block_on, client, need_root, presence, suggestion,
};
use weave_launcher::launch::{LaunchArgs, check_invitations, flag_error, normalised};
use weave_operations::container;

use crate::terminal::{BOOT_TIMEOUT, READ_TIMEOUT};

/// Commands that Weave Net 2.0 removed.
const REMOVED: [&str; 7] = [
    "start",
    "launch-plugin",
    "stop-plugin",
    "launch-proxy",
    "stop-proxy",
    "launch-router",
    "stop-router",
];

/// Name of `cni install` in Weave Net.
const SETUP_CNI: &str = "setup-cni";

/// Whether the command has written to standard output.
static HAS_PRINTED: AtomicBool = AtomicBool::new(false);

#[derive(Debug, clap::Parser)]
#[command(
    name = "weave",
    about = "A container network without a central store",
    version,
    disable_version_flag = true,
    disable_help_subcommand = true,
    max_term_width = 100
)]
enum Command {
    Attach(attach::AttachArgs),
    AttachBridge(bridges::AttachBridgeArgs),
    Backup(backup::BackupArgs),
    BridgeIp(bridges::BridgeIpArgs),
    BridgeType(bridges::BridgeTypeArgs),
    Bugreport(bugreport::BugreportArgs),
    Cni(cni::CniArgs),
    Completion(generated::CompletionArgs),
    Compose(Box<compose::ComposeArgs>),
    Config(proxy_env::ConfigArgs),
    Connect(targets::ConnectArgs),
    Detach(attach::DetachArgs),
    DnsAdd(dns_add::DnsAddArgs),
    DnsArgs(dns_lookup::DnsArgsArgs),
    DnsLookup(dns_lookup::DnsLookupArgs),
    DnsRemove(dns_add::DnsRemoveArgs),
    DockerBridgeIp(bridges::DockerBridgeIpArgs),
    Doctor(doctor::DoctorArgs),
    Env(proxy_env::EnvArgs),
    Expose(expose::ExposeArgs),
    Flows(inspect::FlowsArgs),
    Forget(targets::ForgetArgs),
    Grant(grant::GrantArgs),
    Hide(expose::HideArgs),
    Hosts(inspect::HostsArgs),
    Init(launch::InitArgs),
    Invite(hosts::InviteArgs),
    Join(launch::JoinArgs),
    Kube(launch::KubeArgs),
    Launch(Box<LaunchArgs>),
    Lock(hosts::LockArgs),
    Logs(logs::LogsArgs),
    Ls(inspect::LsArgs),
    Man(generated::ManArgs),
    Map(inspect::MapArgs),
    Migrate(launch::MigrateArgs),
    Network(network::NetworkArgs),
    Options(options::OptionsArgs),
    Password(password::PasswordArgs),
    Ping(inspect::PingArgs),
    Policy(policy::PolicyArgs),
    Prime(targets::PrimeArgs),
    Ps(ps::PsArgs),
    Recover(hosts::RecoverArgs),
    Report(query::ReportArgs),
    Reset(reset::ResetArgs),
    Restart(launch::RestartArgs),
    Restore(backup::RestoreArgs),
    Revoke(hosts::RevokeArgs),
    Rmpeer(targets::RmpeerArgs),
    Run(run::RunArgs),
    Scope(grant::ScopeArgs),
    Service(service::ServiceArgs),
    Setup(bridges::SetupArgs),
    Status(query::StatusArgs),
    Stop(stop::StopArgs),
    Top(inspect::TopArgs),
    Version(query::VersionArgs),
}

impl Command {
    /// Returns whether the command may run even if Docker's client is set up for another machine.
    /// That applies to commands that don't depend on this host's state, or that can only be meant
    /// for this host.
    fn skips_remote_docker_check(&self, env: &Env) -> bool {
        match self {
            Self::Launch(args) => args.is_daemon(env),
            Self::Cni(_)
            | Self::Completion(_)
            | Self::Man(_)
            | Self::Setup(_)
            | Self::Version(_) => true,
            Self::Kube(_) => true,
            Self::Options(args) => args.is_about_a_file(),
            Self::Env(args) => args.restore,
            _ => false,
        }
    }
}

/// Ignored arguments of a command that takes none: scripts pass arguments of `docker run` to some
/// commands, and Weave Net ignores them.
#[derive(Debug, clap::Args)]
pub(crate) struct Ignored {
    #[arg(hide = true, trailing_var_arg = true, allow_hyphen_values = true)]
    words: Vec<String>,
    /// Print help
    #[arg(long, action = clap::ArgAction::Help)]
    help: Option<bool>,
}

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    use_built_in_name_services();
    output::detect_terminal();

    let args: Vec<String> = std::env::args_os()
        .skip(1)
        .map(|arg| arg.to_string_lossy().into_owned())
        .collect();
    let outcome = if kubectl::is_plugin() {
        kubectl::run(&args)
    } else {
        run(&args, Env::from_process())
    };

    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            print_json_error(&args, &failure);
            failure.print();
            ExitCode::from(failure.code)
        }
    }
}

/// With `--json`, prints a failure as JSON if the command hasn't printed anything, so that scripts
/// always get JSON.
fn print_json_error(args: &[String], failure: &Failure) {
    // Ignore `--json` after `weave run`, whose arguments belong to another program.
    let is_run = args
        .iter()
        .find(|arg| *arg != "--local")
        .is_some_and(|name| name == "run");
    let wants_json = !is_run && args.iter().any(|arg| arg == "--json");
    let is_error = failure.code != 0 && !failure.text.is_empty();

    if wants_json && is_error && !HAS_PRINTED.load(Ordering::Relaxed) {
        let json = serde_json::json!({"error": failure.text.trim_end()});
        out(&format!("{json:#}\n"));
    }
}

/// Limits a static glibc to the name services that it contains. It would otherwise load the modules
/// that /etc/nsswitch.conf names, and crash in those that were built for another version of glibc.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
fn use_built_in_name_services() {
    unsafe extern "C" {
        /// Declared in glibc's nss.h.
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            services: *const libc::c_char,
        ) -> libc::c_int;
    }

    for (database, services) in [
        (c"hosts", c"files dns"),
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
    ] {
        // SAFETY: both strings are constants with a final NUL, and no other thread exists yet.
        unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
    }
}

fn run(args: &[String], mut env: Env) -> Outcome {
    env.local = args.first().is_some_and(|first| first == "--local");
    let args = if env.local { &args[1..] } else { args };

    let name = args.first().map(String::as_str);
    if name.is_some_and(|name| usage::OWN.contains(&name)) {
        output::mark_own_command();
    }

    let starts_daemon = matches!(name, Some("init" | "join" | "migrate"));
    if name != Some("launch") && (!starts_daemon || presence::is_running(&env.paths.run_dir)) {
        env.follow_daemon();
    }

    if let Some(outcome) = weave_launcher::run_helper(args, &env) {
        return outcome;
    }

    match name {
        None => return Err(Failure::error(usage::text())),
        Some("help") if args.len() > 1 => {
            return parse(&[&args[1..], &["--help".to_owned()]].concat()).map(drop);
        }
        Some("help" | "--help" | "-h") => {
            out(&usage::text());
            return Ok(());
        }
        Some("--version") => return query::version(&query::VersionArgs::default(), &env),

        Some(name) if REMOVED.contains(&name) => return Err(removed(name)),
        Some(_) => {}
    }

    let args: &[String] = match args {
        [first, rest @ ..] if first == SETUP_CNI => {
            &[&["cni".to_owned(), "install".to_owned()], rest].concat()
        }
        args => args,
    };

    let command = parse(args)?;
    if !command.skips_remote_docker_check(&env) {
        remote_docker::check(&env, name.unwrap_or_default())?;
    }

    dispatch(command, &env, args)
}

fn removed(name: &str) -> Failure {
    let text = format!(
        "The 'weave {name}' command has been removed as of Weave Net version 2.0\n\
         Please see release notes for further information"
    );

    let is_stop = name.starts_with("stop");
    let instead = if is_stop {
        "Did you mean 'weave stop'?"
    } else {
        advice::how_to_start()
    };

    let for_people = format!("There is no 'weave {name}'. {instead}");
    Failure::error(output::wording(text, for_people))
}

fn parse(args: &[String]) -> Result<Command, Failure> {
    let name = args.first().map_or("", String::as_str);
    if name == "join" {
        check_invitations(args)?;
    }

    let takes_options = matches!(name, "launch" | "init" | "join");
    let args = if takes_options {
        normalised(args)
    } else if name == "options" && args.get(1).is_some_and(|action| action == "set") {
        [args[..2].to_vec(), options::with_dashes(&args[2..])].concat()
    } else {
        args.to_vec()
    };

    let mut command = Command::command();
    if command.find_subcommand(name).is_none() {
        let hint = suggestion(
            command
                .try_get_matches_from_mut(["weave", name])
                .err()
                .as_ref(),
        );
        return Err(usage::error(&format!(
            "Unknown weave command '{name}'\n{hint}"
        )));
    }

    let parsed = command
        .try_get_matches_from_mut(std::iter::once("weave".to_owned()).chain(args))
        .and_then(|matches| Command::from_arg_matches(&matches));

    parsed.map_err(|e| match e.kind() {
        clap::error::ErrorKind::DisplayHelp => {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "the reader of the help may have gone"
            )]
            let _ = e.print();
            Failure::silent(0)
        }
        _ if takes_options => flag_error(&e, name),
        _ => {
            // Keep only the first paragraph of clap's message, which drops its usage text.
            let rendered = e.render().to_string();
            let reason = rendered
                .lines()
                .take_while(|line| !line.is_empty())
                .map(str::trim)
                .collect::<Vec<_>>()
                .join(" ");
            let reason = reason.trim_start_matches("error: ");
            let hint = suggestion(Some(&e));
            usage::error(&format!("{reason}\n{hint}"))
        }
    })
}

fn dispatch(command: Command, env: &Env, args: &[String]) -> Outcome {
    match command {
        Command::Launch(options) => weave_launcher::launch::launch(*options, env, args),
        Command::Init(args) => launch::init(args, env),
        Command::Join(args) => launch::join(args, env),
        Command::Migrate(args) => launch::migrate(args, env),
        Command::Invite(args) => block_on(hosts::invite(args, env)),
        Command::Hosts(args) => block_on(inspect::hosts(args, env)),
        Command::Scope(args) => block_on(grant::scope(args, env)),
        Command::Grant(args) => block_on(grant::grant(args, env)),
        Command::Revoke(args) => block_on(hosts::revoke(args, env)),
        Command::Lock(args) => block_on(hosts::lock(args, env)),
        Command::Recover(args) => block_on(hosts::recover(args, env)),
        Command::Version(args) => query::version(&args, env),
        Command::Cni(args) => cni::cni(&args),
        Command::Kube(args) => launch::kube(args, env),
        Command::Completion(args) => generated::completion(&args),
        Command::Compose(args) => block_on(compose::compose(*args, env)),
        Command::Man(args) => generated::man(&args),
        Command::Logs(args) => logs::logs(&args, env),
        Command::Options(args) => options::options(args, env),
        Command::Restart(args) => launch::restart(&args, env),
        Command::Backup(args) => backup::backup(&args, env),
        Command::Restore(args) => backup::restore(&args, env),
        Command::Stop(args) => block_on(stop::stop(&args, env)),
        Command::Reset(options) => block_on(reset::reset(&options, env)),
        Command::Status(options) => block_on(query::status(&options, env)),
        Command::Report(options) => read(query::report(&options, env)),
        Command::Env(args) => block_on(within(BOOT_TIMEOUT, proxy_env::env(args, env))),
        Command::Config(args) => {
            block_on(within(BOOT_TIMEOUT, proxy_env::config(args.format, env)))
        }
        Command::Connect(options) => block_on(targets::connect(options, env)),
        Command::Forget(options) => block_on(targets::forget(options, env)),
        Command::Password(args) => block_on(password::password(args, env)),
        Command::Policy(args) => block_on(policy::policy(args, env)),
        Command::Prime(_) => block_on(targets::prime(env)),
        Command::Rmpeer(options) => block_on(targets::rmpeer(options, env)),
        Command::Attach(options) => block_on(attach::attach(options, env)),
        Command::Detach(options) => block_on(attach::detach(options, env)),
        Command::DnsAdd(options) => block_on(dns_add::dns_add(options, env)),
        Command::DnsRemove(options) => block_on(dns_add::dns_remove(options, env)),
        Command::DnsLookup(options) => read(dns_lookup::dns_lookup(options, env)),
        Command::DnsArgs(args) => {
            block_on(within(BOOT_TIMEOUT, dns_lookup::dns_args(args.format, env)))
        }
        Command::Expose(options) => block_on(expose::expose(options, env)),
        Command::Hide(options) => block_on(expose::hide(options, env)),
        Command::Network(args) => block_on(network::network(args, env)),
        Command::Service(args) => block_on(service::service(args, env)),
        Command::Run(options) => run::run(&options, env),
        Command::Ps(options) => read(ps::ps(options, env)),
        Command::Setup(_) => bridges::setup(),
        Command::DockerBridgeIp(args) => read(bridges::bridge_ip(
            Some(&env.docker_bridge),
            args.format,
            env,
        )),
        Command::BridgeIp(args) => {
            read(bridges::bridge_ip(args.bridge.as_deref(), args.format, env))
        }
        Command::BridgeType(args) => read(bridges::bridge_type(args.format, env)),
        Command::AttachBridge(args) => block_on(bridges::attach_bridge(args, env)),
        Command::Ls(args) => block_on(inspect::ls(args, env)),
        Command::Ping(args) => block_on(inspect::ping(args, env)),
        Command::Flows(args) => block_on(inspect::flows(args, env)),
        Command::Top(args) => block_on(inspect::top(args, env)),
        Command::Map(args) => block_on(inspect::map(args, env)),
        Command::Doctor(options) => block_on(doctor::doctor(&options, env)),
        Command::Bugreport(args) => block_on(bugreport::bugreport(args, env)),
    }
}

/// Runs a command that only reads, within the usual time limit.
fn read(command: impl Future<Output = Outcome>) -> Outcome {
    block_on(within(READ_TIMEOUT, command))
}

/// Prints on standard output. A closed pipe is ignored.
pub(crate) fn out(text: &str) {
    #[expect(
        clippy::let_underscore_must_use,
        reason = "the reader of the output may have gone"
    )]
    let _ = try_out(text);
}

/// Prints on standard output, and reports a closed pipe. Commands that stream output use this to
/// know when to stop.
fn try_out(text: &str) -> std::io::Result<()> {
    #[cfg(test)]
    tests::PRINTED.with_borrow_mut(|printed| printed.push_str(text));
    HAS_PRINTED.fetch_or(!text.is_empty(), Ordering::Relaxed);
    output::try_out(text)
}
