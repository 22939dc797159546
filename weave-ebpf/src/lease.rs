//! End of the lease of an ephemeral host. The kernel watches it, as the daemon may be stopped or
//! gone by then.

use aya_ebpf::helpers::generated::bpf_ktime_get_boot_ns;
use aya_ebpf::programs::TcContext;

use crate::maps::{LEASE, count};

/// Returns whether this host's addresses may belong to others by now. The frame is counted as
/// dropped then.
#[inline(always)]
pub fn has_ended(ctx: &TcContext) -> bool {
    // SAFETY: plain helper call. This clock goes on while the machine is suspended.
    let has_passed = |end: u64| end != 0 && end <= unsafe { bpf_ktime_get_boot_ns() };
    let has_ended = LEASE.get(0).is_some_and(|end| has_passed(*end));
    if has_ended {
        count!(ctx, drop_lease_ended);
    }
    has_ended
}
