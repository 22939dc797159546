//! Finds a compiler that can build for BPF: one whose sysroot has the source of `core`.
//!
//! The target has no prebuilt `core`, so the build compiles it too (`-Z build-std`). Compiler and
//! source must have the same version, or `core` does not compile.

use std::env;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, bail};

use crate::shell::{find, output_of, remove_cargo_env, target};

/// Version of the compiler that builds the BPF programs of a release. Verifiers judge the generated
/// code, so the table in docs/development.md holds for this version only.
pub const PINNED_RUSTC: &str = "1.100.1";
/// Version of bpf-linker that `setup` installs.
pub const BPF_LINKER_VERSION: &str = "0.13.0";

/// Versions of LLVM with which that bpf-linker can be built.
const LINKER_LLVM: RangeInclusive<u32> = 21..=23;
/// Arguments with which rustup installs the pinned compiler. The default toolchain stays as it is.
pub const INSTALL_PINNED: [&str; 5] = [
    "toolchain",
    "install",
    PINNED_RUSTC,
    "--profile=minimal",
    "--component=rust-src",
];

fn missing_compiler() -> String {
    format!(
        "the BPF programs need a Rust compiler with its library's source, and with LLVM {} to {}. Run `rustup component add rust-src`, or for another version `rustup {}`",
        LINKER_LLVM.start(),
        LINKER_LLVM.end(),
        INSTALL_PINNED.join(" ")
    )
}

/// Compiler that can build for BPF.
#[derive(Debug, Clone)]
pub struct Compiler {
    /// Path of the compiler itself, not of a rustup proxy.
    pub rustc: PathBuf,
    /// Output of `--print sysroot`.
    pub sysroot: PathBuf,
    /// First line of the version output.
    pub version: String,
    /// Host triple.
    pub host: String,
    /// Major version of the compiler's LLVM; bpf-linker must use the same.
    pub llvm: u32,
}

impl Compiler {
    /// Returns `$EBPF_RUSTC` if set, else the pinned compiler, else any usable one of rustup, the
    /// `PATH` and Debian.
    pub fn find() -> Result<Self> {
        if let Some(wanted) = env::var_os("EBPF_RUSTC") {
            let wanted = Path::new(&wanted);
            return Self::inspect(wanted).with_context(|| {
                format!(
                    "EBPF_RUSTC={} is unusable: {}",
                    wanted.display(),
                    missing_compiler()
                )
            });
        }

        let toolchains = [PINNED_RUSTC, "stable", "nightly"];
        toolchains
            .into_iter()
            .filter_map(installed_rustc)
            .chain(["rustc".to_owned(), "/usr/bin/rustc".to_owned()])
            .filter_map(|rustc| Self::inspect(Path::new(&rustc)))
            .filter(|compiler| LINKER_LLVM.contains(&compiler.llvm))
            .min_by_key(|compiler| !compiler.is_pinned())
            .with_context(missing_compiler)
    }

    /// Returns whether this compiler has the version [`PINNED_RUSTC`].
    pub fn is_pinned(&self) -> bool {
        self.version.split(' ').nth(1) == Some(PINNED_RUSTC)
    }

    fn inspect(rustc: &Path) -> Option<Self> {
        let sysroot = PathBuf::from(output_of(rustc, &["--print", "sysroot"])?);
        if !sysroot
            .join("lib/rustlib/src/rust/library/Cargo.lock")
            .is_file()
        {
            return None;
        }

        let verbose = output_of(rustc, &["-vV"])?;
        let (version, host, llvm) = parse_version(&verbose)?;
        let own = sysroot.join("bin/rustc");
        let rustc = if own.is_file() {
            own
        } else {
            find(rustc.to_str()?).unwrap_or_else(|| rustc.to_owned())
        };

        Some(Self {
            rustc,
            sysroot,
            version,
            host,
            llvm,
        })
    }

    /// Returns the directory of the standard library's source, and also its canonical path if
    /// symbolic links make that differ.
    pub fn source(&self) -> Vec<PathBuf> {
        let path = self.sysroot.join("lib/rustlib/src/rust");
        let real = path.canonicalize().ok().filter(|real| *real != path);
        std::iter::once(path).chain(real).collect()
    }

