//! TAP interface between the bridge and sleeve's worker threads: several queues, with segmentation and checksum
//! offload in both directions.

use std::io::{self, IoSlice};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};

use tun_rs::{DeviceBuilder, Layer, SyncDevice};

/// Maximum MTU of a TAP, in bytes: larger than any container's, because the frames carry a prefix.
const MTU: u16 = 65521;
/// Length of the kernel's transmit queue, in packets.
const TX_QUEUE_LEN: u32 = 1000;

/// One queue of the TAP. The interface is removed when the last queue is closed.
pub(crate) struct Tap(SyncDevice);

impl Tap {
    /// Creates the interface in the current network namespace, brings it up, and opens its queues.
    pub(crate) fn open(name: &str, queues: usize) -> io::Result<Vec<Self>> {
        let first = DeviceBuilder::new()
            .name(name)
            .layer(Layer::L2)
            .mtu(MTU)
            .with(|builder| {
                builder
                    .packet_information(false)
                    .offload(true)
                    .multi_queue(true)
                    .tx_queue_len(TX_QUEUE_LEN);
            })
            .enable(false)
            .build_sync()?;
        // Mode 1 gives the TAP no link-local address, so the kernel sends no IPv6 announcements through it. The file
        // does not exist if the kernel has no IPv6.
        let _ = std::fs::write(format!("/proc/sys/net/ipv6/conf/{name}/addr_gen_mode"), "1");
        first.enabled(true)?;
        let mut all = vec![first];
        while let Some(first) = all.first().filter(|_| all.len() < queues) {
            let next = first.try_clone()?;
            all.push(next);
        }
        for queue in &all {
            queue.set_nonblocking(true)?;
        }
        Ok(all.into_iter().map(Self).collect())
    }

    /// Index of the interface.
    pub(crate) fn ifindex(&self) -> io::Result<u32> {
        self.0.if_index()
    }

    /// Reads one frame, preceded by its `virtio_net_hdr`.
    pub(crate) fn read(&self, into: &mut [u8]) -> io::Result<usize> {
        self.0.recv(into)
    }

    /// Writes one frame, preceded by its `virtio_net_hdr`.
    pub(crate) fn write(&self, parts: &[IoSlice<'_>]) -> io::Result<()> {
        self.0.send_vectored(parts).map(drop)
    }
}

impl AsFd for Tap {
    fn as_fd(&self) -> BorrowedFd<'_> {
        // SAFETY: the device keeps its descriptor open as long as it exists.
        unsafe { BorrowedFd::borrow_raw(self.0.as_raw_fd()) }
    }
}
