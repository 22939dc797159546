//! Options of the last launch, which outlive `weave stop` (control.md 8.3).

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::parser::ValueSource;
use weave_daemon::host_key;
use weave_daemon::options::LaunchOptions;
use weave_daemon::saved_password::{self, SavedPassword};
use weave_mesh::roster::setting::Setting;
use weave_net::{Netlink, ipv6};
use weave_types::file::replace_private;
use weave_types::ipv6_range::DEFAULT_PREFIX;
use weave_types::paths::absolute;

use super::flags::LaunchArgs;
use super::options::fatal;
use crate::{Env, Failure, Paths, note};

const FILE: &str = "weave-options.json";
const HOST_KEY: &str = "--host-key";
const PASSWORD_FILE: &str = "--password-file";
/// Option that is saved in place of `--ipv6`, and its value without IPv6. Every launch keeps it, and passes it on.
pub(crate) const IPV6_PREFIX: &str = "--ipalloc-range6";
pub(crate) const NO_PREFIX: &str = "none";
/// Options that concern one launch only.
pub(crate) const NOT_SAVED: [&str; 7] = [
    "--follow-secret",
    "--foreground",
    "--kubernetes",
    "--no-password",
    "--replace",
    "--resume",
    "--service",
];
/// Options without which a host is less protected, or loses its addresses. Every launch keeps them until it is given
/// another value.
const PROTECTING: [&str; 5] = [
    "--allow-mcast",
    "--host",
    "--ipalloc-range",
    PASSWORD_FILE,
    "--policy-dir",
];
/// Environment variables that are saved as the options for which they stand.
pub(crate) const VARIABLES: [(&str, &str); 7] = [
    ("DOCKER_BRIDGE", "--docker-bridge"),
    ("WEAVE_BRIDGE", "--weave-bridge"),
    ("WEAVE_HTTP_ADDR", "--http-addr"),
    ("WEAVE_MTU", "--mtu"),
    ("WEAVE_NO_FASTDP", "--no-fastdp"),
    ("WEAVE_PORT", "--port"),
    ("WEAVE_STATUS_ADDR", "--status-addr"),
];

/// Values by the name of their option, with its dashes.
pub(crate) type Values = BTreeMap<String, Vec<String>>;

/// Returns the options on the command line, except for the password. Paths are made absolute, because the next launch
/// may run in another folder.
pub(crate) fn given(command: &clap::Command, matches: &clap::ArgMatches) -> Values {
    let option = |arg: &clap::Arg| {
        let id = arg.get_id().as_str();
        let name = match (arg.get_long(), arg.get_short()) {
            _ if matches.value_source(id) != Some(ValueSource::CommandLine) => return None,
            (Some("password"), _) => return None,
            (Some(long), _) => format!("--{long}"),
            (None, short) => format!("-{}", short?),
        };
        let is_path = matches.try_get_one::<PathBuf>(id).is_ok() || name == "--resolv-conf";
        let values = matches.get_raw(id)?.map(|value| match is_path {
            true => absolute(Path::new(value)).display().to_string(),
            false => value.to_string_lossy().into_owned(),
        });
        Some((name, values.collect()))
    };
    let mut values: Values = command.get_arguments().filter_map(option).collect();
    if values.remove("--ipv6").is_some() {
        let is_on = matches.get_one("ipv6") == Some(&true);
        let prefix = if is_on { DEFAULT_PREFIX } else { NO_PREFIX };
        let prefix = vec![prefix.to_owned()];
        values.entry(IPV6_PREFIX.to_owned()).or_insert(prefix);
    }
    values
}

/// Returns the folders that hold a copy of the options and the password. The run directory is first, because it can be
/// written when the disk cannot. The data directory of the environment is where a launch without options looks.
pub(crate) fn folders(paths: &Paths, data_dir: Option<&Path>) -> Vec<PathBuf> {
    let mut folders = vec![paths.run_dir.clone()];
    folders.extend(data_dir.map(absolute));
    folders.push(paths.data_dir.clone());
    folders.dedup();
    folders
}

/// Returns the [`folders`] of a host that was launched with these options.
fn folders_of(paths: &Paths, values: &Values) -> Vec<PathBuf> {
    let data_dir = values.get("--data-dir").and_then(|values| values.first());
    folders(paths, data_dir.map(Path::new))
}

/// Returns whether a file holds the options, the password or the key.
pub(crate) fn is_saved_file(path: &Path) -> bool {
    let mut names = saved_password::FILES.iter().chain([&FILE, &host_key::FILE]);
    names.any(|name| path.ends_with(name))
}

