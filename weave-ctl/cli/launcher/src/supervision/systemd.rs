//! Integration with systemd: `weave launch` installs the daemon as a service that restarts after a
//! crash and at boot, with the options of that launch; `weave stop` reverts this.
//!
//! The options of a launch go into a drop-in, so an installed unit stays untouched. On a host
//! without the units, they are written from the templates in `contrib/systemd`.

use std::fs;
use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use weave_client::systemctl::{
    SERVICE, is_available, is_restarting, property, property_of, systemctl, systemctl_command,
};
use weave_docker_client::tls::CERT_PATH_VARIABLE;
use weave_os::file::IfFound as _;
use weave_os::file::replace_durably;
use weave_types::paths::absolute;

use super::{AtBoot, DETACHED};
use crate::{Paths, note};

/// Service of the standby process, which outlives the daemon's.
const STANDBY: &str = "weave-standby.service";
/// Socket unit through which Docker's calls start the standby process.
const SOCKET: &str = "weave-plugin.socket";
/// Units for hosts on which they are not installed.
const TEMPLATES: [(&str, &str); 3] = [
    (
        SERVICE,
        include_str!("../../../../../contrib/systemd/weave.service"),
    ),
    (
        STANDBY,
        include_str!("../../../../../contrib/systemd/weave-standby.service"),
    ),
    (
        SOCKET,
        include_str!("../../../../../contrib/systemd/weave-plugin.socket"),
    ),
];
/// Directory into which `launch` writes units and drop-ins.
const UNIT_DIR: &str = "/etc/systemd/system";
const HEADER: &str = "# Written by 'weave launch', and removed by 'weave stop'. To change it, stop and launch again.\n";
/// Environment variables that the daemon gets from `launch`, besides all that begin with `WEAVE_`.
const VARIABLES: [&str; 11] = [
    "DNS_ADDRESS",
    "DNS_DOMAIN",
    "DOCKER_BRIDGE",
    CERT_PATH_VARIABLE,
    "DOCKER_CLIENT_ARGS",
    "DOCKER_CLIENT_HOST",
    "DOCKER_HOST",
    "DOCKER_TLS_VERIFY",
    "HOME",
    "ORIG_DOCKER_HOST",
    "PATH",
];
/// Variables that the daemon does not get.
const EXCLUDED_VARIABLES: [&str; 3] = [DETACHED, "WEAVE_FOREGROUND", "WEAVE_PASSWORD"];

/// Returns the path of the drop-in that stores the options of a launch. They are not written to
/// `/etc/default/weave`, because that file belongs to the administrator.
fn drop_in(unit: &str) -> PathBuf {
    format!("{UNIT_DIR}/{unit}.d/weave-launch.conf").into()
}

/// Returns whether a unit is one that `launch` has written.
fn is_generated(unit: &str) -> bool {
    fs::read_to_string(Path::new(UNIT_DIR).join(unit)).is_ok_and(|text| text.starts_with(HEADER))
}

/// Runs `systemctl` and returns an error if it fails.
fn systemctl_or_fail(args: &[&str]) -> io::Result<()> {
    let output = systemctl(args)?;
    if output.status.success() {
        return Ok(());
    }

    let why = String::from_utf8_lossy(&output.stderr)
        .trim_end()
        .to_owned();
    Err(io::Error::other(format!(
        "systemctl {}: {why}",
        args.join(" ")
    )))
}

/// Returns whether the process is the daemon of the service.
pub(crate) fn runs(pid: i32) -> bool {
    is_available() && property("MainPID") == pid.to_string()
}

/// Returns whether `systemctl restart` ends the daemon with SIGUSR1, which keeps traffic flowing.
pub(crate) fn restart_keeps_traffic() -> bool {
    property("RestartKillSignal") == libc::SIGUSR1.to_string()
}

/// Restarts the service, and waits until the new daemon is ready.
pub(crate) fn restart() -> io::Result<()> {
    systemctl_or_fail(&["restart", SERVICE])
}

/// Returns the command that prints the log of the service.
pub(crate) fn journal() -> Command {
    let mut command = Command::new("journalctl");
    command.args(["--no-pager", "--quiet", "--output=cat", "--unit", SERVICE]);
    command
}

