//! Files from which a virtual machine boots: kernel, modules, initial RAM disk, root file system,
//! and qemu itself.
//!
//! A `Guest` holds the paths of these files for one `Kernel` and architecture. They come from
//! Debian's packages, which are unpacked below `target/kernels` on first use.

use std::fmt;
use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use clap::ValueEnum;

use super::arch::{Arch, write_name};
use super::debian::{DebianArchive, KEYRING, host_release};
use crate::packages::{self, Program};
use crate::setup;
use crate::shell::{find, output_of, run, target};

/// Programs that prepare a machine.
const TOOLS: [Program; 4] = [
    Program::new("depmod", "kmod"),
    Program::new("cpio", "cpio"),
    Program::new("xz", "xz-utils"),
    Program::new(KEYRING, "debian-archive-keyring"),
];
/// Modules that are loaded before the root file system is mounted.
const BOOT_MODULES: [&str; 5] = [
    "virtio_pci",
    "virtio_console",
    "9pnet_virtio",
    "9p",
    "overlay",
];
/// Large groups of modules for hardware that the machines do not have.
#[rustfmt::skip]
const UNUSED_MODULES: [&str; 9] = [
    "sound", "drivers/gpu", "drivers/media", "drivers/scsi", "drivers/infiniband", "drivers/usb", "drivers/iio",
    "net/wireless", "net/ethernet",
];
/// Packages of a machine with another architecture, in addition to those of the lab.
const BASE_SYSTEM: [&str; 7] = [
    "dash",
    "coreutils",
    "grep",
    "sed",
    "kmod",
    "mount",
    "netbase",
];

/// Kernel of a Debian release.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Kernel {
    #[value(name = "5.10")]
    Bullseye,
    #[value(name = "6.1")]
    Bookworm,
    #[value(name = "6.12")]
    Trixie,
    Newest,
}

impl Kernel {
    /// Returns whether netkit works as a bridge port, which it does since Linux 6.10.
    pub fn has_netkit(self) -> bool {
        matches!(self, Self::Trixie | Self::Newest)
    }

    fn suites(self) -> &'static [&'static str] {
        match self {
            Self::Bullseye => &["bullseye", "bullseye-security"],
            Self::Bookworm => &["bookworm"],
            Self::Trixie => &["trixie"],
            Self::Newest => &["trixie", "trixie-backports"],
        }
    }
}

impl fmt::Display for Kernel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_name(self, f)
    }
}

/// Everything that is needed to boot a machine.
pub struct Guest {
    pub arch: Arch,
    /// Version of the kernel, as `uname -r` prints it.
    pub release: String,
    /// Directory with the unpacked kernel.
    pub(super) kernel: PathBuf,
    /// Directory that the machine sees as `/`.
    pub(super) root: PathBuf,
}

impl Guest {
    /// Downloads the parts that are missing.
    ///
    /// # Errors
    /// If no mirror has the packages.
    pub fn prepare(kernel: Kernel, arch: Arch) -> Result<Self> {
        packages::install(&TOOLS)?;
        let kernel = cached(&format!("linux-{kernel}-{arch}"), |to| {
            unpack_kernel(to, kernel, arch)
        })?;
        let root = if arch == Arch::HOST {
            PathBuf::from("/")
        } else {
            cached(&format!("root-{arch}"), |to| unpack_root(to, arch))?
        };

        Ok(Self {
            arch,
            release: release(&kernel)?,
            kernel,
            root,
        })
    }

    /// Returns the path of the kernel's image.
    pub(super) fn image(&self) -> PathBuf {
        let in_boot = self.kernel.join(format!("boot/vmlinuz-{}", self.release));
        if in_boot.exists() {
            in_boot
        } else {
            self.kernel
                .join(format!("lib/modules/{}/vmlinuz", self.release))
        }
    }

    /// Writes the initial RAM disk into an empty directory, and returns its path. `variables` are
    /// shell assignments for `init.sh`.
    pub(super) fn ram_disk(&self, directory: &Path, variables: &str) -> Result<PathBuf> {
        let files = directory.join("files");
        fs::create_dir_all(&files)?;
        fs::copy(self.kernel.join("bin/busybox"), files.join("busybox"))?;
        fs::write(files.join("init"), include_str!("init.sh"))?;
        fs::write(files.join("variables"), variables)?;

        let kernel = self.kernel.to_string_lossy();
        let options = ["-d", &kernel, "-S", &self.release, "--show-depends", "-a"];
        let listed = output_of(
            find("modprobe").context("no modprobe")?,
            &[&options[..], &BOOT_MODULES].concat(),
        );
        let listed = listed
            .with_context(|| format!("Linux {} lacks one of {BOOT_MODULES:?}", self.release))?;

        let mut modules = Vec::new();
        for module in listed
            .lines()
            .filter_map(|line| line.trim().strip_prefix("insmod "))
        {
            if !modules.contains(&module) {
                let copy = File::create(files.join(format!("{:02}.ko", modules.len())))?;
                run(Command::new("xz").args(["-dcf", module]).stdout(copy))?;
                modules.push(module);
            }
        }

        let pack = "chmod +x init && ls | cpio --quiet -o -H newc > ../initrd";
        run(Command::new("sh").args(["-c", pack]).current_dir(&files))?;
        Ok(directory.join("initrd"))
    }
}

