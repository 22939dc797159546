//! Returns free memory to the kernel.
//!
//! glibc gives each thread its own heap, and never shrinks a heap below its peak size. Tasks move
//! between threads, so peaks such as loading BPF programs or listing pods would eventually enlarge
//! every heap.

use std::time::Duration;

/// Time between two releases.
const INTERVAL: Duration = Duration::from_secs(20);
/// Size above which a free block, or the free end of a heap, is returned to the kernel at once.
/// Left alone, glibc would raise this threshold up to 64 MiB.
const THRESHOLD: libc::c_int = 1 << 20;

/// Configures the allocator. Call this before other threads start.
pub(crate) fn limit_retention() {
    // SAFETY: the function takes no pointers, and both values are within its limits.
    unsafe {
        libc::mallopt(libc::M_MMAP_THRESHOLD, THRESHOLD);
        libc::mallopt(libc::M_TRIM_THRESHOLD, THRESHOLD);
    }
}

/// Releases the free pages inside the heaps. Runs for ever.
pub(crate) async fn release_regularly() {
    loop {
        tokio::time::sleep(INTERVAL).await;
        // SAFETY: the function has no preconditions.
        unsafe { libc::malloc_trim(0) };
    }
}
