//! Reads the driver name of an interface and sets its checksum offload, using the ethtool ioctl.
//! Unlike sysfs, the ioctl acts on the network namespace of the calling thread.

use std::io;
use std::net::UdpSocket;
use std::os::fd::AsRawFd;

const ETHTOOL_GDRVINFO: u32 = 3;
const ETHTOOL_STXCSUM: u32 = 0x17;

/// `struct ethtool_drvinfo` of linux/ethtool.h; `rest` contains the fields that are not used here.
#[repr(C)]
struct DriverInfo {
    cmd: u32,
    driver: [u8; 32],
    rest: [u8; 160],
}

/// `struct ethtool_value` of linux/ethtool.h.
#[repr(C)]
struct EthtoolValue {
    cmd: u32,
    data: u32,
}

/// Returns the driver name of an interface, for example `veth` or `mlx5_core`; `None` if unknown.
#[must_use]
pub fn driver(interface: &str) -> Option<String> {
    let info = query(interface).ok()?;
    let name = info.driver.split(|b| *b == 0).next()?;
    String::from_utf8(name.to_vec())
        .ok()
        .filter(|name| !name.is_empty())
}

/// Turns transmit checksum offload on or off.
///
/// With offload off, the kernel fills in checksums and splits oversized (GSO) packets before it
/// hands frames to the interface. This is slow, but it is necessary when a program captures the
/// frames at the other end of a veth pair.
///
/// # Errors
/// If the interface does not exist, or the kernel rejects the change.
pub fn set_checksum_offload(interface: &str, is_on: bool) -> io::Result<()> {
    let mut setting = EthtoolValue {
        cmd: ETHTOOL_STXCSUM,
        data: is_on.into(),
    };
    // SAFETY: `EthtoolValue` is the structure that the kernel expects for this command.
    unsafe { ethtool(interface, &mut setting) }
}

fn query(interface: &str) -> io::Result<DriverInfo> {
    let mut info = DriverInfo {
        cmd: ETHTOOL_GDRVINFO,
        driver: [0; 32],
        rest: [0; 160],
    };
    // SAFETY: `DriverInfo` is the structure that the kernel expects for this command.
    unsafe { ethtool(interface, &mut info) }?;
    Ok(info)
}

/// Runs an ethtool command.
///
/// # Safety
/// The first field of `data` is the command number, and `T` must be the structure that the kernel
/// expects for that command.
unsafe fn ethtool<T>(interface: &str, data: &mut T) -> io::Result<()> {
    // SAFETY: all-zero is a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    if interface.len() >= request.ifr_name.len() {
        return Err(io::ErrorKind::InvalidInput.into());
    }

    for (slot, byte) in request.ifr_name.iter_mut().zip(interface.bytes()) {
        *slot = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_data = std::ptr::from_mut(data).cast();

    let socket = UdpSocket::bind("127.0.0.1:0").or_else(|_| UdpSocket::bind("0.0.0.0:0"))?;
    // SAFETY: the request names an interface and points to a structure of the size that this
    // command fills; both live until the call returns.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCETHTOOL as _, &mut request) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;
    use crate::testing::{ip, new_host};

    #[test]
    fn a_missing_interface_has_no_driver() {
        assert_eq!(driver("weave-none"), None);
        assert_eq!(driver("a-name-that-is-far-too-long"), None);
    }

    /// Returns 1 if transmit checksum offload is enabled on `pair0`, and 0 otherwise.
    fn tx_offload() -> u32 {
        let mut setting = EthtoolValue { cmd: 0x16, data: 7 };
        // SAFETY: `EthtoolValue` is the structure that the kernel expects for `ETHTOOL_GTXCSUM`.
        unsafe { ethtool("pair0", &mut setting) }.unwrap();
        setting.data
    }

    #[tokio::test]
    #[ignore = "needs root"]
    async fn checksum_offload_is_disabled() {
        let nl = new_host().await;
        ip(nl.ns(), "link add pair0 type veth peer name pair1").await;
        assert_eq!(nl.ns().run(tx_offload).await.unwrap(), 1);

        let set = nl
            .ns()
            .run(|| set_checksum_offload("pair0", false))
            .await
            .unwrap();

        assert!(set.is_ok(), "{set:?}");
        assert_eq!(nl.ns().run(tx_offload).await.unwrap(), 0);
    }

    #[test]
    fn the_structure_has_the_kernels_size() {
        assert_eq!(size_of::<DriverInfo>(), 196);
    }
}
