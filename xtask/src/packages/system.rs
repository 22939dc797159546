//! The Linux distribution of this machine, and its names for Debian's packages.

use std::fs;

use super::Program;
use crate::shell::{find, output_of};

/// Names of one Debian package elsewhere. `None` means that no package has its files at the paths
/// that xtask expects.
struct PackageNames {
    debian: &'static str,
    fedora: Option<&'static str>,
    arch: Option<&'static str>,
}

impl PackageNames {
    const fn new(
        debian: &'static str,
        fedora: Option<&'static str>,
        arch: Option<&'static str>,
    ) -> Self {
        Self {
            debian,
            fedora,
            arch,
        }
    }
}

/// Packages that Fedora or Arch Linux don't call as Debian does.
#[rustfmt::skip]
const OTHER_NAMES: &[PackageNames] = &[
    PackageNames::new("bind9-dnsutils", Some("bind-utils"), Some("bind")),
    PackageNames::new("bpftool", Some("bpftool"), Some("bpf")),
    PackageNames::new("busybox-static", Some("busybox"), Some("busybox")),
    PackageNames::new("conntrack", Some("conntrack-tools"), Some("conntrack-tools")),
    PackageNames::new("containernetworking-plugins", None, None),
    PackageNames::new("dmsetup", Some("device-mapper"), Some("device-mapper")),
    PackageNames::new("dnsmasq-base", Some("dnsmasq"), Some("dnsmasq")),
    PackageNames::new("dnsperf", Some("dnsperf"), None),
    PackageNames::new("docker-cli", Some("docker-cli"), Some("docker")),
    PackageNames::new("docker.io", Some("moby-engine"), Some("docker")),
    PackageNames::new("debian-archive-keyring", Some("debian-keyring"), Some("debian-archive-keyring")),
    PackageNames::new("dpkg-dev", Some("dpkg-dev"), Some("dpkg")),
    PackageNames::new("g++", Some("gcc-c++"), Some("gcc")),
    PackageNames::new("gcc-aarch64-linux-gnu", Some("gcc-aarch64-linux-gnu"), Some("aarch64-linux-gnu-gcc")),
    PackageNames::new("gcc-x86-64-linux-gnu", Some("gcc-x86_64-linux-gnu"), None),
    PackageNames::new("golang-github-appc-cni-dev", None, None),
    PackageNames::new("golang-github-weaveworks-mesh-dev", None, None),
    PackageNames::new("golang-go", Some("golang"), Some("go")),
    PackageNames::new("iproute2", Some("iproute iproute-tc"), Some("iproute2")),
    PackageNames::new("iptables", Some("iptables-nft"), Some("iptables")),
    PackageNames::new("iputils-ping", Some("iputils"), Some("iputils")),
    PackageNames::new("libc6-dev", Some("glibc-static"), Some("glibc")),
    PackageNames::new("libc6-dev-amd64-cross", None, None),
    PackageNames::new("libc6-dev-arm64-cross", None, None),
    PackageNames::new("lintian", None, None),
    PackageNames::new("mmdebstrap", None, None),
    PackageNames::new("musl-tools", Some("musl-gcc"), Some("musl")),
    PackageNames::new("openssh-client", Some("openssh-clients"), Some("openssh")),
    PackageNames::new("procps", Some("procps-ng"), Some("procps-ng")),
    PackageNames::new("python3-docker", None, None),
    PackageNames::new("python3-venv", None, None),
    PackageNames::new("redis-server", Some("valkey-compat-redis"), Some("valkey")),
    PackageNames::new("rpm", Some("rpm-build"), Some("rpm-tools")),
    PackageNames::new("wrk", None, None),
    PackageNames::new("xz-utils", Some("xz"), Some("xz")),
];

/// Family of Linux distributions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum LinuxDistribution {
    /// Debian, or another system with apt.
    Debian {
        /// Whether Docker's client has a package of its own, as it has since Debian 13.
        has_docker_cli: bool,
    },
    Ubuntu {
        /// Release of the running kernel, whose tools include `bpftool`.
        kernel: String,
    },
    Fedora,
    Arch,
    Unknown,
}

impl LinuxDistribution {
    /// Returns the family of this machine.
    pub(super) fn detect() -> Self {
        let os_release = fs::read_to_string("/etc/os-release").unwrap_or_default();
        let kernel = output_of("uname", &["-r"]).unwrap_or_default();

        match Self::from_os_release(&os_release, kernel) {
            system if system.has_apt() && find("apt-get").is_none() => Self::Unknown,
            system => system,
        }
    }

