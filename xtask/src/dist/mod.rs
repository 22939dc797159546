//! `cargo xtask dist` and `cargo xtask install`: the files of a release (docs/guides/install.md).

mod crates;
mod licences;
mod packages;
mod place;
mod sbom;
mod signing;
mod tools;
mod tree;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use place::ReleaseLocation;
use signing::PublicKey;
use weave_image::{sha256, tar};

use crate::build;
use crate::shell::{as_root, heading, root, run as run_command, target};
use crate::vm::{Arch, DebianArchive};

const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Debian release from which the image has its tools.
const IMAGE_SUITE: &str = "bookworm";

/// Options of `cargo xtask dist`.
#[derive(Debug, Default, clap::Args)]
#[command(
    after_help = "Examples:\n  cargo xtask dist\n  cargo xtask dist deb --arch amd64\n  \
    cargo xtask dist --place https://example.org/weave --public-key ~/.ssh/weave-release.pub"
)]
pub struct Arguments {
    /// Kinds of files [default: all]
    kinds: Vec<Kind>,
    /// Architectures [default: amd64,arm64]
    #[arg(long, value_delimiter = ',')]
    arch: Vec<Arch>,
    /// Address at which downloads and images will be published; install.sh, chart and manifest then
    /// refer to it
    #[arg(long, value_name = "URL")]
    place: Option<ReleaseLocation>,
    /// Public half of the SSH key with which you will sign SHA256SUMS; install.sh then requires
    /// that signature
    #[arg(long, value_name = "FILE")]
    public_key: Option<PathBuf>,
    /// Directory for the files [default: target/dist]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
    /// Package this program instead of a release build, without the checks of a release
    #[arg(long, hide = true)]
    program: Option<PathBuf>,
    /// Revision of the .deb and the .rpm
    #[arg(long, value_name = "NUMBER")]
    revision: Option<u32>,
}

impl Arguments {
    fn wants(&self, kind: Kind) -> bool {
        self.kinds.is_empty() || self.kinds.contains(&kind)
    }

    /// Returns whether all files are built as they are published. Only then is the .deb checked
    /// with lintian, which few systems besides Debian have.
    fn is_full_release(&self) -> bool {
        self.kinds.is_empty() && self.program.is_none()
    }

    /// Returns the program to package: the one given by `--program`, or else a new release build.
    fn program_for(&self, arch: Arch) -> Result<PathBuf> {
        match &self.program {
            Some(program) => Ok(program.clone()),
            None => build::release(arch),
        }
    }

    fn architectures(&self) -> Vec<Arch> {
        let mut architectures = Arch::value_variants().to_vec();
        architectures.retain(|arch| self.arch.is_empty() || self.arch.contains(arch));
        architectures
    }
}

/// Kind of file in a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// The program, its units, manual pages and completions, and install.sh
    Archive,
    Deb,
    Rpm,
    /// Container image in the OCI layout
    Image,
    /// Docker's managed plugin, for swarm mode
    Plugin,
    /// Helm chart and manifest
    Chart,
}

/// Builds the files of a release.
pub fn run(arguments: &Arguments) -> Result<()> {
    let key = arguments
        .public_key
        .as_deref()
        .map(PublicKey::read)
        .transpose()?;
    tools::check(arguments)?;

    let out = std::path::absolute(
        arguments
            .out
            .clone()
            .unwrap_or_else(|| target().join("dist")),
    )?;
    if arguments.out.is_none() {
        let _missing = fs::remove_dir_all(&out);
    }
    fs::create_dir_all(&out)?;
    ensure!(
        fs::read_dir(&out)?.next().is_none(),
        "{} is not empty",
        out.display()
    );

    let work = out.join("work");
    fs::create_dir(&work)?;
    let made = make(arguments, key.as_ref(), &work, &out);
    fs::remove_dir_all(&work)?;
    made?;

    heading(&out.display().to_string());
    let mut files = fs::read_dir(&out)?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<Vec<_>>>()?;
    files.sort();

    let mut sums = String::new();
    for file in files {
        let name = file.file_name().unwrap_or_default().display();
        println!(
            "{:>8.1} MB  {name}",
            fs::metadata(&file)?.len() as f64 / 1e6
        );
        sums += &format!("{}  {name}\n", sha256(&file)?);
    }

    let checksums = out.join("SHA256SUMS");
    fs::write(&checksums, sums)?;

    if key.is_some() {
        println!("Next, sign the checksums: {}", signing::command(&checksums));
    }
    Ok(())
}