/// How systemd brings up the daemon.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SystemctlVerb {
    /// Starts the service, and enables it at boot.
    Start,
    /// Ends the old daemon first. Whether the service starts at boot stays as it is.
    Restart,
}

/// Starts the service with these arguments. The returned process ends when the daemon is ready or
/// has failed.
pub(crate) fn start(
    words: &[String],
    launch: &str,
    paths: &Paths,
    verb: SystemctlVerb,
) -> io::Result<Child> {
    let program = std::env::current_exe()?;
    let words = std::iter::once(program.display().to_string()).chain(words.iter().cloned());
    let directory = std::env::current_dir().unwrap_or_else(|_| "/".into());
    let text = options(words, variables(launch), &directory, paths);

    let installed = match property("LoadState").as_str() {
        "loaded" => !is_generated(SERVICE),
        "not-found" => false,
        state => return Err(io::Error::other(format!("{SERVICE} is {state}"))),
    };

    let started = install_and_start(&program, &text, paths, installed, verb);
    if started.is_err() && verb == SystemctlVerb::Start {
        remove_files(&[SERVICE, STANDBY, SOCKET]);
    }
    started
}

/// Writes the drop-ins, and the units unless they are `installed`. Then spawns `systemctl` to start
/// the service.
fn install_and_start(
    program: &Path,
    service_options: &str,
    paths: &Paths,
    installed: bool,
    verb: SystemctlVerb,
) -> io::Result<Child> {
    if !installed {
        write_units()?;
    }
    write_unit_file(&drop_in(SERVICE), service_options)?;
    write_unit_file(&drop_in(STANDBY), &standby_options(program, paths))?;

    // Move an earlier daemon's log file away, or `weave logs` would show it instead of the journal.
    if let Err(error) = fs::rename(paths.log(), paths.log().with_extension("log.old")).if_found() {
        note(&format!(
            "WARNING: cannot move the previous log away: {error}"
        ));
    }

    let restarts = verb == SystemctlVerb::Restart;
    if restarts {
        systemctl_or_fail(&["daemon-reload"])?;
    } else {
        // `enable` reloads systemd. With `--no-reload`, systemctl would warn about every unit of
        // the host until the next reload.
        systemctl_or_fail(&["enable", SERVICE])?;
        keep_standby();
    }

    let mut start = systemctl_command(&[if restarts { "restart" } else { "start" }, SERVICE]);
    start.stdout(Stdio::null()).stderr(Stdio::null()).spawn()
}

fn write_units() -> io::Result<()> {
    for (unit, template) in TEMPLATES {
        let path = Path::new(UNIT_DIR).join(unit);
        // Never overwrite a unit that the administrator has written.
        if !path.exists() || is_generated(unit) {
            write_unit_file(&path, &format!("{HEADER}{template}"))?;
        }
    }
    Ok(())
}

/// Writes a unit or a drop-in that all users can read. systemd shows the settings to all users
/// anyway, and warns about files with stricter permissions.
fn write_unit_file(path: &Path, text: &str) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    replace_durably(path, text.as_bytes(), 0o644)
}

/// Drop-in that gives the standby process the daemon's program and directories.
fn standby_options(program: &Path, paths: &Paths) -> String {
    let mut text = format!("{HEADER}[Service]\nEnvironmentFile=\n");
    for (name, path) in [
        ("WEAVE_DATA_DIR", &paths.data_dir),
        ("WEAVE_RUN_DIR", &paths.run_dir),
    ] {
        text += &format!(
            "Environment={}\n",
            quoted(&format!("{name}={}", path.display()))
        );
    }

    let words = [
        program.display().to_string(),
        weave_daemon::standby::COMMAND.to_owned(),
    ];
    text + &command_lines(words.into_iter(), paths)
}

/// Returns whether the daemon inherits this environment variable from `launch`.
fn is_passed(name: &str) -> bool {
    !EXCLUDED_VARIABLES.contains(&name) && (name.starts_with("WEAVE_") || VARIABLES.contains(&name))
}

