//! Pinned maps of network policy, which the fast path and the filters share.

use std::path::{Path, PathBuf};

use aya::EbpfLoader;
use aya::maps::{Array, MapData};
use weave_common::policy::{MAP_VERSION, Settings};

use crate::fastdp::maps;

pub(crate) const SETTINGS: &str = "POLICY";
pub(super) const PORTS: &str = "POLICY_PORTS";
pub(super) const SENDERS: &str = "POLICY_SENDERS";
pub(super) const ADDRESSES: &str = "POLICY_ADDRS";
pub(super) const RULES: &str = "POLICY_RULES";
pub(super) const HOST: &str = "POLICY_HOST";
pub(super) const TRACKED: &str = "POLICY_TRACKED";
pub(super) const DENIED: &str = "POLICY_DENIED";
pub(super) const BLOCKED: &str = "POLICY_BLOCKED";
pub(super) const EVENTS: &str = "POLICY_EVENTS";
pub(super) const NAMED: &str = "POLICY_NAMED";
pub(super) const NAMES: &str = "POLICY_NAMES";
pub(crate) const MAPS: [&str; 12] = [
    SETTINGS, HOST, PORTS, SENDERS, ADDRESSES, RULES, TRACKED, DENIED, BLOCKED, EVENTS, NAMED,
    NAMES,
];
/// File name under which the policy programs pin their own map for source validation.
pub(crate) const SOURCES: &str = "POLICY_SOURCES";
/// File name of the pinned program that filters packets leaving a Kubernetes node after NAT.
pub(super) const EXIT_PROGRAM: &str = "weave_exit";

/// Returns the subdirectory of `bpf_dir` that contains the maps of network policy.
#[must_use]
pub fn dir(bpf_dir: &Path) -> PathBuf {
    bpf_dir.join(format!("policy-v{MAP_VERSION}"))
}

/// Returns whether the kernel may enforce a policy now, with or without a daemon. It may if its
/// settings cannot be read.
#[must_use]
pub fn is_enabled(bpf_dir: &Path) -> bool {
    flags(bpf_dir) & Settings::ENABLED != 0
}

/// Returns the [`Settings::flags`] in the kernel; none if there are no maps. Settings that exist but
/// cannot be read count as those of a policy in force, so that nobody removes or ignores its rules.
#[must_use]
pub fn flags(bpf_dir: &Path) -> u32 {
    read_flags(bpf_dir).unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the settings of network policy; assuming that one is in force");
        Settings::ENABLED
    })
}

fn read_flags(bpf_dir: &Path) -> Result<u32, Box<dyn std::error::Error>> {
    if !dir(bpf_dir).join(SETTINGS).try_exists()? {
        return Ok(0);
    }

    let map: Array<MapData, Settings> = maps::open(bpf_dir, SETTINGS)?;
    Ok(map.get(&0, 0)?.flags)
}

/// Makes a loader use the pinned maps, and pin those that it creates.
pub(crate) fn use_pinned_maps(loader: &mut EbpfLoader<'_>, bpf_dir: &Path) {
    let dir = dir(bpf_dir);
    for name in MAPS.into_iter().chain(crate::aggregates::MAPS) {
        loader.map_pin_path(name, dir.join(name));
    }
}

/// Removes the pin directory, except for the maps of a policy that is in force.
///
/// # Errors
/// Fails if a pin cannot be removed.
pub fn remove_others(bpf_dir: &Path) -> std::io::Result<()> {
    if !is_enabled(bpf_dir) {
        return std::fs::remove_dir_all(bpf_dir);
    }

    std::fs::read_dir(bpf_dir)?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| *path != dir(bpf_dir))
        .try_for_each(std::fs::remove_dir_all)
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn maps_with_unreadable_settings_are_kept() {
        let root = tempfile::tempdir().unwrap();
        let settings = dir(root.path()).join(SETTINGS);
        std::fs::create_dir(dir(root.path())).unwrap();
        assert!(!is_enabled(root.path()));

        std::fs::write(&settings, "no map").unwrap();
        remove_others(root.path()).unwrap();

        assert!(settings.exists());
    }
}
