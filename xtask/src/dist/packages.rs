//! The .deb and the .rpm, made by cargo-deb and cargo-generate-rpm from the files in `contrib/packaging`.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result};

use super::tree::{Sources, write_file};
use super::{VERSION, template};
use crate::cross::triple;
use crate::setup;
use crate::shell::{output_of, root, run};
use crate::vm::Arch;

/// Returns the path of cargo-deb, which is built at the first call.
pub fn cargo_deb() -> Result<PathBuf> {
    setup::crate_program("cargo-deb", "3.8.0", &["--no-default-features"])
}

/// Folder from which both packages of one architecture are made.
pub struct Package {
    pub folder: PathBuf,
    pub arch: Arch,
    pub revision: u32,
}

impl Package {
    /// Writes the files to install, the scripts, and a manifest for both tools.
    pub fn prepare(&self, files: &Sources<'_>) -> Result<()> {
        files.write(&self.folder.join("usr"), "/usr")?;
        run(Command::new("sh")
            .args(["-c", "gzip -9n usr/share/man/man1/*"])
            .current_dir(&self.folder))?;
        let maintainer = maintainer()?;
        // Both formats sort a version with `~` before the one without it.
        let version = VERSION.replace('-', "~");
        let date = last_commit("%aD").unwrap_or_else(|| "Sat, 01 Jan 2000 00:00:00 +0000".to_owned());
        let changelog = format!(
            "weave ({version}-{}) unstable; urgency=medium\n\n  * Release {VERSION}.\n\n -- {maintainer}  {date}\n",
            self.revision
        );
        let manifest = template("package.toml")?
            .replace("@MAINTAINER@", &maintainer)
            .replace("@PACKAGE_VERSION@", &version);
        let manifest = manifest.replace("@REVISION@", &self.revision.to_string());
        for (name, text) in [
            ("Cargo.toml", manifest),
            ("src/lib.rs", String::new()),
            ("changelog", changelog),
            ("copyright", template("copyright")?),
            ("lintian-overrides", template("lintian-overrides")?),
        ] {
            write_file(&self.folder.join(name), text, 0o644)?;
        }
        for name in ["postinst", "prerm", "postrm"] {
            let script = template(name)?.replace("#FUNCTIONS#", &template("functions.sh")?);
            write_file(&self.folder.join("scripts").join(name), script, 0o755)?;
        }
        Ok(())
    }

    /// Writes the .deb into `out`. That of a release is well compressed, and checked by lintian.
    pub fn deb(&self, out: &Path, is_release: bool) -> Result<()> {
        let file = out.join(format!("weave_{VERSION}_{}.deb", self.arch));
        let mut command = self.tool(&cargo_deb()?);
        command.args([
            "--no-build",
            "--no-strip",
            "--quiet",
            "--compress-system",
            "--target",
            &triple(self.arch),
        ]);
        command.args(if is_release {
            &["--compress-type=xz"][..]
        } else {
            &["--compress-type=gzip", "--fast"]
        });
        run(command.arg("--output").arg(&file))?;
        if is_release {
            setup::need(&[("lintian", "lintian")])?;
            run(Command::new("lintian")
                .args(["--allow-root", "--fail-on=error"])
                .arg(file))?;
        }
        Ok(())
    }

    /// Writes the .rpm into `out`.
    pub fn rpm(&self, out: &Path) -> Result<()> {
        let arch = self.arch.processor();
        // RPM's distributions look elsewhere for the completions of zsh.
        let zsh = self.folder.join("usr/share/zsh");
        fs::rename(zsh.join("vendor-completions"), zsh.join("site-functions"))?;
        let mut command = self.tool(&setup::crate_program("cargo-generate-rpm", "0.21.1", &[])?);
        command.args([
            "--arch",
            arch,
            "--auto-req=disabled",
            "--payload-compress=zstd",
            "--output",
        ]);
        run(command.arg(out.join(format!("weave-{VERSION}.{arch}.rpm"))))
    }

    fn tool(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.current_dir(&self.folder).env_remove("CARGO_TARGET_DIR");
        command.envs(last_commit("%at").map(|time| ("SOURCE_DATE_EPOCH", time)));
        command
    }
}

/// Returns `NAME <ADDRESS>` from Debian's usual variables, or else of the author of the last commit.
fn maintainer() -> Result<String> {
    let given = env::var("DEBFULLNAME").ok().zip(env::var("DEBEMAIL").ok());
    let given = given.map(|(name, address)| format!("{name} <{address}>"));
    given
        .or_else(|| last_commit("%an <%ae>"))
        .context("packages need a maintainer: set DEBFULLNAME and DEBEMAIL")
}

fn last_commit(format: &str) -> Option<String> {
    output_of(
        "git",
        &["-C", root().to_str()?, "log", "-1", &format!("--format={format}")],
    )
}