/// Returns a command for qemu. A missing qemu is unpacked instead of installed, because Debian's
/// package conflicts with other versions of `qemu-utils`.
pub(super) fn qemu(arch: Arch) -> Result<Command> {
    let program = format!("qemu-system-{}", arch.processor());
    if let Some(installed) = find(&program) {
        return Ok(Command::new(installed));
    }

    let package = match arch {
        Arch::Amd64 => "qemu-system-x86",
        Arch::Arm64 => "qemu-system-arm",
    };
    let directory = cached(package, |to| {
        let release = host_release().with_context(|| format!("install {program}"))?;
        let archive =
            DebianArchive::open(to, Arch::HOST, &[&release, &format!("{release}-security")])?;
        archive.download_with_dependencies(&[package], true)?;
        archive.unpack(to, &[])
    })?;

    let libraries = directory.join(format!("usr/lib/{}-linux-gnu", Arch::HOST.processor()));
    let mut command = Command::new(directory.join("usr/bin").join(program));
    command.env("QEMU_MODULE_DIR", libraries.join("qemu"));
    command.env("LD_LIBRARY_PATH", libraries);

    // Dependencies that this host has installed were not unpacked.
    for root in [directory.as_path(), Path::new("/")] {
        for firmware in ["usr/share/qemu", "usr/share/seabios"] {
            command.arg("-L").arg(root.join(firmware));
        }
    }

    Ok(command)
}

/// Unpacks `ovs-dpctl` below `target/kernels`, where the tests look for it. The package is not
/// installed, because that would start `ovs-vswitchd`.
///
/// # Errors
/// If no mirror has the packages.
pub fn unpack_open_vswitch() -> Result<()> {
    let unpacked = cached("openvswitch", |to| {
        let release = host_release().context("install ovs-dpctl")?;
        let archive =
            DebianArchive::open(to, Arch::HOST, &[&release, &format!("{release}-security")])?;
        archive.download_with_dependencies(&["openvswitch-switch"], true)?;
        archive.unpack(to, &["usr/share"])
    });
    unpacked.map(drop)
}

/// Returns a directory below `target/kernels`, which `fill` fills unless an earlier call has
/// succeeded.
pub(super) fn cached(name: &str, fill: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    let parent = target().join("kernels");
    fs::create_dir_all(&parent)?;
    let lock = File::create(parent.join(format!("{name}.lock")))?;
    lock.lock()?;

    let (directory, partial) = (parent.join(name), parent.join(format!("{name}.partial")));
    if !directory.exists() {
        println!("  downloading {name} from Debian, once");
        if partial.exists() {
            fs::remove_dir_all(&partial)?;
        }
        fill(&partial)?;
        fs::rename(&partial, &directory)?;
    }

    Ok(directory.canonicalize()?)
}

fn release(kernel: &Path) -> Result<String> {
    let entry = fs::read_dir(kernel.join("lib/modules"))?.next();
    Ok(entry
        .context("the kernel has no modules")??
        .file_name()
        .to_string_lossy()
        .into_owned())
}

fn unpack_kernel(to: &Path, kernel: Kernel, arch: Arch) -> Result<()> {
    let archive = DebianArchive::open(to, arch, kernel.suites())?;
    let backports = kernel
        .suites()
        .iter()
        .find(|suite| suite.ends_with("-backports"));
    let suite = backports
        .map(|suite| format!("/{suite}"))
        .unwrap_or_default();

    let mut packages = archive.dependencies(&format!("linux-image-{arch}{suite}"))?;
    // Image and modules are in one or several packages, which have the version in their names.
    packages.retain(|name| {
        name.starts_with("linux-") && name.contains('.') && !name.contains("unsigned")
    });
    packages.push("busybox-static".to_owned());

    archive.download(&packages)?;
    archive.unpack(to, &UNUSED_MODULES)?;

    run(Command::new(find("depmod").context("no depmod")?)
        .arg("-b")
        .arg(to)
        .arg(release(to)?))
}

fn unpack_root(to: &Path, arch: Arch) -> Result<()> {
    // The C library must be at least as new as that of the cross compiler.
    let release = host_release().unwrap_or_else(|| "stable".to_owned());
    let archive = DebianArchive::open(to, arch, &[&release])?;
    let lab = setup::PROGRAMS.map(|program| program.package);
    archive.download_with_dependencies(&[&BASE_SYSTEM[..], &lab].concat(), false)?;
    archive.unpack(to, &["usr/share/doc", "usr/share/locale"])?;

    // The installation scripts of the packages would create these.
    for name in [
        "iptables",
        "iptables-restore",
        "ip6tables",
        "ip6tables-restore",
    ] {
        symlink("xtables-nft-multi", to.join("usr/sbin").join(name))?;
    }

    let users = "root:x:0:0::/:/bin/sh\ntcpdump:x:100:100::/:/bin/false\n";
    fs::write(to.join("etc/passwd"), users)?;
    Ok(fs::write(to.join("etc/resolv.conf"), "")?)
}
