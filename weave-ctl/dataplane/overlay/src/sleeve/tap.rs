//! TAP interface between the bridge and sleeve's worker threads: several queues, with segmentation
//! and checksum offload in both directions (Linux: Documentation/networking/tuntap.rst,
//! netdevice(7)).

use std::fs::{self, File};
use std::io::{self, IoSlice, Read as _, Write as _};
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd};
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::net::UnixDatagram;
use std::path::Path;

use libc::{__c_anonymous_ifr_ifru as Argument, c_int, c_short};
use nix::sys::stat::{Mode, SFlag, mknod};
use weave_os::file::IfFound as _;

/// Device through which queues are opened.
const DEVICE: &str = "/dev/net/tun";
/// Maximum MTU of a TAP, in bytes: larger than any container's, because the frames carry a prefix.
const MTU: c_int = 65521;
const KIND: c_int = libc::IFF_TAP | libc::IFF_NO_PI | libc::IFF_VNET_HDR | libc::IFF_MULTI_QUEUE;
/// Flags of an Ethernet interface that is up.
const UP: c_int = libc::IFF_UP | libc::IFF_BROADCAST | libc::IFF_MULTICAST;
const TCP_OFFLOADS: u32 = libc::TUN_F_CSUM | libc::TUN_F_TSO4 | libc::TUN_F_TSO6;
/// UDP segmentation offloads, which need Linux 6.2 or later.
const UDP_OFFLOADS: u32 = libc::TUN_F_USO4 | libc::TUN_F_USO6;

/// One queue of the TAP. The interface is removed when the last queue is closed.
pub(crate) struct Tap {
    queue: File,
    ifindex: u32,
}

impl Tap {
    /// Creates the interface in the current network namespace, brings it up, and opens its queues.
    pub(crate) fn open(name: &str, queues: usize) -> io::Result<Vec<Self>> {
        if !Path::new(DEVICE).exists() {
            // The device node is often missing in a container that may use the device, so try to
            // create it. If that fails, `open_queue` reports the error.
            #[expect(
                clippy::let_underscore_must_use,
                reason = "`open_queue` reports a missing device"
            )]
            let _ = fs::create_dir_all("/dev/net");
            #[expect(
                clippy::let_underscore_must_use,
                reason = "`open_queue` reports a missing device"
            )]
            let _ = mknod(
                DEVICE,
                SFlag::S_IFCHR,
                Mode::from_bits_truncate(0o666),
                libc::makedev(10, 200),
            );
        }

        let queues: Vec<File> = (0..queues.max(1))
            .map(|_| open_queue(name))
            .collect::<io::Result<_>>()?;

        // Mode 1 gives the TAP no link-local address, so the kernel sends no IPv6 announcements
        // through it. The file does not exist if the kernel has no IPv6.
        if let Err(error) =
            fs::write(format!("/proc/sys/net/ipv6/conf/{name}/addr_gen_mode"), "1").if_found()
        {
            tracing::warn!(%error, "cannot keep IPv6 off the TAP device");
        }
        let socket = UnixDatagram::unbound()?;
        configure(&socket, libc::SIOCSIFMTU, name, Argument { ifru_mtu: MTU })?;
        configure(&socket, libc::SIOCSIFFLAGS, name, flags(UP))?;

        let ifindex = nix::net::if_::if_nametoindex(name)?;
        Ok(queues
            .into_iter()
            .map(|queue| Self { queue, ifindex })
            .collect())
    }

    /// Index of the interface.
    pub(crate) fn ifindex(&self) -> u32 {
        self.ifindex
    }

    /// Reads one frame, preceded by its `virtio_net_hdr`.
    pub(crate) fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        (&self.queue).read(into)
    }

    /// Writes one frame, preceded by its `virtio_net_hdr`.
    pub(crate) fn write(&self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        (&self.queue).write_vectored(parts).map(drop)
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.queue.as_fd()
    }
}

fn open_queue(name: &str) -> io::Result<File> {
    let queue = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(DEVICE)?;
    configure(&queue, libc::TUNSETIFF, name, flags(KIND))?;

    set_offloads(&queue, TCP_OFFLOADS | UDP_OFFLOADS)
        .or_else(|_| set_offloads(&queue, TCP_OFFLOADS))?;
    Ok(queue)
}

fn set_offloads(queue: &File, offloads: u32) -> nix::Result<c_int> {
    // SAFETY: the descriptor is open, and this request takes its argument by value.
    let result = unsafe {
        libc::ioctl(
            queue.as_raw_fd(),
            libc::TUNSETOFFLOAD,
            libc::c_ulong::from(offloads),
        )
    };
    nix::Error::result(result)
}

fn flags(bits: c_int) -> Argument {
    Argument {
        ifru_flags: bits as c_short,
    }
}

/// Sends a request whose argument is a `struct ifreq`.
fn configure(
    file: &impl AsFd,
    request: libc::Ioctl,
    name: &str,
    argument: Argument,
) -> io::Result<()> {
    let mut ifreq = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: argument,
    };
    if name.len() >= libc::IFNAMSIZ {
        return Err(io::Error::new(
            io::ErrorKind::InvalidInput,
            "the name is too long",
        ));
    }

    for (to, byte) in ifreq.ifr_name.iter_mut().zip(name.bytes()) {
        *to = byte as libc::c_char;
    }

    // SAFETY: the descriptor is open, and the kernel accesses no more than the `ifreq`, which
    // outlives the call.
    nix::Error::result(unsafe { libc::ioctl(file.as_fd().as_raw_fd(), request, &raw mut ifreq) })?;
    Ok(())
}
