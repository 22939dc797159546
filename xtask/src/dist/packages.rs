//! The .deb and the .rpm, made by dpkg-deb and rpmbuild from the files in `contrib/packaging`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::Result;

use super::tree::{InstallationSources, write_file};
use super::{VERSION, template};
use crate::shell::{output_of, root, run};
use crate::vm::Arch;

/// Maintainer of packages that are built without Git. The field is required, and mail to this
/// domain goes nowhere.
const NO_MAINTAINER: &str = "Local build <nobody@weave.invalid>";
/// Scripts of both packages, by Debian's names.
const SCRIPTS: [&str; 3] = ["postinst", "prerm", "postrm"];
/// Shell commands that complete the files of a .deb (Debian Policy 5.6.20 and 12.7).
const COMPLETE_DEB: &str = r#"
rm usr/share/doc/weave/LICENSE
gzip -9n usr/share/doc/weave/changelog.Debian
find usr -type f | LC_ALL=C sort | xargs md5sum >DEBIAN/md5sums
echo "Installed-Size: $(du -sk --apparent-size usr | cut -f1)" >>DEBIAN/control
chmod -R u=rwX,go=rX ."#;

/// Packages of one architecture.
pub struct Package<'a> {
    /// Working directory.
    pub directory: PathBuf,
    pub arch: Arch,
    pub revision: u32,
    pub files: &'a InstallationSources<'a>,
}

impl Package<'_> {
    /// Writes the .deb into `out`, and returns its path. Only the package of a release is
    /// compressed.
    pub fn deb(&self, out: &Path, is_release: bool) -> Result<PathBuf> {
        let tree = self.write_tree("deb")?;
        for (name, path) in [
            ("control", "DEBIAN/control"),
            ("changelog", "usr/share/doc/weave/changelog.Debian"),
            ("copyright", "usr/share/doc/weave/copyright"),
            ("lintian-overrides", "usr/share/lintian/overrides/weave"),
        ] {
            write_file(&tree.join(path), self.fill(name)?, 0o644)?;
        }
        for name in SCRIPTS {
            write_file(&tree.join("DEBIAN").join(name), self.fill(name)?, 0o755)?;
        }

        run(Command::new("sh")
            .args(["-ec", COMPLETE_DEB])
            .current_dir(&tree))?;

        let file = out.join(format!("weave_{VERSION}_{}.deb", self.arch));
        let compression = if is_release { "-Zxz" } else { "-Znone" };
        run(tool("dpkg-deb")
            .args(["--root-owner-group", compression, "--build"])
            .args([&tree, &file]))?;
        Ok(file)
    }

    /// Writes the .rpm into `out`.
    pub fn rpm(&self, out: &Path) -> Result<()> {
        let tree = self.write_tree("rpm")?;
        // RPM's distributions look elsewhere for the completions of zsh.
        let zsh = tree.join("usr/share/zsh");
        fs::rename(zsh.join("vendor-completions"), zsh.join("site-functions"))?;

        for name in SCRIPTS {
            // rpmbuild expands macros in scripts.
            write_file(
                &self.directory.join(name),
                self.fill(name)?.replace('%', "%%"),
                0o644,
            )?;
        }

        let spec = self.directory.join("weave.spec");
        write_file(&spec, self.fill("weave.spec")?, 0o644)?;

        let arch = self.arch.processor();
        let mut command = tool("rpmbuild");
        for definition in [
            format!("_topdir {}", self.directory.display()),
            format!("_dbpath {}/database", self.directory.display()),
            format!("_rpmdir {}", out.display()),
            format!("_rpmfilename weave-{VERSION}.{arch}.rpm"),
        ] {
            command.args(["--define", &definition]);
        }

        run(command
            .args(["-bb", "--quiet", "--target", &format!("{arch}-linux")])
            .arg(spec))
    }

    /// Writes the files to install into a new directory, and returns its path.
    fn write_tree(&self, name: &str) -> Result<PathBuf> {
        let tree = self.directory.join(name);
        self.files.write(&tree.join("usr"), "/usr")?;
        run(Command::new("gzip")
            .arg("-9nr")
            .arg(tree.join("usr/share/man")))?;
        Ok(tree)
    }

    /// Reads a template, and fills in the values of this package.
    fn fill(&self, name: &str) -> Result<String> {
        let date =
            last_commit("%aD").unwrap_or_else(|| "Sat, 01 Jan 2000 00:00:00 +0000".to_owned());
        Ok(template(name)?
            .replace("#FUNCTIONS#", &template("functions.sh")?)
            // Both formats sort a version with `~` before the one without it.
            .replace("@PACKAGE_VERSION@", &VERSION.replace('-', "~"))
            .replace("@REVISION@", &self.revision.to_string())
            .replace("@ARCH@", &self.arch.to_string())
            .replace("@MAINTAINER@", &maintainer())
            .replace("@DATE@", &date))
    }
}

/// Checks a .deb against Debian's policy.
pub fn lint_deb(file: &Path) -> Result<()> {
    run(Command::new("lintian")
        .args(["--allow-root", "--fail-on=error"])
        .arg(file))
}

/// Returns a command that dates its files by the last commit, so that a build can be reproduced.
fn tool(program: &str) -> Command {
    let mut command = Command::new(program);
    command.envs(last_commit("%at").map(|time| ("SOURCE_DATE_EPOCH", time)));
    command
}

/// Returns `NAME <ADDRESS>` from Debian's usual variables, or else of the author of the last
/// commit.
fn maintainer() -> String {
    let given = env::var("DEBFULLNAME").ok().zip(env::var("DEBEMAIL").ok());
    let given = given.map(|(name, address)| format!("{name} <{address}>"));
    given
        .or_else(|| last_commit("%an <%ae>"))
        .unwrap_or_else(|| NO_MAINTAINER.to_owned())
}

fn last_commit(format: &str) -> Option<String> {
    output_of(
        "git",
        &[
            "-C",
            root().to_str()?,
            "log",
            "-1",
            &format!("--format={format}"),
        ],
    )
}
