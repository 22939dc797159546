//! Socket options for which weave's dependencies offer no safe wrapper.

use std::io;
use std::net::IpAddr;
use std::os::fd::AsRawFd;

/// Sets an integer option.
///
/// # Errors
/// Returns the error of `setsockopt`.
pub fn set(socket: &impl AsRawFd, level: i32, option: i32, value: i32) -> io::Result<()> {
    let fd = socket.as_raw_fd();
    let length = size_of::<i32>() as libc::socklen_t;
    // SAFETY: the descriptor is open and `value` is readable for `length` bytes.
    match unsafe { libc::setsockopt(fd, level, option, (&raw const value).cast(), length) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Reads an option into `value`, and returns its length in bytes.
///
/// # Errors
/// Returns the error of `getsockopt`.
pub fn get(socket: &impl AsRawFd, level: i32, option: i32, value: &mut [u8]) -> io::Result<usize> {
    let fd = socket.as_raw_fd();
    // Some options also read from the buffer. Zero it, so that the kernel cannot mistake leftover
    // bytes for a pointer.
    value.fill(0);
    let mut length = libc::socklen_t::try_from(value.len()).map_err(io::Error::other)?;

    // SAFETY: the descriptor is open and `value` is writable for `length` bytes.
    match unsafe {
        libc::getsockopt(
            fd,
            level,
            option,
            value.as_mut_ptr().cast(),
            &raw mut length,
        )
    } {
        0 => Ok(length as usize),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Reads the 32-bit field that starts `offset` bytes into a connection's `struct tcp_info`.
///
/// # Errors
/// Returns the error of `getsockopt`, or `Unsupported` if the kernel doesn't report the field.
pub fn tcp_info(socket: &impl AsRawFd, offset: usize) -> io::Result<u32> {
    let mut info = [0; size_of::<libc::tcp_info>()];
    let length = get(socket, libc::IPPROTO_TCP, libc::TCP_INFO, &mut info)?;
    let field = info.get(offset..length).and_then(<[u8]>::first_chunk);
    Ok(u32::from_ne_bytes(
        *field.ok_or(io::ErrorKind::Unsupported)?,
    ))
}

/// Allows a socket to bind to an address that this host does not have yet, for example during boot.
///
/// # Errors
/// Returns the error of `setsockopt`.
pub fn set_freebind(socket: &impl AsRawFd) -> io::Result<()> {
    set(socket, libc::IPPROTO_IP, libc::IP_FREEBIND, 1)
}

/// Forbids the fragmentation of a UDP socket's packets if `df` ("don't fragment") is true, and
/// permits it otherwise. With `df`, packets are only limited by the interface's MTU. The path MTU
/// that the kernel learns from ICMP errors is ignored, because anyone can forge those. `local`
/// selects the address family.
///
/// # Errors
/// Returns the error of `setsockopt`.
pub fn set_df(socket: &impl AsRawFd, local: IpAddr, df: bool) -> io::Result<()> {
    let (ipv4, ipv6) = if df {
        (libc::IP_PMTUDISC_PROBE, libc::IPV6_PMTUDISC_PROBE)
    } else {
        (libc::IP_PMTUDISC_DONT, libc::IPV6_PMTUDISC_DONT)
    };

    if local.is_ipv4() {
        return set(socket, libc::IPPROTO_IP, libc::IP_MTU_DISCOVER, ipv4);
    }
    set(socket, libc::IPPROTO_IPV6, libc::IPV6_MTU_DISCOVER, ipv6)?;
    set(socket, libc::IPPROTO_IPV6, libc::IPV6_DONTFRAG, df.into())
}

/// Makes a UDP socket send its packets without a checksum. `local` selects the address family.
///
/// # Errors
/// Returns the error of `setsockopt`.
pub fn omit_checksum(socket: &impl AsRawFd, local: IpAddr) -> io::Result<()> {
    /// Socket option that turns off the checksum of UDP over IPv6, from `linux/udp.h`.
    const UDP_NO_CHECK6_TX: i32 = 101;
    if local.is_ipv4() {
        set(socket, libc::SOL_SOCKET, libc::SO_NO_CHECK, 1)
    } else {
        set(socket, libc::SOL_UDP, UDP_NO_CHECK6_TX, 1)
    }
}
