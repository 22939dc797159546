//! `weave options` (cli.md 4.15): shows and changes the options that `weave launch` has saved.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use weave_daemon::options::LaunchOptions;
use weave_docker::options::Run;
use weave_report::Report;

use super::launch::saved::{self, IPV6_PREFIX, NO_PREFIX, NOT_SAVED, Values};
use super::restart::{self, Running};
use super::terminal::Terminal;
use super::{Command, Env, Failure, Outcome, block_on, launch, need_root, note, out};

/// Time within which everything must work again after a change, and the interval between two checks.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RECOVERY_POLL: Duration = Duration::from_millis(200);
/// Time limit for one report of the daemon.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Show and change the options with which this host was launched
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Without a command, the saved options are printed, one per line. A change restarts the daemon like\n\
    'weave restart'. If the daemon does not start, or loses other hosts, it gets the old options again.\n\n\
    Examples:\n  weave options\n  weave options set --log-level=debug --ipv6\n  weave options unset --log-level"
)]
pub(crate) struct OptionsArgs {
    #[command(subcommand)]
    change: Option<Change>,
}

#[derive(Debug, clap::Subcommand)]
enum Change {
    /// Add or replace options
    Set {
        /// Options as for 'weave launch'
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        options: Vec<String>,
    },
    /// Return options to their defaults
    Unset {
        /// Names of options
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        names: Vec<String>,
    },
}

pub(super) fn options(args: OptionsArgs, env: &Env) -> Outcome {
    need_root()?;
    let paths = &env.paths;
    let lock = args.change.as_ref().map(|_| restart::lock(env)).transpose()?;
    let old = saved::read(paths)?.ok_or_else(|| {
        failure!(
            "no options are saved on this host. {}",
            crate::advice::how_to_start()
        )
    })?;
    let Some((change, lock)) = args.change.zip(lock) else {
        out(&words(&old).map(|word| word + "\n").collect::<String>());
        return Ok(());
    };
    let new = changed(old.clone(), change)?;
    let checked = launch::checked(parse(words(&new).collect())?, env)?;
    let mut unusable = weave_daemon::unusable_values(&checked).into_iter();
    if let Some((_, why)) = unusable.find(|(flag, _)| new.get(*flag) != old.get(*flag)) {
        return Err(Failure::error(why));
    }
    launch::check_tls(&checked.proxy, &checked.docker_api)?;
    let running = Running::find(env)?;
    if matches!(running, Running::Service) && !launch::service::uses_saved_options(&paths.run_dir) {
        bail!("the options of this host are in /etc/default/weave: edit that file, and run 'weave restart'");
    }
    let apply = |values| {
        saved::write(paths, values).map_err(|error| failure!("cannot save the options: {error}"))?;
        running.replace(env, &lock)
    };
    let needed = working(env, &checked).unwrap_or_default();
    if let Err(failure) = apply(&new).and_then(|()| wait_until_working(&needed, env, &checked)) {
        failure.print();
        note("Going back to the previous options...");
        apply(&old)?;
        bail!("weave runs with its previous options.");
    }
    if Terminal::from_process().is_terminal {
        let words = Vec::from_iter(words(&new)).join(" ");
        out(&format!("weave has restarted with {words}\n"));
    }
    Ok(())
}

/// Returns what a change must not break: the hosts that this one reaches, and Docker's proxy and plugin unless `options` turn
/// them off. `None` if the daemon does not answer.
fn working(env: &Env, options: &LaunchOptions) -> Option<BTreeSet<String>> {
    // The change may have moved the control address.
    let mut env = env.clone();
    env.follow_daemon();
    let client = env.client().without_waiting();
    let report: Report = block_on(async {
        let report = tokio::time::timeout(REPORT_TIMEOUT, client.report()).await;
        report.map_err(Failure::error)?
    })
    .ok()?;
    // A host has a route only while the connections to it carry traffic.
    let routes = report.router.unicast_routes.iter();
    let others = routes.filter(|route| route.dest != report.router.name);
    let mut working = BTreeSet::from_iter(others.map(|route| format!("the peer {}", route.dest)));
    if report.proxy.is_some() && options.proxy.run != Run::Off {
        working.insert("the Docker API proxy".to_owned());
    }
    if report.plugin.is_some() && options.plugin.is_some() {
        working.insert("the Docker plugin".to_owned());
    }
    Some(working)
}

/// Waits until all that is `needed` is [`working`] again.
fn wait_until_working(needed: &BTreeSet<String>, env: &Env, options: &LaunchOptions) -> Outcome {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while let Some(working) = working(env, options) {
        let lost = Vec::from_iter(needed.difference(&working).map(String::as_str));
        if lost.is_empty() {
            break;
        }
        if Instant::now() > deadline {
            bail!(
                "With these options, this host loses {}. If you intend that, run 'weave stop', and \
                 'weave launch --resume' with the options.",
                lost.join(", ")
            );
        }
        std::thread::sleep(RECOVERY_POLL);
    }
    Ok(())
}

fn changed(mut values: Values, change: Change) -> Result<Values, Failure> {
    match change {
        Change::Set { options } => {
            let names = options.iter().filter(|word| word.starts_with('-'));
            names
                .map(|word| word.split('=').next().unwrap_or_default())
                .try_for_each(check_changeable)?;
            let args = parse(options)?;
            if args.has_peers() {
                bail!("write options as --name=value. For peers, use 'weave connect' and 'weave forget'");
            }
            args.other.notes.iter().for_each(|line| note(line));
            args.other.refused.map_or(Ok(()), |why| bail!("{why}"))?;
            values.extend(args.given);
        }
        Change::Unset { names } => {
            for mut name in names {
                if !name.starts_with('-') {
                    name.insert_str(0, "--");
                }
                check_changeable(&name)?;
                if ["--ipv6", IPV6_PREFIX].contains(&name.as_str()) {
                    values.insert(IPV6_PREFIX.to_owned(), vec![NO_PREFIX.to_owned()]);
                } else if values.remove(&name).is_none() {
                    bail!("{name} is not set; 'weave options' lists the options that are");
                }
            }
        }
    }
    Ok(values)
}

fn check_changeable(name: &str) -> Outcome {
    let why = match name {
        _ if name.contains("password") => {
            "use 'weave password change', or 'weave stop' and 'weave launch --resume'"
        }
        "--host-key" => "use 'weave stop' and 'weave launch --resume'",
        "--data-dir" | "--name" | "--ipalloc-range" | "--iprange" => {
            "this host would lose its addresses; run 'weave reset', and give it to 'weave init' or 'weave join'"
        }
        _ if NOT_SAVED.contains(&name) => "it concerns one launch only",
        _ => return Ok(()),
    };
    Err(failure!("{name} cannot be changed here: {why}"))
}

fn parse(options: Vec<String>) -> Result<launch::LaunchArgs, Failure> {
    match crate::parse(&[vec!["launch".to_owned()], options].concat())? {
        Command::Launch(args) => Ok(*args),
        _ => Err(Failure::silent(1)),
    }
}

/// Returns the options that the user has chosen, as arguments of `weave launch`.
fn words(values: &Values) -> impl Iterator<Item = String> {
    values
        .iter()
        .filter(|(name, values)| !saved::requires_key(name, values))
        .flat_map(|(name, values)| values.iter().map(move |value| format!("{name}={value}")))
}