    /// Returns the cargo of the same toolchain, or else the one that started this program.
    pub fn cargo(&self) -> Command {
        let own = self.sysroot.join("bin/cargo");
        let program = if own.is_file() {
            own.into_os_string()
        } else {
            env::var_os("CARGO").unwrap_or_else(|| "cargo".into())
        };

        let mut command = Command::new(program);
        remove_cargo_env(&mut command);
        command
    }

    /// Returns the LLVM library to which this compiler is linked.
    pub fn llvm_library(&self) -> Result<PathBuf> {
        let libraries = output_of(
            "ldd",
            &[self
                .rustc
                .to_str()
                .context("the path of rustc is not UTF-8")?],
        )
        .unwrap_or_default();
        let line = libraries
            .lines()
            .find(|line| line.trim_start().starts_with("libLLVM"));
        let path = line
            .and_then(|line| line.split_whitespace().nth(2))
            .map(PathBuf::from);

        match path {
            Some(path) => Ok(path.canonicalize()?),
            None => bail!(
                "{} is not linked to a shared LLVM, so bpf-linker cannot use the same; set BPF_LINKER to a bpf-linker for LLVM {}",
                self.rustc.display(),
                self.llvm
            ),
        }
    }
}

/// Returns the path of a toolchain's compiler. By default, rustup would silently download a
/// toolchain that is missing.
fn installed_rustc(toolchain: &str) -> Option<String> {
    let which = [
        "RUSTUP_AUTO_INSTALL=0",
        "rustup",
        "which",
        "--toolchain",
        toolchain,
        "rustc",
    ];
    output_of("env", &which)
}

fn parse_version(verbose: &str) -> Option<(String, String, u32)> {
    let version = verbose.lines().next()?;
    let host = version_field(verbose, "host:")?;
    let llvm = version_field(verbose, "LLVM version:")?
        .split('.')
        .next()?
        .parse()
        .ok()?;
    Some((version.to_owned(), host.to_owned(), llvm))
}

/// Returns the value of the line that begins with `name` in the output of `rustc -vV`.
fn version_field<'a>(verbose: &'a str, name: &str) -> Option<&'a str> {
    verbose
        .lines()
        .find_map(|line| line.strip_prefix(name))
        .map(str::trim)
}

/// Returns the directory of the bpf-linker that `setup` installs for this LLVM.
pub fn linker_root(llvm: u32) -> PathBuf {
    target().join(format!("tools/bpf-linker-{BPF_LINKER_VERSION}-llvm-{llvm}"))
}

/// Returns the bpf-linker for this LLVM: `$BPF_LINKER`, or the one that `setup` installed. A linker
/// that does not start is ignored: an update of the toolchain may have removed its LLVM.
pub fn linker(llvm: u32) -> Option<PathBuf> {
    let path = env::var_os("BPF_LINKER")
        .map_or_else(|| linker_root(llvm).join("bin/bpf-linker"), PathBuf::from);
    output_of(&path, &["--version"]).map(|_| path)
}

/// Returns a command that strips BPF objects, from rustc or LLVM, if one is installed.
pub fn objcopy(compiler: &Compiler) -> Option<Command> {
    let default = output_of("rustc", &["--print", "sysroot"]).map(PathBuf::from);
    for sysroot in std::iter::once(compiler.sysroot.clone()).chain(default) {
        let program = sysroot
            .join("lib/rustlib")
            .join(&compiler.host)
            .join("bin/rust-objcopy");
        if program.is_file() {
            let mut command = Command::new(program);
            remove_cargo_env(&mut command).env("LD_LIBRARY_PATH", sysroot.join("lib"));
            return Some(command);
        }
    }

    let mut names = vec!["llvm-objcopy".to_owned()];
    names.extend(
        (14..=compiler.llvm)
            .rev()
            .map(|version| format!("llvm-objcopy-{version}")),
    );
    names.iter().find_map(|name| find(name)).map(Command::new)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::parse_version;

    #[test]
    fn version_of_debian() {
        let text = "rustc 1.96.0 (ac68faa20 2026-05-25) (built from a source tarball)\nbinary: rustc\n\
                    host: x86_64-unknown-linux-gnu\nrelease: 1.96.0\nLLVM version: 22.1.8\n";
        let (version, host, llvm) = parse_version(text).unwrap();
        assert!(version.starts_with("rustc 1.96.0"));
        assert_eq!((host.as_str(), llvm), ("x86_64-unknown-linux-gnu", 22));
        assert!(parse_version("rustc 1.96.0\n").is_none());
    }
}
