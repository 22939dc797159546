//! Attachment of a program to the container's end of a netkit pair (Linux 6.7, commit
//! 35dfaad7188c), by a pinned link. Interface indices are those of the host end.

use std::ffi::CString;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use super::syscall::{BpfCommand, bpf};

/// Attach type `BPF_NETKIT_PEER`: frames that the container sends.
const PEER: u32 = 55;

/// Attributes of the commands that create and open a pin.
#[repr(C)]
struct PinAttributes {
    /// Address of the path.
    path: u64,
    fd: i32,
    flags: u32,
}

/// Attributes of the query for attached programs.
#[repr(C)]
#[derive(Default)]
struct QueryAttributes {
    ifindex: u32,
    attach_type: u32,
    flags_and_ids: [u32; 4],
    count: u32,
    /// Unused fields, among them the revision, which the kernel writes.
    rest: [u32; 9],
}

/// Attaches a program, or atomically replaces that of an earlier daemon.
pub(super) fn attach(program: BorrowedFd<'_>, pin: &Path, ifindex: u32) -> io::Result<()> {
    let path = CString::new(pin.as_os_str().as_bytes())?;
    let pin_of = |fd| PinAttributes {
        path: path.as_ptr() as u64,
        fd,
        flags: 0,
    };

    // SAFETY: the path outlives the call, which returns a new descriptor.
    let pinned =
        unsafe { bpf(BpfCommand::OpenPin, &mut pin_of(0)).map(|fd| OwnedFd::from_raw_fd(fd)) };
    if let Ok(link) = pinned {
        let mut update = [link.as_raw_fd(), program.as_raw_fd()];
        // SAFETY: the attributes begin with the link and the new program.
        if unsafe { bpf(BpfCommand::UpdateLink, &mut update) }.is_ok() {
            return Ok(());
        }

        // The link was detached, or belongs to a deleted interface with the same index.
        fs::remove_file(pin)?;
    }

    let mut create = [program.as_raw_fd().unsigned_abs(), ifindex, PEER];
    // SAFETY: the attributes begin with program, interface and attach type. The call returns a new
    // descriptor.
    let link = unsafe { OwnedFd::from_raw_fd(bpf(BpfCommand::CreateLink, &mut create)?) };

    pin.parent().map(fs::create_dir_all).transpose()?;
    // SAFETY: the path outlives the call.
    unsafe { bpf(BpfCommand::Pin, &mut pin_of(link.as_raw_fd())) }.map(drop)
}

/// Returns whether any program is attached; `None` if the interface is not the host end of a netkit
/// pair.
pub(super) fn has_program(ifindex: u32) -> Option<bool> {
    let mut query = QueryAttributes {
        ifindex,
        attach_type: PEER,
        ..QueryAttributes::default()
    };

    // SAFETY: `QueryAttributes` is the complete structure of this command, and contains no
    // addresses.
    unsafe { bpf(BpfCommand::QueryPrograms, &mut query) }.ok()?;
    Some(query.count > 0)
}
