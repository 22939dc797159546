//! Receives and sends many datagrams per system call, as system calls are most of the cost of a response.
//!
//! On a socket that listens on all addresses, each response leaves from the address that received the query.

use std::io;
use std::mem::{MaybeUninit, size_of};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;

/// Maximum number of datagrams per call.
pub(crate) const MAX_BATCH: usize = 32;
/// Maximum length of a query, in bytes; longer datagrams are dropped.
const MAX_QUERY: usize = 2048;

/// Addresses of a datagram's client and of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoints {
    /// Address and port of the client.
    pub(crate) client: SocketAddrV4,
    /// Address of this server to which the query was sent; `None` if the socket has only one address.
    pub(crate) server: Option<Ipv4Addr>,
}

/// Control message `IP_PKTINFO`.
#[repr(C)]
#[derive(Clone, Copy)]
struct Control {
    header: libc::cmsghdr,
    info: libc::in_pktinfo,
    _pad: [u8; 4],
}

/// Length of the header and its payload, as in `cmsg_len`.
const CONTROL_LEN: usize = size_of::<libc::cmsghdr>() + size_of::<libc::in_pktinfo>();

/// Buffers for received datagrams.
pub(crate) struct Batch {
    queries: Box<[[u8; MAX_QUERY]]>,
    /// Addresses, buffer index and length of each received datagram.
    received: Vec<(Endpoints, usize, usize)>,
}

impl Default for Batch {
    fn default() -> Self {
        Self {
            queries: vec![[0; MAX_QUERY]; MAX_BATCH].into(),
            received: Vec::with_capacity(MAX_BATCH),
        }
    }
}

impl Batch {
    /// Blocks until a datagram arrives, then receives up to [`MAX_BATCH`] queued datagrams. Datagrams too long for a
    /// query are skipped.
    pub(crate) fn receive(&mut self, socket: &impl AsRawFd) -> io::Result<()> {
        self.received.clear();
        let mut headers = [const { MaybeUninit::<libc::mmsghdr>::zeroed() }; MAX_BATCH];
        let mut addresses = [const { MaybeUninit::<libc::sockaddr_in>::zeroed() }; MAX_BATCH];
        let mut vectors = [const { MaybeUninit::<libc::iovec>::zeroed() }; MAX_BATCH];
        let mut controls = [const { MaybeUninit::<Control>::zeroed() }; MAX_BATCH];
        let slots = headers
            .iter_mut()
            .zip(&mut addresses)
            .zip(&mut vectors)
            .zip(&mut controls);
        for (query, (((header, address), vector), control)) in self.queries.iter_mut().zip(slots) {
            let vector = vector.write(libc::iovec {
                iov_base: query.as_mut_ptr().cast(),
                iov_len: MAX_QUERY,
            });
            // SAFETY: zero is a valid value for each field: integers and pointers.
            let header = &mut unsafe { header.assume_init_mut() }.msg_hdr;
            header.msg_name = address.as_mut_ptr().cast();
            header.msg_namelen = size_of::<libc::sockaddr_in>() as libc::socklen_t;
            header.msg_iov = vector;
            header.msg_iovlen = 1;
            header.msg_control = control.as_mut_ptr().cast();
            header.msg_controllen = size_of::<Control>() as _;
        }
        // SAFETY: all headers contain pointers to, and lengths of, buffers that outlive the call.
        let count = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers.as_mut_ptr().cast(),
                MAX_BATCH as u32,
                libc::MSG_WAITFORONE,
                std::ptr::null_mut(),
            )
        };
        let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
        let filled = headers.iter().zip(&addresses).zip(&controls).take(count);
        for (index, ((header, address), control)) in filled.enumerate() {
            // SAFETY: all three were zeroed, which is a valid value for each of their fields; the kernel wrote to
            // them.
            let (header, address, control) = unsafe {
                (
                    header.assume_init_ref(),
                    address.assume_init_ref(),
                    control.assume_init_ref(),
                )
            };
            if header.msg_hdr.msg_flags & libc::MSG_TRUNC != 0 {
                continue;
            }
            let has_info = header.msg_hdr.msg_controllen >= CONTROL_LEN as _
                && control.header.cmsg_level == libc::IPPROTO_IP
                && control.header.cmsg_type == libc::IP_PKTINFO;
            let endpoints = Endpoints {
                client: SocketAddrV4::new(ip(address.sin_addr), u16::from_be(address.sin_port)),
                server: has_info.then(|| ip(control.info.ipi_spec_dst)),
            };
            self.received.push((endpoints, index, header.msg_len as usize));
        }
        Ok(())
    }

    /// Returns the datagrams received by the last call of [`Batch::receive`].
    pub(crate) fn queries(&self) -> impl Iterator<Item = (Endpoints, &[u8])> {
        self.received.iter().filter_map(|(endpoints, index, length)| {
            let query = self.queries.get(*index)?;
            Some((*endpoints, query.get(..*length)?))
        })
    }
}

