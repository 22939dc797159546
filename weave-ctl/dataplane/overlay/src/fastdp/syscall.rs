//! Commands of bpf(2) that aya 0.14 does not offer.

use std::io;

/// Numbers from `enum bpf_cmd` in linux/bpf.h.
#[derive(Clone, Copy)]
pub(super) enum BpfCommand {
    Pin = 6,
    OpenPin = 7,
    QueryPrograms = 16,
    LookUpBatch = 24,
    CreateLink = 28,
    UpdateLink = 29,
}

/// Runs a command, and returns its result: a new file descriptor, or 0.
///
/// # Safety
/// `attributes` must be the start of the command's part of `union bpf_attr`, without padding, and
/// include every field that the kernel writes. Addresses in it must be valid for the command.
pub(super) unsafe fn bpf<T>(command: BpfCommand, attributes: &mut T) -> io::Result<i32> {
    let attributes = std::ptr::from_mut(attributes);
    // SAFETY: guaranteed by the caller.
    match unsafe {
        libc::syscall(
            libc::SYS_bpf,
            command as libc::c_int,
            attributes,
            size_of::<T>(),
        )
    } {
        -1 => Err(io::Error::last_os_error()),
        result => Ok(result as i32),
    }
}
