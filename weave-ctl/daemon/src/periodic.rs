//! Periodic tasks of the event loop.

use std::time::Duration;

use weave_ipam::allocator::Allocator;
use weave_mesh::core::Input;
use weave_paths::heartbeat_timing::next_multiple;
use weave_types::Now;

use super::core::Daemon;

/// Interval of the allocator's periodic tasks (control.md 1.10).
const IPAM_TICK: Duration = Duration::from_secs(5);
/// Interval at which the BPF clock advances (MAC addresses age by it), and idle paths and ESP tunnels are checked.
const CLOCK_STEP: Duration = Duration::from_secs(5);
/// Interval at which the BPF maps are compared with their expected content.
const REPAIR: Duration = Duration::from_secs(1);
/// Interval at which old MAC addresses are deleted (wire.md 6.9).
const SWEEP: Duration = Duration::from_secs(60);
/// Delay of the first deletion, so that MAC addresses adopted from an earlier daemon have time to be seen again. It is
/// one minute longer than their maximum age.
const FIRST_SWEEP: Duration = Duration::from_secs(660);
/// Interval at which all underlay routes are looked up, even without a netlink notification.
const RESOLVE: Duration = Duration::from_secs(60);

/// Deadlines of the periodic tasks.
pub(super) struct Deadlines {
    ipam: Now,
    clock: Now,
    repair: Now,
    sweep: Now,
    pub(super) resolve: Now,
    pub(super) reconcile: Now,
    pub(super) kernel_settings: Now,
}

impl Default for Deadlines {
    fn default() -> Self {
        Self {
            ipam: IPAM_TICK,
            clock: Now::ZERO,
            repair: Now::ZERO,
            sweep: FIRST_SWEEP,
            resolve: RESOLVE,
            reconcile: Now::ZERO,
            kernel_settings: Now::ZERO,
        }
    }
}

impl Daemon {
    pub(super) fn next_deadline(&self) -> Now {
        let due = &self.deadlines;
        [
            Some(
                due.ipam
                    .min(due.clock)
                    .min(due.sweep)
                    .min(due.resolve)
                    .min(due.reconcile),
            ),
            self.overlays.fastdp.is_ok().then_some(due.repair),
            Some(self.policy.next_deadline()),
            self.mesh.next_deadline(),
            self.neighbours.next_deadline(),
            self.channels.ipam.as_ref().and_then(Allocator::next_deadline),
            self.forwarding.tables.next_deadline(),
            self.storage.failure.next_deadline(),
            self.start_deadline(),
            self.failures.next_retry(),
        ]
        .into_iter()
        .flatten()
        .min()
        .unwrap_or(due.ipam)
    }

    pub(super) async fn on_time(&mut self) -> anyhow::Result<()> {
        self.finish_start();
        let now = self.now();
        self.resume_allocator();
        self.retry_save();
        self.update_policy();
        for conn in self.transport.send_quota.stuck(now) {
            self.transport.connections.close(conn);
            let error = "the peer does not read, and other connections wait for the memory".to_owned();
            self.mesh_input(Input::Closed { conn, error });
        }
        if self.mesh.next_deadline().is_some_and(|at| at <= now) {
            self.mesh_input(Input::Tick);
        }
        if self.neighbours.next_deadline().is_some_and(|at| at <= now) {
            let actions = self.neighbours.tick(now);
            self.apply_actions(actions);
        }
        self.forwarding.is_stale |= self.forwarding.tables.next_deadline().is_some_and(|at| at <= now);
        let ipam_due = self.channels.ipam.as_ref().and_then(Allocator::next_deadline);
        if ipam_due.is_some_and(|at| at <= now) {
            self.with_ipam(|ipam, out| ipam.on_deadline(out));
        }
        if self.deadlines.ipam <= now {
            self.deadlines.ipam = now + IPAM_TICK;
            self.update_attached_addresses();
            self.with_ipam(|ipam, out| ipam.tick(out));
            self.with_names(|names, out| names.tick(out));
            self.update_claim();
            self.write_member_file();
        }
        if self.deadlines.clock <= now {
            self.deadlines.clock = now + CLOCK_STEP;
            let seconds = u32::try_from(now.as_secs()).unwrap_or(u32::MAX);
            let clock = self.clock_base.wrapping_add(seconds);
            if let Some(datapath) = self.datapath() {
                datapath.set_clock(clock)?;
            }
            self.check_traffic(true)?;
            if self.has_tunnels() {
                self.check_tunnels().await?;
            }
        }
        if self.deadlines.repair <= now {
            // Aligned with the heartbeats, which wake the loop anyway.
            self.deadlines.repair = next_multiple(now, REPAIR);
            self.repair_maps(now)?;
        }
        if self.deadlines.sweep <= now {
            self.deadlines.sweep = now + SWEEP;
            if let Some(datapath) = self.datapath() {
                let expired = datapath.expire_macs()?;
                tracing::debug!("deleted {expired} expired MAC addresses");
            }
        }
        if self.deadlines.reconcile <= now {
            self.reconcile().await;
        }
        self.write_pending();
        self.retry_after_failure().await?;
        self.resolve_if_due().await
    }

    /// Restores entries of the BPF maps that another program has changed. Also replaces one container's clsact filter
    /// by a link, and checks whether idle fast paths have traffic again.
    fn repair_maps(&mut self, now: Now) -> anyhow::Result<()> {
        if let Some(datapath) = self.datapath()
            && let Err(error) = datapath.repair(now)
        {
            tracing::debug!("cannot check the BPF maps, trying again: {error}");
        }
        if let Some(datapath) = self.datapath()
            && let Err(error) = datapath.link_next_port()
        {
            // The container may have ended. Otherwise the next reconciliation attaches the program.
            tracing::debug!("{error}");
        }
        self.check_traffic(false)
    }

    /// Looks up all underlay routes if their deadline has passed.
    pub(super) async fn resolve_if_due(&mut self) -> anyhow::Result<()> {
        let now = self.now();
        if self.deadlines.resolve <= now {
            self.deadlines.resolve = now + RESOLVE;
            self.resolve(None).await?;
        }
        Ok(())
    }
}
