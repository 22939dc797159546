//! The stages of `cargo xtask qualify`, in the order in which they run.

use crate::test::tools::docker::{CONTAINERD_STORE_VARIABLE, ENGINE_VARIABLE};
use crate::test::tools::previous;
use crate::test::{RELEASE_VARIABLE, Tier};

// Docker engines, by the Debian suites that have them.
const DOCKER_20: (&str, &str) = (ENGINE_VARIABLE, "bookworm");
const DOCKER_26: (&str, &str) = (ENGINE_VARIABLE, "trixie");
const DOCKER_28: (&str, &str) = (ENGINE_VARIABLE, "forky");
/// The image store that new installations of Docker 29 have.
const CONTAINERD_STORE: (&str, &str) = (CONTAINERD_STORE_VARIABLE, "1");

/// Tests the program that users get. Unlike a development build, it is static and optimised, and
/// has no code for tests.
const RELEASE: (&str, &str) = (RELEASE_VARIABLE, "1");

/// Commands that run all tests below the release tier.
const THREE_TIERS: &[&str] = &[
    "test --allow-flaky",
    "test --tier gate --allow-flaky",
    "test --tier nightly --allow-flaky",
];

/// Part of a run, with a result of its own.
pub struct QualifyStage {
    pub name: &'static str,
    pub tier: Tier,
    /// Arguments of `cargo xtask` for each command, separated by spaces.
    pub commands: &'static [&'static str],
    pub environment: &'static [(&'static str, &'static str)],
    /// Whether the next stages start at once. Their tests often wait, and leave time for this one.
    pub runs_beside_next: bool,
}

impl QualifyStage {
    const fn new(name: &'static str, tier: Tier, commands: &'static [&'static str]) -> Self {
        Self {
            name,
            tier,
            commands,
            environment: &[DOCKER_28],
            runs_beside_next: false,
        }
    }

    /// Returns whether `name` is that of this stage or of its tier.
    pub fn is_selected_by(&self, name: &str) -> bool {
        self.name == name || self.tier.to_string() == name
    }

    const fn with(mut self, environment: &'static [(&'static str, &'static str)]) -> Self {
        self.environment = environment;
        self
    }

    const fn beside_next(mut self) -> Self {
        self.runs_beside_next = true;
        self
    }
}

#[rustfmt::skip]
pub const STAGES: &[QualifyStage] = &[
    QualifyStage::new("readme-tests", Tier::Gate, &["test --allow-flaky"]),
    QualifyStage::new("lint", Tier::Gate, &["lint"]).beside_next(),
    QualifyStage::new("esp-and-verifier", Tier::Gate, &["test --kernel 6.12 esp-and-verifier --allow-flaky"]).beside_next(),
    QualifyStage::new("gate-tests", Tier::Gate, &["test --tier gate --allow-flaky"]),

    QualifyStage::new("nightly-tests", Tier::Nightly, &["test --tier nightly --allow-flaky"]).with(&[DOCKER_28, CONTAINERD_STORE]),
    QualifyStage::new("upgrade", Tier::Nightly, &["test rolling_upgrade"]),
    QualifyStage::new("upgrade-from-first", Tier::Nightly, &["test rolling_upgrade"]).with(&[(previous::VARIABLE, previous::FORMATS[0])]),
    // This runs alone, because an emulated Kubernetes cluster can miss its time limit beside other tests.
    QualifyStage::new("ipvs-on-6.12", Tier::Nightly, &["test --kernel 6.12 ipvs"]),
    QualifyStage::new("start-on-docker-20", Tier::Nightly, &["test container-start --allow-flaky"]).with(&[DOCKER_20]),
    QualifyStage::new("smoke-on-5.10", Tier::Nightly, &["test --kernel 5.10 smoke --allow-flaky"]).beside_next(),
    QualifyStage::new("datapaths-on-6.12", Tier::Nightly, &["test --kernel 6.12 core-datapaths --allow-flaky"]),

    QualifyStage::new("long-tests", Tier::Release, &["test --tier release --allow-flaky"]),
    QualifyStage::new("cargo-install", Tier::Release, &["test cargo_install"]),
    QualifyStage::new("debian-12", Tier::Release, &["test servers::debian_12"]),
    QualifyStage::new("debian-13", Tier::Release, &["test servers::debian_13"]),
    QualifyStage::new("docker-20", Tier::Release, THREE_TIERS).with(&[DOCKER_20, RELEASE]),
    QualifyStage::new("docker-26", Tier::Release, THREE_TIERS).with(&[DOCKER_26, RELEASE]),
    QualifyStage::new("linux-5.10", Tier::Release, &["test --kernel 5.10 bpf_programs", "test --kernel 5.10 datapaths --allow-flaky"]).with(&[DOCKER_28, RELEASE]),
    QualifyStage::new("linux-6.1", Tier::Release, &["test --kernel 6.1 bpf_programs", "test --kernel 6.1 datapaths --allow-flaky"]).with(&[DOCKER_28, RELEASE]),
    QualifyStage::new("linux-6.12", Tier::Release, &["test --kernel 6.12 bpf_programs", "test --kernel 6.12 datapaths --allow-flaky"]).with(&[DOCKER_28, RELEASE]),
    QualifyStage::new("linux-newest", Tier::Release, &["test --kernel newest bpf_programs", "test --kernel newest datapaths --allow-flaky"]).with(&[DOCKER_28, RELEASE]),
    QualifyStage::new("two-machines", Tier::Release, &["test --kernel 6.1 two_machines"]).with(&[RELEASE]),
    QualifyStage::new("arm64", Tier::Release, &["test --kernel 6.1 --arch arm64 smoke --allow-flaky"]).with(&[RELEASE]),
    QualifyStage::new("netpol", Tier::Release, &["judge netpol"]),
    QualifyStage::new("fuzz", Tier::Release, &["fuzz"]),
    QualifyStage::new("compose-seeds", Tier::Release, &["test networks::oracle"]).with(&[DOCKER_28, RELEASE, ("WEAVE_COMPOSE_SEEDS", "1-24")]),
    QualifyStage::new("reachability-seeds", Tier::Release, &["soak --only reachability"]),
    QualifyStage::new("simulator-seeds", Tier::Release, &["soak --only sim"]),
    QualifyStage::new("soak-traffic", Tier::Release, &["soak --only sleeve", "soak --only policy"]),
    QualifyStage::new("soak-faults", Tier::Release, &["soak --only chaos", "soak --only packaged", "soak --hostile"]),
    QualifyStage::new("soak-steady", Tier::Release, &["soak --only steady --minutes 60"]),
    QualifyStage::new("dist", Tier::Release, &["dist"]),
];
