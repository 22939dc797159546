//! `cargo xtask install`: installs a release build.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::{as_root, cargo, display, find, heading, root, run as run_command, target};
use crate::{ebpf, setup};

/// Builds a release and installs it below `prefix`.
pub fn run(prefix: &Path) -> Result<()> {
    setup::run(setup::Detail::Changes)?;
    heading("Build");
    let built = ebpf::build()?;
    run_command(cargo().args(["build", "--release", "--package", "weave-ctl"]))?;

    heading(&format!("Install into {}", prefix.display()));
    copy(
        "755",
        &target().join("release/weave-ctl"),
        &prefix.join("bin/weave-ctl"),
    )?;
    for (mode, name) in [
        ("644", "weave.bpf.o"),
        ("644", "weave-debug.bpf.o"),
        ("755", "weave-wait"),
        ("755", "weave-plugin"),
    ] {
        copy(mode, &built.join(name), &prefix.join("lib/weave").join(name))?;
    }
    for unit in UNITS {
        install_unit(unit, prefix)?;
    }
    link_weave_command(&prefix.join("bin/weave"))?;
    install_man_pages_and_completions(&prefix.join("share"))?;
    println!("  next: weave-ctl launch [PEER…]   or   systemctl enable --now weave");
    Ok(())
}

/// systemd units of services and sockets.
const UNITS: [&str; 2] = ["weave.service", "weave-plugin.socket"];

fn install_unit(name: &str, prefix: &Path) -> Result<()> {
    let (template, unit) = (root().join("contrib/systemd").join(name), target().join(name));
    let text = fs::read_to_string(&template).with_context(|| template.display().to_string())?;
    let prefix_text = prefix.to_str().context("the prefix is not UTF-8")?;
    fs::write(&unit, text.replace("/usr/local", prefix_text))?;
    copy("644", &unit, &prefix.join("lib/systemd/system").join(name))
}

/// Shells, each with the paths of its completion files below `share`.
const COMPLETIONS: [(&str, &[&str]); 3] = [
    (
        "bash",
        &[
            "bash-completion/completions/weave",
            "bash-completion/completions/weave-ctl",
        ],
    ),
    ("zsh", &["zsh/site-functions/_weave"]),
    (
        "fish",
        &[
            "fish/vendor_completions.d/weave.fish",
            "fish/vendor_completions.d/weave-ctl.fish",
        ],
    ),
];

/// Installs manual pages and completions, which the new program generates.
fn install_man_pages_and_completions(share: &Path) -> Result<()> {
    let (program, made) = (target().join("release/weave-ctl"), target().join("pages"));
    let _left_over = fs::remove_dir_all(&made);
    fs::create_dir_all(&made).with_context(|| made.display().to_string())?;
    run_command(Command::new(&program).arg("man").arg(&made))?;
    let mut manual: Vec<_> = fs::read_dir(&made)?.collect::<Result<_, _>>()?;
    manual.sort_by_key(fs::DirEntry::file_name);
    for page in manual {
        copy(
            "644",
            &page.path(),
            &share.join("man/man1").join(page.file_name()),
        )?;
    }
    for (shell, files) in COMPLETIONS {
        let output = Command::new(&program).args(["completion", shell]).output()?;
        anyhow::ensure!(output.status.success(), "weave-ctl completion {shell} failed");
        let script = made.join(shell);
        fs::write(&script, output.stdout)?;
        for file in files {
            copy("644", &script, &share.join(file))?;
        }
    }
    Ok(())
}

/// Installs a file. `install` creates a new file instead of overwriting the old one, so a running daemon is not
/// affected.
fn copy(mode: &str, from: &Path, to: &Path) -> Result<()> {
    let program = find("install").context("the program `install` (coreutils) is missing")?;
    let owned = to.ancestors().skip(1).find(|dir| dir.exists());
    let mut command = if owned.is_some_and(writable) {
        Command::new(program)
    } else {
        as_root(program)?
    };
    command.args(["-D", "-m", mode]).arg(from).arg(to);
    run_command(&mut command).with_context(|| display(&command))?;
    println!("  {}", to.display());
    Ok(())
}

fn writable(dir: &Path) -> bool {
    use std::os::unix::ffi::OsStrExt;
    let Ok(path) = std::ffi::CString::new(dir.as_os_str().as_bytes()) else {
        return false;
    };
    // SAFETY: the path is NUL-terminated and outlives the call.
    unsafe { libc::access(path.as_ptr(), libc::W_OK) == 0 }
}

/// Creates the link `weave`, the name of Weave Net's command, unless that name is taken.
fn link_weave_command(link: &Path) -> Result<()> {
    if link.symlink_metadata().is_ok() {
        let ours = fs::read_link(link).is_ok_and(|to| to == Path::new("weave-ctl"));
        println!(
            "  {} {}",
            link.display(),
            if ours {
                "(was there)"
            } else {
                "is something else and stays"
            }
        );
        return Ok(());
    }
    if link.parent().is_some_and(writable) {
        symlink("weave-ctl", link)?;
    } else {
        run_command(as_root("ln")?.args(["-s", "weave-ctl"]).arg(link))?;
    }
    println!("  {} -> weave-ctl", link.display());
    Ok(())
}