/// Returns the first copy that can be read; `None` if there is no copy.
fn load(folders: &[PathBuf]) -> Result<Option<Values>, Failure> {
    let mut result = Ok(None);
    let paths = folders.iter().map(|folder| folder.join(FILE));
    for path in paths.filter(|path| path.exists()) {
        match fs::read(&path).and_then(|text| Ok(serde_json::from_slice(&text)?)) {
            Ok(values) => return Ok(Some(values)),
            Err(error) => {
                let path = path.display();
                result = Err(failure!(
                    "cannot read the options of the last launch from {path}: {error}"
                ))
            }
        }
    }
    result
}

/// Options of one launch, completed from those of the last one.
#[derive(Debug, Default)]
pub(super) struct Completed {
    /// Arguments to add to the command line.
    pub(super) restored: Vec<String>,
    /// Messages for the user.
    pub(super) notes: Vec<String>,
    /// Whether options of an earlier launch were found.
    pub(super) has_record: bool,
    /// Whether the last launch had a key.
    pub(super) had_key: bool,
    /// Options to save.
    all: Values,
}

/// Adds saved options to the given ones: all of them for `--resume`, otherwise those that protect the host.
pub(super) fn complete(args: &LaunchArgs, env: &Env) -> Result<Completed, Failure> {
    let (mut all, mut restored, mut notes) = (args.given.clone(), Vec::new(), Vec::new());
    for (variable, option) in VARIABLES {
        let value = match std::env::var(variable) {
            Ok(value) if value.is_empty() && option != "--status-addr" => continue,
            Ok(_) if option == "--no-fastdp" => "true".to_owned(),
            Ok(value) => value,
            Err(_) => continue,
        };
        all.entry(option.to_owned()).or_insert(vec![value]);
    }
    // Kubernetes and Docker keep the settings of their daemons: one that was removed there must not come back.
    let is_configured = args.is_configured_elsewhere();
    let resumes = args.resume == Some(true) && !is_configured;
    let saved = match load(&folders(&env.paths, args.data_dir.as_deref())) {
        Err(Failure { text: why, .. }) if resumes => {
            return Err(fatal(format!(
                "{why}. Launch with all options and peers, without --resume; the host keeps its key or password."
            )));
        }
        Err(Failure { text: why, .. }) => {
            notes.push(format!("WARNING: {why}"));
            None
        }
        Ok(saved) => saved,
    };
    let has_record = saved.is_some();
    let earlier_prefix = || earlier_prefix(saved.as_ref(), args.weave_bridge.as_ref().unwrap_or(&env.bridge));
    let prefix = all.entry(IPV6_PREFIX.to_owned());
    let prefix = prefix.or_insert_with(|| vec![earlier_prefix()]).last();
    let prefix = format!("{IPV6_PREFIX}={}", prefix.map_or(NO_PREFIX, String::as_str));
    let names_password = args.decides_on_password(env);
    let mut dropped = Vec::new();
    let mut had_key = false;
    for (name, values) in saved.unwrap_or_default() {
        if requires_key(&name, &values) {
            had_key = true;
            continue;
        }
        let is_wanted = match name.as_str() {
            // The saved copy of the password replaces a file that is lost.
            PASSWORD_FILE => !names_password && values.iter().all(|path| is_lasting(path)),
            name => resumes || PROTECTING.contains(&name),
        };
        let words = values.iter().map(|value| format!("{name}={value}"));
        if is_wanted && !all.contains_key(&name) {
            restored.extend(words);
            all.insert(name, values);
        } else if !all.contains_key(&name) && name != PASSWORD_FILE {
            dropped.extend(words);
        }
    }
    if !dropped.is_empty() {
        notes.push(format!(
            "NOTE: without --resume, these options of the last launch are dropped: {}",
            dropped.join(" ")
        ));
    }
    if !resumes && !restored.is_empty() {
        notes.push(format!(
            "NOTE: kept from the last launch, until another value is given: {}",
            restored.join(" ")
        ));
    }
    restored.push(prefix);
    all.retain(|name, values| match name.as_str() {
        IPV6_PREFIX => true,
        PASSWORD_FILE => values.iter().all(|path| is_lasting(path)),
        name if is_configured => PROTECTING.contains(&name),
        name => !NOT_SAVED.contains(&name),
    });
    Ok(Completed {
        restored,
        notes,
        has_record,
        had_key,
        all,
    })
}

