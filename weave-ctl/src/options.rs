//! `weave options` (cli.md 4.15): shows, checks and changes this host's configuration.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use weave_api_types::Report;
use weave_config::{Origin, file};
use weave_daemon::options::LaunchOptions;
use weave_docker::options::Run;
use weave_types::table;

use super::launch::layers::Layers;
use super::launch::{Flags, saved};
use super::restart::{self, Running};
use super::terminal::Terminal;
use super::{Env, Failure, Outcome, block_on, launch, need_root, note, out};

/// Time within which everything must work again after a change, and the interval between two checks.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);
const RECOVERY_POLL: Duration = Duration::from_millis(200);
/// Time limit for one report of the daemon.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Show, check and change the configuration of this host
#[derive(Debug, clap::Args)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Without a command, prints each value and where it comes from. 'set' and 'unset' restart the daemon.\n\
    If it does not start, or loses other hosts, it gets the old options again.\n\n\
    Examples:\n  weave options\n  weave options check new.toml\n  weave options set --log-level=debug --ipv6\n  weave options unset log-level"
)]
pub(crate) struct OptionsArgs {
    #[command(subcommand)]
    action: Option<Action>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Validate a configuration file
    Check {
        /// [default: /etc/weave/config.toml, or WEAVE_CONFIG]
        file: Option<PathBuf>,
    },
    /// Print a configuration file that describes every option
    Template,
    /// Override options of the file, with the flags of 'weave launch'
    #[command(mut_args = |arg| arg.hide(true), arg_required_else_help = true, override_usage = "weave options set --NAME[=VALUE]...")]
    Set(Flags),
    /// Remove overrides, so that the file or the default applies
    Unset {
        /// Names of options
        #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
        names: Vec<String>,
    },
}

impl OptionsArgs {
    /// Returns whether the command needs no daemon.
    pub(super) fn is_about_a_file(&self) -> bool {
        matches!(self.action, Some(Action::Check { .. } | Action::Template))
    }
}

pub(super) fn options(args: OptionsArgs, env: &Env) -> Outcome {
    match args.action {
        None => show(&args, env),
        Some(Action::Check { file }) => check(file.as_deref(), env),
        Some(Action::Template) => {
            out(&file::template());
            Ok(())
        }
        Some(Action::Set(flags)) => change(env, |layers| set(layers, flags)),
        Some(Action::Unset { names }) => change(env, |layers| {
            names.iter().try_for_each(|name| unset(layers, name))
        }),
    }
}

/// Prints the configuration of the last start, or of the first one to come. Options that are set come first.
fn show(args: &OptionsArgs, env: &Env) -> Outcome {
    need_root()?;
    let saved = saved::read(&env.paths)?;
    let layers = match &saved {
        Some(layers) => layers.clone(),
        None => Layers::current(env)?,
    };
    let effective = layers.effective();
    if args.json {
        out(&(serde_json::to_string_pretty(&effective).map_err(Failure::error)? + "\n"));
    } else {
        let mut entries = Vec::from_iter(effective.entries);
        entries.sort_by_key(|(_, entry)| entry.origin == Origin::Default);
        let rows = entries.into_iter().map(|(key, entry)| {
            let value = entry.text();
            [
                key,
                if value.is_empty() { "-".to_owned() } else { value },
                entry.origin.to_string(),
            ]
        });
        out(&table::render(["OPTION", "VALUE", "SOURCE"], rows));
    }
    if saved.is_none() {
        note(&format!(
            "No options are saved on this host. {}",
            crate::advice::how_to_start()
        ));
        return Ok(());
    }
    report_pending(&launch::with_current_file(&layers, env)?, &layers);
    Ok(())
}

/// Tells what of the file is not in effect.
fn report_pending(wanted: &Layers, running: &Layers) {
    for line in wanted.overridden() {
        note(&line);
    }
    let changes = wanted.changes_since(running).describe();
    if !changes.is_empty() {
        note(&format!(
            "NOTE: the file differs from what weave was started with. 'weave restart' applies {changes}"
        ));
    }
}

