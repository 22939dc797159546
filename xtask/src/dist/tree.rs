//! Files of an installation, as archive, .deb and .rpm contain them.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result};

use crate::shell::{output_of, root, run};

const UNITS: [&str; 3] = [
    "weave.service",
    "weave-standby.service",
    "weave-plugin.socket",
];
/// Files that keep network managers away from weave's interfaces, each with its directory.
const EXCLUSIONS: [(&str, &str); 3] = [
    ("05-weave.link", "lib/systemd/network"),
    ("05-weave.network", "lib/systemd/network"),
    ("85-weave.rules", "lib/udev/rules.d"),
];
/// Files in `contrib` that the guides ask users to copy.
const EXAMPLES: [&str; 4] = [
    "alerts.yml",
    "grafana-dashboard.json",
    "ansible/weave.yml",
    "cloud-init/worker.yaml",
];
/// Shells, each with the path of a completion file below `share`.
const COMPLETIONS: [(&str, &str); 5] = [
    ("bash", "bash-completion/completions/weave"),
    ("bash", "bash-completion/completions/weave-ctl"),
    ("zsh", "zsh/vendor-completions/_weave"),
    ("fish", "fish/vendor_completions.d/weave.fish"),
    ("fish", "fish/vendor_completions.d/weave-ctl.fish"),
];

/// Inputs of an installation.
pub struct InstallationSources<'a> {
    /// `weave-ctl` for the hosts.
    pub program: &'a Path,
    /// `weave-ctl` for this machine, which writes the manual pages and the completions.
    pub generator: &'a Path,
    /// Licences of the contained crates.
    pub notices: &'a str,
}

impl InstallationSources<'_> {
    /// Writes all files into `directory`, for an installation at `prefix`.
    pub fn write(&self, directory: &Path, prefix: &str) -> Result<()> {
        write_file(
            &directory.join("bin/weave-ctl"),
            fs::read(self.program)?,
            0o755,
        )?;

        for unit in UNITS {
            let text = fs::read_to_string(root().join("contrib/systemd").join(unit))?;
            write_file(
                &directory.join("lib/systemd/system").join(unit),
                text.replace("/usr/local", prefix),
                0o644,
            )?;
        }

        for (name, place) in EXCLUSIONS {
            let content = fs::read(root().join("contrib/systemd").join(name))?;
            write_file(&directory.join(place).join(name), content, 0o644)?;
        }

        for (shell, file) in COMPLETIONS {
            let script = output_of(self.generator, &["completion", shell])
                .context("weave-ctl writes no completions")?;
            write_file(&directory.join("share").join(file), script + "\n", 0o644)?;
        }

        let manual = directory.join("share/man/man1");
        fs::create_dir_all(&manual)?;
        run(Command::new(self.generator).arg("man").arg(&manual))?;
        // TeX has a program `weave`, too.
        fs::rename(manual.join("weave.1"), manual.join("weave-ctl.1"))?;

        let documents = directory.join("share/doc/weave");
        fs::create_dir_all(&documents)?;
        run(Command::new("cp")
            .arg("-RT")
            .arg(root().join("docs"))
            .arg(&documents))?;

        for example in EXAMPLES {
            let content = fs::read(root().join("contrib").join(example))?;
            write_file(&documents.join("examples").join(example), content, 0o644)?;
        }

        let template = output_of(self.generator, &["options", "template"])
            .context("weave-ctl writes no configuration file")?;
        write_file(&documents.join("config.toml"), template + "\n", 0o644)?;
        self.write_licences(&documents)?;

        run(Command::new("chmod")
            .args(["-R", "u=rwX,go=rX"])
            .arg(directory))
    }

    /// Writes the licences of weave and of its parts into a directory.
    pub fn write_licences(&self, directory: &Path) -> Result<()> {
        write_file(
            &directory.join("LICENSE"),
            fs::read(root().join("LICENSE"))?,
            0o644,
        )?;
        write_file(
            &directory.join("THIRD-PARTY-LICENSES.txt"),
            self.notices,
            0o644,
        )
    }
}

/// Writes a file with these permissions, and creates its directory.
pub fn write_file(path: &Path, content: impl AsRef<[u8]>, mode: u32) -> Result<()> {
    fs::create_dir_all(path.parent().context("the file has no directory")?)?;
    fs::write(path, content).with_context(|| path.display().to_string())?;
    Ok(fs::set_permissions(path, Permissions::from_mode(mode))?)
}