fn ip(address: libc::in_addr) -> Ipv4Addr {
    Ipv4Addr::from(address.s_addr.to_ne_bytes())
}

/// Sends up to [`MAX_BATCH`] responses without blocking. Those that the kernel does not accept at once are dropped,
/// which UDP allows.
pub(crate) fn send<'a>(socket: &impl AsRawFd, answers: impl Iterator<Item = (Endpoints, &'a [u8])>) {
    let mut headers = [const { MaybeUninit::<libc::mmsghdr>::zeroed() }; MAX_BATCH];
    let mut addresses = [const { MaybeUninit::<libc::sockaddr_in>::zeroed() }; MAX_BATCH];
    let mut vectors = [const { MaybeUninit::<libc::iovec>::zeroed() }; MAX_BATCH];
    let mut controls = [const { MaybeUninit::<Control>::zeroed() }; MAX_BATCH];
    let slots = headers
        .iter_mut()
        .zip(&mut addresses)
        .zip(&mut vectors)
        .zip(&mut controls);
    let mut count = 0;
    for ((endpoints, answer), (((header, address), vector), control)) in answers.zip(slots) {
        count += 1;
        let vector = vector.write(libc::iovec {
            iov_base: answer.as_ptr().cast_mut().cast(),
            iov_len: answer.len(),
        });
        let address = address.write(libc::sockaddr_in {
            sin_family: libc::AF_INET as libc::sa_family_t,
            sin_port: endpoints.client.port().to_be(),
            sin_addr: in_addr(*endpoints.client.ip()),
            sin_zero: [0; 8],
        });
        // SAFETY: zero is a valid value for each field: integers and pointers.
        let header = &mut unsafe { header.assume_init_mut() }.msg_hdr;
        header.msg_name = std::ptr::from_mut(address).cast();
        header.msg_namelen = size_of::<libc::sockaddr_in>() as libc::socklen_t;
        header.msg_iov = vector;
        header.msg_iovlen = 1;
        if let Some(server) = endpoints.server {
            let control = control.write(Control {
                header: libc::cmsghdr {
                    cmsg_len: CONTROL_LEN as _,
                    cmsg_level: libc::IPPROTO_IP,
                    cmsg_type: libc::IP_PKTINFO,
                },
                info: libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: in_addr(server),
                    ipi_addr: in_addr(Ipv4Addr::UNSPECIFIED),
                },
                _pad: [0; 4],
            });
            header.msg_control = std::ptr::from_mut(control).cast();
            header.msg_controllen = size_of::<Control>() as _;
        }
    }
    let mut done = 0;
    while let Some(rest @ [_, ..]) = headers.get_mut(done..count) {
        // SAFETY: these headers contain pointers to buffers that outlive the call; the kernel only reads the
        // responses.
        let sent = unsafe {
            libc::sendmmsg(
                socket.as_raw_fd(),
                rest.as_mut_ptr().cast(),
                rest.len() as u32,
                libc::MSG_DONTWAIT,
            )
        };
        // An error concerns the first remaining datagram, which is skipped.
        done += usize::try_from(sent).map_or(1, |sent| sent.max(1));
    }
}

fn in_addr(address: Ipv4Addr) -> libc::in_addr {
    libc::in_addr {
        s_addr: u32::from_ne_bytes(address.octets()),
    }
}
