//! Downloads and unpacks Debian packages of any release and architecture, without installing them.
//! apt uses package lists of its own for that, and checks signatures as usual.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};

use super::Arch;
use crate::packages::Program;
use crate::shell::{display, output_of, run};

/// Environment variable with the address of a Debian mirror, for machines whose apt knows none.
const MIRROR_VARIABLE: &str = "DEBIAN_MIRROR";
/// Keys with which Debian signs its package lists.
pub const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// Package lists and downloads in a temporary directory, which is removed with this value.
pub struct DebianArchive {
    directory: PathBuf,
    arch: Arch,
}

impl DebianArchive {
    /// Programs and files without which no archive can be used.
    pub const TOOLS: [Program<'static>; 3] = [
        Program::new("apt-get", "apt"),
        Program::new("dpkg-deb", "dpkg"),
        Program::new(KEYRING, "debian-archive-keyring"),
    ];

    /// Downloads the package lists of `suites`, such as `bookworm-security`, into a new directory
    /// below `parent`.
    pub fn open(parent: &Path, arch: Arch, suites: &[&str]) -> Result<Self> {
        let directory = parent.join("apt");
        for part in ["lists/partial", "archives/partial"] {
            fs::create_dir_all(directory.join(part))?;
        }

        let mut sources = String::new();
        for suite in suites {
            // The lists of old releases are no longer renewed.
            let options = format!("[signed-by={KEYRING} check-valid-until=no]");
            sources += &format!("deb {options} {} {suite} main\n", mirror(suite)?);
        }
        fs::write(directory.join("sources.list"), sources)?;
        fs::write(directory.join("status"), "")?;

        let archive = Self { directory, arch };
        // The exit status is ignored, because one available suite is enough. If all are missing,
        // the search for a package fails later.
        archive.apt("apt-get").args(["update", "-qq"]).status()?;
        Ok(archive)
    }

    fn apt(&self, program: &str) -> Command {
        let (directory, arch) = (self.directory.display(), self.arch);
        let mut command = Command::new(program);
        for option in [
            format!("Dir::State::lists={directory}/lists"),
            format!("Dir::Cache={directory}"),
            format!("Dir::Cache::pkgcache={directory}/packages.bin"),
            format!("Dir::Etc::sourcelist={directory}/sources.list"),
            format!("APT::Architecture={arch}"),
            format!("APT::Architectures={arch}"),
            "Dir::Etc::sourceparts=-".to_owned(),
            "Acquire::Retries=5".to_owned(),
            "Acquire::Languages=none".to_owned(),
            "Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false".to_owned(),
            "APT::Sandbox::User=root".to_owned(),
            "Debug::NoLocking=true".to_owned(),
            format!("Dir::State::status={directory}/status"),
        ] {
            command.arg("-o").arg(option);
        }

        command.current_dir(self.directory.join("archives"));
        command
    }

    /// Returns the names of `package` and of all packages that it depends on, also indirectly.
    pub fn dependencies(&self, package: &str) -> Result<Vec<String>> {
        let mut command = self.apt("apt-cache");
        command.args(["depends", "--recurse", "--important", package]);
        let output = command.stderr(Stdio::inherit()).output()?;
        ensure!(
            output.status.success(),
            "the mirror has no {package}; name another mirror in {MIRROR_VARIABLE}"
        );

        let text = String::from_utf8(output.stdout)?;
        let names = text
            .lines()
            .filter(|line| line.starts_with(char::is_alphanumeric));
        Ok(names.map(str::to_owned).collect())
    }

    /// Downloads exactly these packages.
    pub fn download(&self, packages: &[String]) -> Result<()> {
        run(self.apt("apt-get").args(["download", "-qq"]).args(packages))
    }

    /// Downloads packages with their dependencies. Those that this host has installed are left out
    /// if `for_host`.
    pub fn download_with_dependencies(&self, packages: &[&str], for_host: bool) -> Result<()> {
        if for_host {
            fs::copy("/var/lib/dpkg/status", self.directory.join("status"))?;
        }
        let options = [
            "install",
            "-qq",
            "--download-only",
            "--no-install-recommends",
        ];
        run(self.apt("apt-get").args(options).args(packages))
    }

    /// Unpacks all downloaded packages, without the files that match one of tar's patterns in
    /// `excluded`.
    pub fn unpack(self, into: &Path, excluded: &[&str]) -> Result<()> {
        // Debian has merged these directories into /usr, and packages use both names.
        for name in ["bin", "sbin", "lib"] {
            fs::create_dir_all(into.join("usr").join(name))?;
            std::os::unix::fs::symlink(Path::new("usr").join(name), into.join(name))?;
        }

        for entry in fs::read_dir(self.directory.join("archives"))? {
            let file = entry?.path();
            if file.extension().is_none_or(|extension| extension != "deb") {
                continue;
            }

            let mut command = Command::new("dpkg-deb");
            command
                .arg("--fsys-tarfile")
                .arg(&file)
                .stdout(Stdio::piped());
            let mut dpkg = command.spawn()?;

            let mut tar = Command::new("tar");
            tar.args(["-x", "--keep-directory-symlink", "-C"]).arg(into);
            tar.args(
                excluded
                    .iter()
                    .map(|pattern| format!("--exclude={pattern}")),
            );
            run(tar.stdin(dpkg.stdout.take().context("dpkg-deb has no output")?))?;
            ensure!(dpkg.wait()?.success(), "`{}` failed", display(&command));
        }

        Ok(())
    }
}

impl Drop for DebianArchive {
    fn drop(&mut self) {
        let _only_disk_space = fs::remove_dir_all(&self.directory);
    }
}

/// Returns the code name of this host's release, such as `bookworm`; `None` if it does not run
/// Debian.
pub fn host_release() -> Option<String> {
    let text = fs::read_to_string("/etc/os-release").ok()?;
    let name = text
        .lines()
        .find_map(|line| line.strip_prefix("VERSION_CODENAME="))?;
    text.lines()
        .any(|line| line == "ID=debian")
        .then(|| name.to_owned())
}

/// Returns the address of the mirror that has `suite`.
pub fn mirror(suite: &str) -> Result<String> {
    let security = if suite.ends_with("-security") {
        "-security"
    } else {
        ""
    };

    let beside = |main: String| format!("{}{security}", main.trim_end_matches('/'));
    if let Ok(main) = std::env::var(MIRROR_VARIABLE) {
        return Ok(beside(main));
    }

    let format = "$(RELEASE) $(COMPONENT) $(REPO_URI)";
    let sources = output_of(
        "apt-get",
        &["indextargets", "--no-release-info", "--format", format],
    );

    let own = if security.is_empty() {
        None
    } else {
        configured_mirror(sources.as_deref(), security)
    };

    // Repositories of other vendors use the release's name as well, but have no suite for updates.
    own.or_else(|| {
        configured_mirror(sources.as_deref(), "-updates")
            .or_else(|| configured_mirror(sources.as_deref(), ""))
            .map(beside)
    })
    .with_context(|| {
        format!("apt knows no Debian mirror on this machine; name one in {MIRROR_VARIABLE}")
    })
}

/// Returns the mirror from which apt gets the suite of this host's release with this suffix.
/// `sources` is the output of `apt-get indextargets`.
fn configured_mirror(sources: Option<&str>, suffix: &str) -> Option<String> {
    let start = format!("{}{suffix} main ", host_release()?);
    sources?
        .lines()
        .find_map(|line| line.strip_prefix(&start).map(str::to_owned))
}