fn check(path: Option<&Path>, env: &Env) -> Outcome {
    if path.is_none() {
        file::load(&env.config_file)?;
    }
    let path = path.unwrap_or(&env.config_file);
    // Only root can compare the file with what this host has.
    let running = saved::read(&env.paths).ok().flatten();
    let wanted = Layers {
        file: file::read(path)?,
        ..running.clone().unwrap_or_default()
    };
    launch::checked(&wanted, env)?;
    // A line that is overridden now counts again after `options unset`.
    let mut unshadowed = wanted.clone();
    unshadowed
        .managed
        .entries
        .retain(|key, _| wanted.file.value(key).is_none());
    unshadowed
        .given
        .entries
        .retain(|key, _| wanted.file.value(key).is_none());
    launch::checked(&unshadowed, env)?;
    if let Some(running) = &running {
        wanted.check_change(running)?;
        report_pending(&wanted, running);
    }
    out(&format!("{} is valid.\n", path.display()));
    Ok(())
}

/// Edits the configuration, and restarts the daemon with it. Goes back if that breaks anything.
fn change(env: &Env, edit: impl FnOnce(&mut Layers) -> Outcome) -> Outcome {
    let paths = &env.paths;
    let lock = restart::lock(env)?;
    let old = saved::read(paths)?.ok_or_else(|| {
        failure!(
            "no options are saved on this host. {}",
            crate::advice::how_to_start()
        )
    })?;
    let mut new = launch::with_current_file(&old, env)?;
    let pending = new.changes_since(&old).describe();
    if !pending.is_empty() {
        // Going back would not undo them.
        bail!(
            "{} has changes that are not applied yet ({pending}): run 'weave restart' first",
            env.config_file.display()
        );
    }
    edit(&mut new)?;
    new.check_change(&old)?;
    let checked = launch::checked(&new, env)?;
    launch::check_tls(&checked.proxy, &checked.docker_api)?;
    let running = Running::find(env)?;
    if matches!(running, Running::Service) && !launch::service::uses_saved_options(&paths.run_dir) {
        bail!("the options of this host are in /etc/default/weave: edit that file, and run 'weave restart'");
    }
    let apply = |layers| {
        saved::write(paths, layers)?;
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
        let changes = new.changes_since(&old).describe();
        let changes = if changes.is_empty() {
            "the same values"
        } else {
            &changes
        };
        out(&format!("weave has restarted with {changes}\n"));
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

fn set(layers: &mut Layers, flags: Flags) -> Outcome {
    for line in &flags.other.notes {
        note(line);
    }
    if let Some(why) = flags.other.refused {
        bail!("{why}");
    }
    for (key, entry) in flags.layer.entries {
        check_changeable(&key)?;
        layers.given.entries.insert(key, entry);
    }
    Ok(())
}

fn unset(layers: &mut Layers, name: &str) -> Outcome {
    let key = match weave_config::key_of(name).map_err(Failure::error)? {
        "ipv6" => "ipalloc-range6",
        key => key,
    };
    check_changeable(key)?;
    if layers.given.entries.remove(key).is_some() {
        return Ok(());
    }
    if let Some(entry) = layers.file.entries.get(key) {
        bail!(
            "{name} is set in {}: remove it there, and run 'weave restart'",
            entry.origin
        );
    }
    if layers.cluster.entries.remove(key).is_none() {
        bail!("{name} is not set; 'weave options' lists the options that are");
    }
    Ok(())
}

fn check_changeable(key: &str) -> Outcome {
    let advice = match key {
        "password-file" => "use 'weave password change', or 'weave stop' and 'weave launch --resume'",
        "host-key" => "use 'weave stop' and 'weave launch --resume'",
        "token-file" => "give it to 'weave join'",
        _ => return Ok(()),
    };
    Err(failure!("--{key} cannot be changed here: {advice}"))
}
