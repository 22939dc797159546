//! Limits the processor time of a host's daemon, with a control group of version 1 or 2.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::Host;

const ROOT: &str = "/sys/fs/cgroup";

/// Limit on a daemon's processor time, which is lifted when this value is dropped. The lab removes
/// the control group.
#[derive(Debug)]
pub struct Throttle {
    quota: PathBuf,
    /// Content of that file which means no limit.
    unlimited: &'static str,
}

impl Host {
    /// Lets the running daemon use at most `milliseconds` of processor time in every 100 ms, the
    /// kernel's default period.
    ///
    /// # Errors
    /// If no daemon runs, or the kernel can't limit processor time.
    pub fn throttle_daemon(&self, milliseconds: u32) -> Result<Throttle> {
        let root = Path::new(ROOT);
        let (hierarchy, file, unlimited) = if root.join("cgroup.controllers").exists() {
            write(&root.join("cgroup.subtree_control"), "+cpu")?;
            (root.to_owned(), "cpu.max", "max")
        } else {
            (root.join("cpu"), "cpu.cfs_quota_us", "-1")
        };

        let group = hierarchy.join(format!("{}-throttled", self.netns()));
        fs::create_dir_all(&group)?;
        let throttle = Throttle {
            quota: group.join(file),
            unlimited,
        };
        write(&throttle.quota, &(1000 * milliseconds).to_string())?;

        let pids = self.daemon_pids();
        ensure!(!pids.is_empty(), "no daemon runs on {}", self.name());
        for pid in pids {
            write(&group.join("cgroup.procs"), &pid.to_string())?;
        }
        Ok(throttle)
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        let _already_gone = write(&self.quota, self.unlimited);
    }
}

fn write(file: &Path, value: &str) -> Result<()> {
    fs::write(file, value).with_context(|| format!("cannot write {value} to {}", file.display()))
}
