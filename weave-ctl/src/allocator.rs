//! Memory allocator that wipes what is freed. The libraries for TLS, AES and netlink leave keys in
//! freed memory, where they would outlive their sessions.

use std::alloc::{GlobalAlloc, Layout, System};

/// Size of the largest block that is wiped, in bytes. Larger blocks are tables and buffers that
/// contain no keys, and wiping them would fault in their unused pages.
const MAX_WIPED: usize = 128 << 10;

#[global_allocator]
static ALLOCATOR: WipingAllocator = WipingAllocator;

struct WipingAllocator;

// SAFETY: all blocks come from the system's allocator, and return to it with the same layout.
unsafe impl GlobalAlloc for WipingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc`, which is the same for `System`.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller upholds the contract of `alloc_zeroed`, which is the same for
        // `System`.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if layout.size() <= MAX_WIPED {
            // SAFETY: the block has this size, and nobody uses it any more.
            unsafe { libc::explicit_bzero(block.cast(), layout.size()) };
        }

        // SAFETY: the caller guarantees that the block was allocated here, by `System`, with this
        // layout.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if layout.size() > MAX_WIPED {
            // SAFETY: the caller upholds the contract of `realloc`, which is the same for `System`.
            return unsafe { System.realloc(block, layout, size) };
        }

        // SAFETY: the caller guarantees that the size is valid for this alignment, and that the
        // block has this layout. The blocks are distinct, and both have room for what is copied.
        unsafe {
            let moved = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !moved.is_null() {
                moved.copy_from_nonoverlapping(block, size.min(layout.size()));
                self.dealloc(block, layout);
            }
            moved
        }
    }
}
