//! Requirements of tests, which are the only reasons to skip one.
//!
//! A test declares them as `#[ignore = "needs root, ESP"]`. Plain `cargo test` then reports it as
//! ignored, and `cargo xtask test` runs it where they are met. A test never skips itself, because
//! it would count as passed.

use std::collections::BTreeSet;
use std::fmt;

use anyhow::{Context as _, Result};

use super::tools::{bundle, cargo_install, docker, previous};
use crate::shell::target;
use crate::vm::{quote, servers};

/// Something that a machine may lack even after `cargo xtask test` has installed its packages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Requirement {
    Root,
    /// Implied by root in the packages whose tests load BPF programs.
    Bpf,
    Esp,
    Netkit,
    OpenVswitch,
    Ipvs,
    /// The virtual machine with Linux 6.12, for limits that differ from kernel to kernel.
    ReferenceKernel,
    Kubernetes,
    Helm,
    Cnitool,
    Compose2,
    OtherComposes,
    Docker28,
    Dpkg,
    LegacyIptables,
    MeshLibrary,
    Podman4,
    Promtool,
    ProvisioningTools,
    Schemathesis,
    ServerPrograms,
    Traefik,
    WholeMachines,
    PreviousRelease,
    CargoInstallation,
}

impl Requirement {
    const ALL: [Self; 25] = [
        Self::Root,
        Self::Bpf,
        Self::Esp,
        Self::Netkit,
        Self::OpenVswitch,
        Self::Ipvs,
        Self::ReferenceKernel,
        Self::Kubernetes,
        Self::Helm,
        Self::Cnitool,
        Self::Compose2,
        Self::OtherComposes,
        Self::Docker28,
        Self::Dpkg,
        Self::LegacyIptables,
        Self::MeshLibrary,
        Self::Podman4,
        Self::Promtool,
        Self::ProvisioningTools,
        Self::Schemathesis,
        Self::ServerPrograms,
        Self::Traefik,
        Self::WholeMachines,
        Self::PreviousRelease,
        Self::CargoInstallation,
    ];

    /// Parses the text of an `ignore` attribute.
    ///
    /// # Errors
    /// If it gives any other reason than a list of requirements.
    pub fn parse_list(reason: &str) -> Result<BTreeSet<Self>> {
        let names = reason.strip_prefix("needs ").unwrap_or_default();
        let parsed: Option<_> = names.split(", ").map(Self::from_name).collect();

        parsed.with_context(|| {
            let known = Self::ALL.map(Self::name).join(", ");
            format!(
                "{reason:?} is no reason to ignore a test: write \"needs\" and some of: {known}"
            )
        })
    }

    fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|known| known.name() == name)
    }

    fn name(self) -> &'static str {
        match self {
            Self::Root => "root",
            Self::Bpf => "BPF",
            Self::Esp => "ESP",
            Self::Netkit => "netkit",
            Self::OpenVswitch => "Open vSwitch",
            Self::Ipvs => "IPVS",
            Self::ReferenceKernel => "the reference kernel",
            Self::Kubernetes => "Kubernetes",
            Self::Helm => "Helm",
            Self::Cnitool => "cnitool",
            Self::Compose2 => "Compose 2",
            Self::OtherComposes => "other versions of Compose",
            Self::Docker28 => "Docker 28",
            Self::Dpkg => "dpkg",
            Self::LegacyIptables => "iptables-legacy",
            Self::MeshLibrary => "Weave Net's mesh library",
            Self::Podman4 => "podman 4",
            Self::Promtool => "promtool",
            Self::ProvisioningTools => "provisioning tools",
            Self::Schemathesis => "schemathesis",
            Self::ServerPrograms => "server programs",
            Self::Traefik => "Traefik",
            Self::WholeMachines => "whole machines",
            Self::PreviousRelease => "the previous release",
            Self::CargoInstallation => "cargo install",
        }
    }

    /// Returns whether this is a feature of the kernel. Virtual machines run such tests.
    pub fn is_datapath(self) -> bool {
        matches!(self, Self::Esp | Self::Netkit | Self::OpenVswitch)
    }

    /// Returns whether even a strict run may skip tests for lack of this: it depends on the kernel,
    /// the engine, or a long build that has its own stage. The setup should have provided anything else.
    pub fn may_be_missing(self) -> bool {
        let depends_on_kernel = self.is_datapath()
            || matches!(
                self,
                Self::Ipvs | Self::ReferenceKernel | Self::LegacyIptables
            );
        depends_on_kernel || self == Self::Docker28 || self.build().is_some()
    }

    /// Returns the long build that meets this requirement. Its tests run only by name, each as a
    /// stage of `qualify`.
    pub fn build(self) -> Option<fn() -> Result<()>> {
        match self {
            Self::WholeMachines => Some(servers::prepare),
            Self::PreviousRelease => Some(previous::build),
            Self::CargoInstallation => Some(cargo_install::run),
            _ => None,
        }
    }

    /// Returns whether the probe has to run as root.
    pub fn needs_root(self) -> bool {
        self != Self::Promtool
    }

    /// Returns a shell command that succeeds if the requirement is met. It changes nothing on the
    /// machine, and does not use weave's own probes, which are under test.
    pub fn probe(self) -> String {
        let script = match self {
            Self::Root => "true",
            Self::Bpf => {
                "unshare --mount sh -c 'mount -t bpf bpf /sys/fs/bpf && bpftool map create /sys/fs/bpf/probe type lpm_trie key 8 value 4 entries 1 flags 1 name probe'"
            }
            Self::Esp => {
                "ip xfrm state add src 192.0.2.1 dst 192.0.2.2 proto esp spi 256 aead 'rfc4106(gcm(aes))' twenty-bytes-of-key. 128"
            }
            // netkit exists since Linux 6.7, but works as a bridge port only since 6.10.
            Self::Netkit => r"ip link add probe type netkit && ! uname -r | grep '^6\.[789]\.'",
            Self::OpenVswitch => "genl ctrl get name ovs_datapath",
            Self::Ipvs => "test -e /proc/net/ip_vs && ip link add probe type dummy",
            Self::ReferenceKernel => "false",
            Self::Kubernetes => &exists_in_target("kubernetes"),
            Self::Helm => &exists_in_target("kubernetes/helm"),
            Self::Cnitool => &exists_in_target("tools/cnitool"),
            Self::Compose2 => &docker::PLUGINS.map(exists_in_target).join(" && "),
            Self::OtherComposes => &docker::OTHER_COMPOSES
                .map(|version| exists_in_target(&docker::other_compose(version)))
                .join(" && "),
            Self::ProvisioningTools => &exists_in_target(bundle::PROVISIONING.path),
            Self::ServerPrograms => &exists_in_target(bundle::SERVERS.path),
            Self::Schemathesis => &exists_in_target("tools/schemathesis/bin/schemathesis"),
            Self::Traefik => &exists_in_target("tools/traefik/bin/traefik"),
            Self::WholeMachines => &exists_in_target(servers::DIRECTORY),
            Self::PreviousRelease => &exists_in_target(previous::PACKAGE),
            Self::CargoInstallation => &exists_in_target(cargo_install::PROGRAM),
            Self::Docker28 => &format!(
                r"{} --version | grep -E 'version (2[89]|[3-9].)\.'",
                quote(&docker::selected_engine().to_string_lossy())
            ),
            Self::Dpkg => "test -e /var/lib/dpkg/status",
            Self::LegacyIptables => "iptables-legacy -t nat -S && ip6tables-legacy -t nat -S",
            Self::MeshLibrary => {
                "go version && test -d /usr/share/gocode/src/github.com/weaveworks/mesh"
            }
            Self::Podman4 => r"podman --version | grep 'version 4\.'",
            Self::Promtool => "promtool --version",
        };

        let isolation = if self.needs_root() {
            "unshare --net "
        } else {
            ""
        };
        format!("{isolation}sh -c {} >/dev/null 2>&1", quote(script))
    }

    fn advice(self) -> &'static str {
        match self {
            Self::Root => "run as root, or as a user who may use sudo",
            Self::Bpf => "run outside a container, on a kernel with CONFIG_BPF_SYSCALL",
            Self::Esp | Self::Netkit | Self::OpenVswitch => {
                "cargo xtask test --kernel 6.12 datapaths"
            }
            Self::ReferenceKernel => "cargo xtask test --kernel 6.12 esp-and-verifier",
            Self::Ipvs => "cargo xtask test --kernel 6.12 ipvs",
            Self::Kubernetes => "cargo xtask test kubernetes",
            Self::Helm => "cargo xtask setup --kubernetes=conda-forge",
            Self::Schemathesis => "run the tests with access to PyPI",
            Self::Traefik | Self::OtherComposes => "install micromamba",
            Self::WholeMachines => "cargo xtask qualify debian-12 debian-13",
            Self::PreviousRelease => "cargo xtask test rolling_upgrade",
            Self::CargoInstallation => "cargo xtask qualify cargo-install",
            Self::Compose2 => "install Docker's plugins Compose and buildx",
            Self::Docker28 => "set WEAVE_LAB_DOCKER=forky",
            Self::Promtool => "install Prometheus",
            Self::LegacyIptables => "use a kernel with CONFIG_IP_NF_IPTABLES_LEGACY",
            Self::Cnitool
            | Self::Dpkg
            | Self::MeshLibrary
            | Self::Podman4
            | Self::ProvisioningTools
            | Self::ServerPrograms => "run the tests on Debian 12",
        }
    }
}

/// Returns a shell command that succeeds if the target directory has this path.
fn exists_in_target(path: &str) -> String {
    format!("test -e {}", quote(&target().join(path).to_string_lossy()))
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.name(), self.advice())
    }
}

#[cfg(test)]
mod tests {
    use super::Requirement;

    #[test]
    fn only_requirements_are_reasons_to_ignore_a_test() {
        let parsed = Requirement::parse_list("needs root, Open vSwitch").ok();
        assert_eq!(
            parsed,
            Some([Requirement::Root, Requirement::OpenVswitch].into())
        );
        for reason in ["", "flaky", "root", "needs ", "needs root, luck"] {
            assert!(Requirement::parse_list(reason).is_err(), "{reason}");
        }
    }
}