fn variables(launch: &str) -> Vec<(String, String)> {
    let mut variables: Vec<(String, String)> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| is_passed(name))
        .collect();
    variables.push((DETACHED.to_owned(), launch.to_owned()));
    variables
}

/// Drop-in that replaces the options of the unit by those of `launch`.
fn options(
    words: impl Iterator<Item = String>,
    variables: Vec<(String, String)>,
    directory: &Path,
    paths: &Paths,
) -> String {
    let mut text = format!(
        "{HEADER}[Service]\nRestartKillSignal=SIGUSR1\nRestartForceExitStatus=SIGTERM SIGHUP\nEnvironmentFile=\nEnvironment=\n"
    );
    for (name, value) in variables {
        let value = match name.as_str() {
            CERT_PATH_VARIABLE if !value.is_empty() => {
                absolute(Path::new(&value)).display().to_string()
            }
            _ => value,
        };
        text += &format!("Environment={}\n", quoted(&format!("{name}={value}")));
    }

    let directory = directory.display().to_string().replace('%', "%%");
    // Replace characters that could inject further settings. This value cannot be quoted, and
    // another user may have chosen the directory's name.
    let directory = directory.replace(['\n', '\r', '\\'], "?");
    text += &format!("WorkingDirectory=-{directory}\n");

    text + &command_lines(words, paths)
}

/// Lines of a drop-in that replace the command of a service. They also give it access to /home and
/// /tmp, because the program or the files that options name may be there.
fn command_lines(words: impl Iterator<Item = String>, paths: &Paths) -> String {
    let words: Vec<String> = words.map(|word| quoted_argument(&word)).collect();
    let mut text = "PrivateTmp=no\n".to_owned();
    for path in [&paths.data_dir, &paths.run_dir] {
        let optional = quoted(&format!("-{}", path.display()));
        text += &format!("ReadWritePaths={optional}\n");
    }
    text + &format!("ExecStart=\nExecStart={}\n", words.join(" "))
}

/// Quotes a word of a command, in which systemd would also expand `$X`.
fn quoted_argument(word: &str) -> String {
    quoted(word).replace('$', "$$")
}

/// Quotes a word for systemd, which would otherwise expand `%x`.
fn quoted(word: &str) -> String {
    let mut quoted = String::from('"');
    for c in word.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            '%' => quoted.push_str("%%"),
            '\n' => quoted.push_str("\\n"),
            '\r' => quoted.push_str("\\r"),
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

/// Exit status and last log lines of a daemon that did not start.
#[expect(
    clippy::disallowed_methods,
    reason = "the failure is reported with or without the log"
)]
pub(crate) fn failure(lines: usize) -> (Option<u8>, String) {
    let code = property("ExecMainStatus").parse().ok();
    // Flush the journal first, as it may not have stored the daemon's last line yet.
    #[expect(
        clippy::let_underscore_must_use,
        reason = "the log is only shown as a hint"
    )]
    let _ = Command::new("journalctl").arg("--sync").output();
    let journal = journal().arg(format!("--lines={lines}")).output();
    let lines = journal.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    (code, lines.unwrap_or_default())
}

/// Makes the standby process answer Docker after a reboot, even if the daemon's service is
/// disabled.
pub(super) fn keep_standby() {
    if is_available() {
        #[expect(
            clippy::let_underscore_must_use,
            reason = "the unit may be missing or masked"
        )]
        let _ = systemctl(&["enable", SOCKET]);
    }
}

/// Stops the standby process and its socket unit, also at boot.
pub(super) fn stop_standby() {
    if !is_available() {
        return;
    }

    for unit in [SOCKET, STANDBY] {
        if let Err(error) = stop_unit(unit) {
            note(&format!("WARNING: cannot stop {unit}: {error}"));
        }
    }

    #[expect(clippy::let_underscore_must_use, reason = "the unit may be missing")]
    let _ = systemctl(&["disable", SOCKET]);
    remove_files(&[STANDBY, SOCKET]);
}

/// Returns whether the service starts at boot.
pub(crate) fn is_enabled() -> bool {
    property("UnitFileState") == "enabled"
}

/// Returns whether `launch` has set options for the service.
pub(crate) fn has_options() -> bool {
    is_available() && drop_in(SERVICE).exists()
}

