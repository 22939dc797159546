//! Converts between aya's context of a tc program and the pointer that helpers and subprograms take.

use core::ptr::NonNull;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::__sk_buff;
use aya_ebpf::programs::TcContext;

pub trait RawContext {
    fn raw(&self) -> *mut __sk_buff;

    /// # Safety
    /// `skb` is the context of the running program.
    unsafe fn from_raw(skb: *mut __sk_buff) -> Self;
}

impl RawContext for TcContext {
    #[inline(always)]
    fn raw(&self) -> *mut __sk_buff {
        self.as_ptr().cast()
    }

    #[inline(always)]
    unsafe fn from_raw(skb: *mut __sk_buff) -> Self {
        // SAFETY: the context of a program is never null.
        Self::new(unsafe { NonNull::new_unchecked(skb) })
    }
}