fn make(arguments: &Arguments, key: Option<&PublicKey>, work: &Path, out: &Path) -> Result<()> {
    let place = arguments.place.clone().unwrap_or_default();

    let architectures = arguments.architectures();
    let crates = architectures.iter().copied().map(crates::contained);
    let crates = crates.collect::<Result<Vec<_>>>()?;
    let notices = licences::notices(crates.iter().flatten())?;
    fs::write(out.join("THIRD-PARTY-LICENSES.txt"), &notices)?;

    let generator = arguments.program_for(Arch::HOST)?;
    let mut archives = String::new();
    for (arch, crates) in architectures.into_iter().zip(&crates) {
        heading(&format!("Release for {arch}"));
        let program = if arch == Arch::HOST {
            generator.clone()
        } else {
            arguments.program_for(arch)?
        };
        let directory = work.join(arch.to_string());
        let files = tree::InstallationSources {
            program: &program,
            generator: &generator,
            notices: &notices,
        };

        let name = format!("weave-{VERSION}-linux-{arch}");
        let sbom = sbom::document(&program, arch, crates)?;
        fs::write(out.join(format!("{name}.cdx.json")), sbom)?;
        if arguments.wants(Kind::Archive) {
            files.write(&directory.join(&name), "/usr/local")?;
            let archive = out.join(format!("{name}.tar.gz"));
            tar(&directory, &[&name], &archive)?;
            archives += &format!("{}  {name}.tar.gz\n", sha256(&archive)?);
        }

        let package = packages::Package {
            directory: directory.join("package"),
            arch,
            revision: arguments.revision.unwrap_or(1),
            files: &files,
        };
        if arguments.wants(Kind::Deb) {
            let file = package.deb(out, arguments.program.is_none())?;
            if arguments.is_full_release() {
                packages::lint_deb(&file)?;
            }
        }
        if arguments.wants(Kind::Rpm) {
            package.rpm(out)?;
        }

        let (plugin, rootfs) = (
            directory.join("weave-plugin"),
            directory.join("weave-plugin/rootfs"),
        );
        if arguments.wants(Kind::Image) || arguments.wants(Kind::Plugin) {
            root_file_system(&rootfs, &files, arch, work)?;
        }
        if arguments.wants(Kind::Image) {
            let to = out.join(format!("weave-{VERSION}-image-{arch}.tar"));
            weave_image::archive(
                &rootfs,
                &place.image,
                &arch.to_string(),
                &weave_image::weave_container(),
                &to,
            )?;
        }
        if arguments.wants(Kind::Plugin) {
            weave_image::add_plugin_config(&plugin)?;
            tar(
                &directory,
                &["weave-plugin"],
                &out.join(format!("weave-{VERSION}-plugin-{arch}.tar.gz")),
            )?;
        }
    }

    if arguments.wants(Kind::Archive) {
        let script = template("install.sh")?
            .replace("@URL@", &place.downloads)
            .replace("@KEY@", key.map_or("", PublicKey::as_str))
            .replace("@CHECKSUMS@", archives.trim_end());
        fs::write(out.join("install.sh"), script)?;
    }
    if arguments.wants(Kind::Chart) {
        chart(&place, work, out)?;
    }
    Ok(())
}

/// Reads a file in `contrib/packaging`, and fills in the version.
fn template(name: &str) -> Result<String> {
    let path = root().join("contrib/packaging").join(name);
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    Ok(text.replace("@VERSION@", VERSION))
}

/// Creates the files of the image: the program, and Debian's packages of the tools that it runs.
fn root_file_system(
    directory: &Path,
    files: &tree::InstallationSources<'_>,
    arch: Arch,
    work: &Path,
) -> Result<()> {
    let debian = DebianArchive::open(
        work,
        arch,
        &[IMAGE_SUITE, &format!("{IMAGE_SUITE}-security")],
    )?;
    debian.download_with_dependencies(&weave_image::PACKAGES, false)?;
    debian.unpack(
        directory,
        &[
            "./usr/share/man",
            "./usr/share/locale",
            "*/gconv",
            "*/changelog*",
        ],
    )?;

    weave_image::add_program(directory, files.program)?;
    files.write_licences(&directory.join("usr/share/doc/weave"))
}

/// Writes the Helm chart and the manifests, with the name of the image.
fn chart(place: &ReleaseLocation, work: &Path, out: &Path) -> Result<()> {
    for name in [
        "Chart.yaml",
        "values.yaml",
        "templates/weave.yaml",
        "templates/reader.yaml",
        "templates/rollback.yaml",
    ] {
        copy_manifest(
            place,
            &format!("chart/{name}"),
            &work.join("weave").join(name),
        )?;
    }
    tar(work, &["weave"], &out.join(format!("weave-{VERSION}.tgz")))?;

    copy_manifest(
        place,
        "reader.yaml",
        &out.join("weave-kubernetes-reader.yaml"),
    )?;
    copy_manifest(
        place,
        "rollback.yaml",
        &out.join("weave-kubernetes-rollback.yaml"),
    )?;
    copy_manifest(place, "weave.yaml", &out.join("weave-kubernetes.yaml"))
}

/// Copies a file from `contrib/kubernetes`, and replaces the default name of the image by that of
/// `place`.
fn copy_manifest(place: &ReleaseLocation, name: &str, to: &Path) -> Result<()> {
    let text = fs::read_to_string(root().join("contrib/kubernetes").join(name))?;
    tree::write_file(
        to,
        text.replace(&ReleaseLocation::default().image, &place.image),
        0o644,
    )
}

/// Builds the .deb of a release for this machine into a new directory.
pub fn package(revision: u32, out: &Path) -> Result<()> {
    run(&Arguments {
        kinds: vec![Kind::Deb],
        arch: vec![Arch::HOST],
        revision: Some(revision),
        out: Some(out.to_owned()),
        ..Arguments::default()
    })
}

/// Builds a release for this machine, and installs it below `prefix` by `install.sh`.
pub fn install(prefix: &Path) -> Result<()> {
    let out = target().join("install");
    let _missing = fs::remove_dir_all(&out);
    run(&Arguments {
        kinds: vec![Kind::Archive],
        arch: vec![Arch::HOST],
        out: Some(out.clone()),
        ..Arguments::default()
    })?;

    let probe = prefix.join(".weave-install");
    let is_writable = fs::create_dir_all(&probe)
        .and_then(|()| fs::remove_dir(&probe))
        .is_ok();
    let mut shell = if is_writable {
        Command::new("sh")
    } else {
        as_root("sh")?
    };

    run_command(
        shell
            .arg(out.join("install.sh"))
            .arg("--prefix")
            .arg(prefix),
    )
}
