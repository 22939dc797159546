//! Stops an ephemeral host's traffic when its address lease expires. This is enforced in the
//! kernel, because the daemon may be stopped or dead by then.

use aya_ebpf::helpers::generated::bpf_ktime_get_boot_ns;
use aya_ebpf::programs::TcContext;

use crate::maps::{LEASE, count};

/// Returns whether the lease has expired, so that this host's addresses may now belong to other
/// hosts. If so, counts the frame as dropped.
#[inline(always)]
pub fn has_ended(ctx: &TcContext) -> bool {
    // SAFETY: the helper has no preconditions. Its clock keeps running while the machine is
    // suspended.
    let has_passed = |end: u64| end != 0 && end <= unsafe { bpf_ktime_get_boot_ns() };
    let has_ended = LEASE.get(0).is_some_and(|end| has_passed(*end));
    if has_ended {
        count!(ctx, drop_lease_ended);
    }
    has_ended
}