/// Stops a unit. A restart by systemd at the same time may cancel the stop, so the call is
/// repeated.
fn stop_unit(unit: &str) -> io::Result<()> {
    const ATTEMPTS: usize = 10;

    let mut result = Ok(());
    for _ in 0..ATTEMPTS {
        result = systemctl_or_fail(&["stop", unit]);
        if matches!(
            property_of(unit, "ActiveState").as_str(),
            "inactive" | "failed"
        ) {
            // Clear the state "failed", which remains if the process failed while it was being
            // stopped.
            #[expect(
                clippy::let_underscore_must_use,
                reason = "that state only shows in systemctl"
            )]
            let _ = systemctl(&["reset-failed", unit]);
            return Ok(());
        }
    }

    result.and_then(|()| Err(io::Error::other("systemd keeps starting it")))
}

/// Stops the service, also while it waits for a restart, and removes the options of `launch`.
/// Returns whether a restart was pending.
pub(super) fn stop(at_boot: AtBoot) -> bool {
    if !is_available() {
        return false;
    }
    match property("LoadState").as_str() {
        "loaded" => {}
        "" => {
            note("WARNING: weave may be started again: systemd does not answer");
            return false;
        }
        _ => return false,
    }

    let restarting = is_restarting();
    let disables = at_boot == AtBoot::Disable && is_enabled();
    let ours = has_options();

    let mut ended = stop_unit(SERVICE);
    if ended.is_ok() && disables {
        ended = systemctl_or_fail(&["disable", SERVICE]);
    }
    if let Err(error) = ended {
        note(&format!("WARNING: weave may be started again: {error}"));
    }

    remove_files(&[SERVICE]);
    if disables && !ours && io::stderr().is_terminal() {
        note(
            "NOTE: weave no longer starts at boot. To undo this, run 'systemctl enable --now weave'.",
        );
    }
    restarting
}

/// Removes the files that `launch` has written for these units.
fn remove_files(units: &[&str]) {
    let mut files = Vec::new();
    for unit in units {
        files.push(drop_in(unit));
        files.extend(is_generated(unit).then(|| Path::new(UNIT_DIR).join(unit)));
    }
    files.retain(|file| file.try_exists().unwrap_or(true));
    if files.is_empty() {
        return;
    }

    let mut removed = Ok(());
    for file in &files {
        removed = removed.and(weave_os::file::remove(file));
    }
    for unit in units {
        if let Some(directory) = drop_in(unit).parent() {
            removed = removed.and(weave_os::file::remove_dir_if_empty(directory));
        }
    }
    if let Err(error) = removed.and(systemctl_or_fail(&["daemon-reload"])) {
        note(&format!(
            "WARNING: systemd may keep weave's settings: {error}"
        ));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_for_systemd() {
        for (word, in_command, expected) in [
            ("a b", true, r#""a b""#),
            (r#"100%"\"#, true, r#""100%%\"\\""#),
            ("$HOME", true, r#""$$HOME""#),
            ("X=$HOME\n", false, r#""X=$HOME\n""#),
            ("", true, r#""""#),
        ] {
            let quote = if in_command { quoted_argument } else { quoted };
            assert_eq!(quote(word), expected, "{word}");
        }
    }

    #[test]
    fn options_replace_those_of_the_unit() {
        let paths = Paths {
            data_dir: "/d".into(),
            run_dir: "/r".into(),
            bpf_dir: "/b".into(),
        };
        let words = ["/weave-ctl", "launch", "host 1"].map(str::to_owned);
        let variables = vec![("WEAVE_MTU".to_owned(), "1300".to_owned())];

        let text = options(
            words.into_iter(),
            variables,
            Path::new("/f\nUser=x"),
            &paths,
        );

        for line in [
            "EnvironmentFile=",
            "Environment=\"WEAVE_MTU=1300\"",
            "WorkingDirectory=-/f?User=x",
            "ReadWritePaths=\"-/d\"",
            "ExecStart=",
            "ExecStart=\"/weave-ctl\" \"launch\" \"host 1\"",
        ] {
            assert!(text.lines().any(|l| l == line), "{line} is not in\n{text}");
        }
    }
}