    /// Parses the text of os-release(5). A derived distribution names its ancestors in `ID_LIKE`,
    /// the closest first.
    fn from_os_release(text: &str, kernel: String) -> Self {
        let families = field(text, "ID")
            .split(' ')
            .chain(field(text, "ID_LIKE").split(' '));

        for family in families {
            match family {
                "debian" => {
                    // The testing and unstable suites have no version.
                    let version = field(text, "VERSION_ID").parse().unwrap_or(u32::MAX);
                    let has_docker_cli = version >= 13;
                    return Self::Debian { has_docker_cli };
                }
                "ubuntu" => return Self::Ubuntu { kernel },
                "fedora" => return Self::Fedora,
                "arch" => return Self::Arch,
                _ => {}
            }
        }

        Self::Unknown
    }

    /// Returns whether xtask can install packages here.
    pub(super) fn has_apt(&self) -> bool {
        matches!(self, Self::Debian { .. } | Self::Ubuntu { .. })
    }

    /// Returns this system's packages for some programs, sorted. Programs without a known package
    /// are left out.
    pub(super) fn packages(&self, programs: &[Program]) -> Vec<String> {
        let mut packages: Vec<String> = programs
            .iter()
            .filter_map(|program| self.package_name(program.package))
            .collect();
        packages.sort();
        packages.dedup();
        packages
    }

    fn package_name(&self, debian: &str) -> Option<String> {
        let other_names = OTHER_NAMES.iter().find(|names| names.debian == debian);

        let name = match (self, debian) {
            (Self::Ubuntu { kernel }, "bpftool") => return Some(format!("linux-tools-{kernel}")),
            (
                Self::Ubuntu { .. }
                | Self::Debian {
                    has_docker_cli: false,
                },
                "docker-cli",
            ) => "docker.io",
            (Self::Ubuntu { .. } | Self::Debian { .. }, _) => debian,
            (Self::Fedora, _) => other_names.map_or(Some(debian), |names| names.fedora)?,
            (Self::Arch, _) => other_names.map_or(Some(debian), |names| names.arch)?,
            (Self::Unknown, _) => return None,
        };
        Some(name.to_owned())
    }

    /// Returns the instructions for a user who has to install missing programs by hand.
    pub(super) fn advice(&self, missing: &[Program]) -> String {
        let installer = match self {
            Self::Debian { .. } | Self::Ubuntu { .. } => {
                "apt-get update && apt-get install --no-install-recommends"
            }
            Self::Fedora => "dnf install",
            Self::Arch => "pacman -S --needed",
            Self::Unknown => "",
        };
        let mut lines = vec!["some programs are missing.".to_owned()];

        let packages = self.packages(missing);
        if !packages.is_empty() {
            lines.push(format!("Run as root: {installer} {}", packages.join(" ")));
        }

        for Program { name, package } in missing {
            if self.package_name(package).is_none() {
                lines.push(format!(
                    "Provide {name}, which Debian has in the package {package}."
                ));
            }
        }

        lines.join("\n  ")
    }
}

/// Returns the value of a variable in os-release(5); empty if there is none.
fn field<'a>(text: &'a str, name: &str) -> &'a str {
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    value.unwrap_or_default().trim_matches('"')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_programs_are_named_in_the_terms_of_each_system() {
        let missing = [
            Program::new("bpftool", "bpftool"),
            Program::new("docker", "docker-cli"),
            Program::new("libc.a", "libc6-dev"),
            Program::new("nft", "nftables"),
        ];

        for (os_release, expected) in [
            (
                "ID=debian\nVERSION_ID=\"12\"",
                "recommends bpftool docker.io libc6-dev nftables",
            ),
            (
                "ID=debian\nVERSION_ID=\"13\"",
                "recommends bpftool docker-cli libc6-dev nftables",
            ),
            (
                "ID=pop\nID_LIKE=\"ubuntu debian\"",
                "docker.io libc6-dev linux-tools-6.8.0-1 nftables",
            ),
            (
                "ID=fedora",
                "dnf install bpftool docker-cli glibc-static nftables",
            ),
            (
                "ID=manjaro\nID_LIKE=arch",
                "pacman -S --needed bpf docker glibc nftables",
            ),
            (
                "ID=gentoo",
                "Provide nft, which Debian has in the package nftables.",
            ),
        ] {
            let advice = LinuxDistribution::from_os_release(os_release, "6.8.0-1".to_owned())
                .advice(&missing);
            assert!(advice.ends_with(expected), "{os_release}: {advice}");
        }
    }
}