/// Returns the IPv6 prefix that this host has had so far, or [`NO_PREFIX`].
fn earlier_prefix(saved: Option<&Values>, bridge: &str) -> String {
    if let Some(prefix) = saved.and_then(|saved| saved.get(IPV6_PREFIX)?.last()) {
        return prefix.clone();
    }
    let link = crate::block_on(async { Ok(Netlink::current().await?.find_link(bridge).await?) });
    match link.ok().flatten().map(|link| ipv6::stored_range(&link)) {
        Some(Some(range)) => range.prefix().to_string(),
        // Versions that gave out IPv6 addresses unasked did not save the prefix.
        None if saved.is_some() => DEFAULT_PREFIX.to_owned(),
        _ => NO_PREFIX.to_owned(),
    }
}

/// Returns the saved options; `None` if there are none.
pub(crate) fn read(paths: &Paths) -> Result<Option<Values>, Failure> {
    load(&folders(paths, None))
}

/// Returns whether a saved option is the one of [`Completed::require_key`].
pub(crate) fn requires_key(name: &str, values: &[String]) -> bool {
    name == HOST_KEY && values == ["true"]
}

/// Returns the options that all hosts of a network share.
pub(crate) fn shared(values: &Values) -> Vec<Setting> {
    let options = values.iter();
    options
        .filter_map(|(name, values)| Setting::parse(name.strip_prefix("--")?, values.last()?))
        .collect()
}

/// Replaces all copies of the saved options.
pub(crate) fn write(paths: &Paths, values: &Values) -> io::Result<()> {
    let text = serde_json::to_vec(values)?;
    let mut folders = folders_of(paths, values).into_iter();
    folders.try_for_each(|folder| replace_private(&folder.join(FILE), &text))
}

/// Returns whether a later launch may read its password from this file. Another user's file could have been put in the
/// place of a deleted one.
fn is_lasting(path: &str) -> bool {
    let descriptors = ["/dev/stdin", "/dev/fd/", "/proc/"];
    let is_descriptor = descriptors.iter().any(|start| path.starts_with(start));
    let is_ours = |file: io::Result<fs::Metadata>| file.is_ok_and(|file| file.uid() == 0);
    let is_filled = fs::metadata(path).is_ok_and(|file| file.is_file() && file.len() > 0);
    !is_descriptor && is_filled && is_ours(fs::symlink_metadata(path)) && is_ours(fs::metadata(path))
}

impl Completed {
    /// Records that the host has a key, so that its options alone never start an open network.
    pub(super) fn require_key(&mut self) {
        self.all.insert(HOST_KEY.to_owned(), vec!["true".to_owned()]);
    }

    /// Checks a `--resume` that has found no options, because they were lost or an earlier version did not save them.
    /// Returns a warning if the user has given options, which may be all that are needed.
    pub(super) fn check_unrecorded_resume(&self) -> Result<String, Failure> {
        let why = "the options of the last launch were not saved, or are lost";
        let is_implicit = |name: &String| {
            [HOST_KEY, PASSWORD_FILE, IPV6_PREFIX].contains(&name.as_str())
                || VARIABLES.iter().any(|(_, option)| option == name)
        };
        match self.all.keys().all(is_implicit) {
            true => Err(fatal(format!(
                "{why}. Give them once more with --resume; if there were none, launch without --resume."
            ))),
            false => Ok(format!(
                "WARNING: {why}: only those given now apply, and are saved"
            )),
        }
    }

    /// Saves the options for the next launch. A failure is only a warning, because a full disk must not prevent a start.
    pub(super) fn save(&self, options: &LaunchOptions) {
        let text = serde_json::to_vec(&self.all).unwrap_or_default();
        for folder in &options.saved_password.folders {
            if let Err(error) = replace_private(&folder.join(FILE), &text) {
                let folder = folder.display();
                note(&format!(
                    "WARNING: cannot save the options of this launch in {folder}: {error}"
                ));
            }
        }
    }
}

/// Removes the saved options, the password and the key.
pub(crate) fn forget(paths: &Paths) -> io::Result<()> {
    let saved = load(&folders(paths, None)).ok().flatten().unwrap_or_default();
    let folders = folders_of(paths, &saved);
    folders
        .iter()
        .flat_map(|folder| [FILE, host_key::FILE].map(|name| folder.join(name)))
        .try_for_each(|file| crate::reset::remove(&file))?;
    SavedPassword { folders }.forget()
}
