//! UDP sockets of sleeve, with and without the "don't fragment" bit (DF). One system call sends or receives several
//! messages, each with several packets.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use quinn_udp::{RecvMeta, UdpSocketState};
use socket2::{Domain, Protocol, Socket as RawSocket, Type};
use weave_types::sockopt::{self, set};

/// Maximum number of packets in one message that all kernels support.
pub(crate) const MAX_SEGMENTS: usize = 64;
/// Maximum number of messages in one system call.
pub(crate) const MAX_MESSAGES: usize = 32;
/// Size of the kernel's send and receive buffers of each socket, in bytes: some milliseconds at 10 Gb/s.
const SOCKET_BUFFER_SIZE: usize = 4 << 20;

/// UDP socket for one address family.
pub(crate) struct Socket {
    socket: RawSocket,
    state: UdpSocketState,
}

/// UDP sockets for IPv4 and IPv6 with the same options. One of them may be missing.
pub(crate) struct DualSocket {
    ipv4: Option<Socket>,
    ipv6: Option<Socket>,
    /// The kernel can split a message into packets (UDP GSO).
    gso: AtomicBool,
}

/// Message to send: one packet, or several of equal size for one destination.
#[derive(Clone, Copy)]
pub(crate) struct Message<'a> {
    /// Destination address.
    pub(crate) remote: SocketAddr,
    /// Source address, of the same family. If unspecified, the kernel chooses one.
    pub(crate) local: IpAddr,
    /// Concatenated packets.
    pub(crate) contents: &'a [u8],
    /// Length of each packet except the last in bytes, if there are several.
    pub(crate) segment: Option<u16>,
}

/// Purpose of a socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Purpose {
    /// Sleeve packets, which are never fragmented if `df`. Several sockets share the port.
    Sleeve { df: bool },
    /// Sending VXLAN: any source port, DF set, no checksum (wire.md 8.1).
    Vxlan,
}

impl DualSocket {
    /// Opens one of several pairs of sockets on the same port, for all addresses or for `host` only. `df`: packets are
    /// never fragmented.
    pub(crate) fn shared(host: Option<IpAddr>, port: u16, df: bool) -> io::Result<Self> {
        Self::open(host, port, Purpose::Sleeve { df })
    }

    /// Opens sockets for sending VXLAN.
    pub(crate) fn vxlan() -> io::Result<Self> {
        Self::open(None, 0, Purpose::Vxlan)
    }

    fn open(host: Option<IpAddr>, port: u16, purpose: Purpose) -> io::Result<Self> {
        // `::` includes IPv4.
        let host = host.filter(|host| *host != Ipv6Addr::UNSPECIFIED);
        let open = |any: IpAddr| {
            let address = host.unwrap_or(any);
            (address.is_ipv4() == any.is_ipv4())
                .then(|| Socket::open(SocketAddr::new(address, port), purpose))
                .transpose()
        };
        let ipv4 = open(Ipv4Addr::UNSPECIFIED.into())?;
        let ipv6 = match open(Ipv6Addr::UNSPECIFIED.into()) {
            // This host has no IPv6.
            Err(error) if ipv4.is_some() && error.raw_os_error() != Some(libc::EADDRINUSE) => None,
            opened => opened?,
        };
        let mut opened = ipv4.iter().chain(&ipv6);
        let gso = AtomicBool::new(opened.all(|socket| socket.state.max_gso_segments() > 1));
        Ok(Self { ipv4, ipv6, gso })
    }

    /// Returns the socket for each family: IPv4, IPv6.
    pub(crate) fn both(&self) -> [Option<&Socket>; 2] {
        [self.ipv4.as_ref(), self.ipv6.as_ref()]
    }

    /// Returns whether messages with several packets are supported.
    pub(crate) fn supports_gso(&self) -> bool {
        self.gso.load(Ordering::Relaxed)
    }

    /// Disables messages with several packets, after the network card has refused one.
    pub(crate) fn disable_gso(&self) {
        self.gso.store(false, Ordering::Relaxed);
    }

    /// Sends up to [`MAX_MESSAGES`] messages, and returns how many the kernel accepted: at least one. Stops before a
    /// message of a family other than the first.
    ///
    /// # Errors
    ///
    /// Returns the error of the first message if the kernel refuses it.
    pub(crate) fn send(&self, messages: &[Message<'_>]) -> io::Result<usize> {
        let Some(first) = messages.first() else {
            return Ok(0);
        };
        let ipv4 = first.remote.is_ipv4();
        let socket = if ipv4 { &self.ipv4 } else { &self.ipv6 };
        let socket = socket.as_ref().ok_or(io::ErrorKind::Unsupported)?;
        let other = messages
            .iter()
            .position(|message| message.remote.is_ipv4() != ipv4);
        let messages = messages
            .get(..other.unwrap_or(messages.len()))
            .unwrap_or_default();
        loop {
            match send_many(&socket.socket, messages) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }
}

impl Socket {
    fn open(address: SocketAddr, purpose: Purpose) -> io::Result<Self> {
        let socket = RawSocket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
        let df = match purpose {
            Purpose::Sleeve { df } => {
                socket.set_reuse_port(true)?;
                df
            }
            Purpose::Vxlan => {
                sockopt::omit_checksum(&socket, address.ip())?;
                true
            }
        };
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        sockopt::set_freebind(&socket)?;
        socket.bind(&address.into())?;
        let state = UdpSocketState::new((&socket).into())?;
        // `UdpSocketState::new` has set these options to other values.
        sockopt::set_df(&socket, address.ip(), df)?;
        let _ = set(&socket, libc::SOL_SOCKET, libc::SO_TIMESTAMPNS, 0);
        for (forced, plain) in [
            (libc::SO_RCVBUFFORCE, libc::SO_RCVBUF),
            (libc::SO_SNDBUFFORCE, libc::SO_SNDBUF),
        ] {
            let size = SOCKET_BUFFER_SIZE as i32;
            if set(&socket, libc::SOL_SOCKET, forced, size).is_err() {
                set(&socket, libc::SOL_SOCKET, plain, size)?;
            }
        }
        Ok(Self { socket, state })
    }

    /// Receives pending messages without waiting, each into a buffer of its own. Returns their number.
    pub(crate) fn receive(&self, buffers: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize> {
        self.state.recv((&self.socket).into(), buffers, meta)
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Control messages of `sendmmsg`, laid out as `CMSG_NXTHDR` expects them. `P` is the `pktinfo` struct with the source
/// address.
#[repr(C)]
#[derive(Clone, Copy)]
struct Controls<P> {
    source: libc::cmsghdr,
    pktinfo: P,
    _pad: u32,
    segment: libc::cmsghdr,
    size: u16,
    _pad2: [u16; 3],
}

type Controls4 = Controls<libc::in_pktinfo>;
type Controls6 = Controls<libc::in6_pktinfo>;

// The layout of `CMSG_SPACE`.
const _: () = assert!(size_of::<Controls4>() == 56 && align_of::<Controls4>() == 8);
const _: () = assert!(size_of::<Controls6>() == 64 && align_of::<Controls6>() == 8);

/// Destination address and control messages of one message.
#[derive(Clone, Copy)]
union Address {
    ipv4: (libc::sockaddr_in, Controls4),
    ipv6: (libc::sockaddr_in6, Controls6),
}

impl Address {
    fn new(message: &Message<'_>) -> Self {
        match (message.remote, message.local) {
            (SocketAddr::V6(remote), local) => {
                let local = match local {
                    IpAddr::V6(ip) => ip,
                    IpAddr::V4(_) => Ipv6Addr::UNSPECIFIED,
                };
                let address = libc::sockaddr_in6 {
                    sin6_family: libc::AF_INET6 as libc::sa_family_t,
                    sin6_port: remote.port().to_be(),
                    sin6_flowinfo: 0,
                    sin6_addr: libc::in6_addr {
                        s6_addr: remote.ip().octets(),
                    },
                    sin6_scope_id: remote.scope_id(),
                };
                let source = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr {
                        s6_addr: local.octets(),
                    },
                    ipi6_ifindex: 0,
                };
                let kind = (libc::IPPROTO_IPV6, libc::IPV6_PKTINFO);
                Self {
                    ipv6: (address, controls(kind, source, message)),
                }
            }
            (SocketAddr::V4(remote), local) => {
                let local = match local {
                    IpAddr::V4(ip) => ip,
                    IpAddr::V6(_) => Ipv4Addr::UNSPECIFIED,
                };
                let in_addr = |ip: Ipv4Addr| libc::in_addr {
                    s_addr: u32::from_ne_bytes(ip.octets()),
                };
                let address = libc::sockaddr_in {
                    sin_family: libc::AF_INET as libc::sa_family_t,
                    sin_port: remote.port().to_be(),
                    sin_addr: in_addr(*remote.ip()),
                    sin_zero: [0; 8],
                };
                let source = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: in_addr(local),
                    ipi_addr: in_addr(Ipv4Addr::UNSPECIFIED),
                };
                let kind = (libc::IPPROTO_IP, libc::IP_PKTINFO);
                Self {
                    ipv4: (address, controls(kind, source, message)),
                }
            }
        }
    }
}

fn controls<P>((level, kind): (i32, i32), pktinfo: P, message: &Message<'_>) -> Controls<P> {
    let header = |level, kind, len: usize| {
        // SAFETY: a plain C struct of integers, for which zero is a valid value.
        let mut header: libc::cmsghdr = unsafe { MaybeUninit::zeroed().assume_init() };
        header.cmsg_level = level;
        header.cmsg_type = kind;
        header.cmsg_len = (size_of::<libc::cmsghdr>() + len) as _;
        header
    };
    Controls {
        source: header(level, kind, size_of::<P>()),
        pktinfo,
        _pad: 0,
        segment: header(libc::SOL_UDP, libc::UDP_SEGMENT, size_of::<u16>()),
        size: message.segment.unwrap_or(0),
        _pad2: [0; 3],
    }
}

/// Points the header of a message to its address and control messages.
fn set_address_and_controls<A, P>(
    header: &mut libc::msghdr,
    (address, controls): &mut (A, Controls<P>),
    segmented: bool,
) {
    header.msg_name = std::ptr::from_mut(address).cast();
    header.msg_namelen = size_of::<A>() as libc::socklen_t;
    header.msg_control = std::ptr::from_mut(controls).cast();
    header.msg_controllen = if segmented {
        size_of::<Controls<P>>()
    } else {
        std::mem::offset_of!(Controls<P>, segment)
    } as _;
}

/// Sends messages of one address family.
fn send_many(socket: &RawSocket, messages: &[Message<'_>]) -> io::Result<usize> {
    let count = messages.len().min(MAX_MESSAGES);
    let mut headers = [const { MaybeUninit::<libc::mmsghdr>::zeroed() }; MAX_MESSAGES];
    let mut vectors = [const { MaybeUninit::<libc::iovec>::uninit() }; MAX_MESSAGES];
    let mut addresses = [const { MaybeUninit::<Address>::uninit() }; MAX_MESSAGES];
    let slots = headers.iter_mut().zip(&mut vectors).zip(&mut addresses);
    for (message, ((header, vector), address)) in messages.iter().zip(slots) {
        let address = address.write(Address::new(message));
        // SAFETY: zero is a valid value for each field: integers and pointers.
        let header = &mut unsafe { header.assume_init_mut() }.msg_hdr;
        // SAFETY: `Address::new` has written the field of this family.
        unsafe {
            match message.remote {
                SocketAddr::V4(_) => {
                    set_address_and_controls(header, &mut address.ipv4, message.segment.is_some())
                }
                SocketAddr::V6(_) => {
                    set_address_and_controls(header, &mut address.ipv6, message.segment.is_some())
                }
            }
        }
        header.msg_iov = vector.write(libc::iovec {
            iov_base: message.contents.as_ptr().cast_mut().cast(),
            iov_len: message.contents.len(),
        });
        header.msg_iovlen = 1;
    }
    // SAFETY: the first `count` headers are initialised, and point to data that outlives the call. The kernel
    // only reads the messages.
    let sent = unsafe { libc::sendmmsg(socket.as_raw_fd(), headers.as_mut_ptr().cast(), count as u32, 0) };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

/// Returns the path MTU as known to the kernel, in bytes of IP packet.
pub(crate) fn path_mtu(local: IpAddr, remote: SocketAddr) -> io::Result<u16> {
    let socket = RawSocket::new(Domain::for_address(remote), Type::DGRAM, Some(Protocol::UDP))?;
    sockopt::set_df(&socket, remote.ip(), true)?;
    // The source address is built from `remote` to keep its scope ID, which a link-local address needs.
    let mut from = weave_types::socket_address::with_port(remote, 0);
    from.set_ip(local);
    socket.bind(&from.into())?;
    socket.connect(&remote.into())?;
    let (level, option) = match remote {
        SocketAddr::V4(_) => (libc::IPPROTO_IP, libc::IP_MTU),
        SocketAddr::V6(_) => (libc::IPPROTO_IPV6, libc::IPV6_MTU),
    };
    let mut value: libc::c_int = 0;
    let mut len = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: the descriptor is open, and the kernel writes at most `len` bytes to `value`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            level,
            option,
            std::ptr::from_mut(&mut value).cast(),
            &mut len,
        )
    };
    match result {
        0 => Ok(u16::try_from(value).unwrap_or(u16::MAX)),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Waits until a descriptor is readable or closed, or a signal arrives. Returns which descriptors are ready. An entry
/// that is `None` is never ready.
pub(crate) fn wait<const N: usize>(on: [Option<BorrowedFd<'_>>; N]) -> io::Result<[bool; N]> {
    let mut polled = on.map(|fd| libc::pollfd {
        // The kernel ignores negative descriptors.
        fd: fd.map_or(-1, |fd| fd.as_raw_fd()),
        events: libc::POLLIN,
        revents: 0,
    });
    // SAFETY: `polled` has N entries.
    let result = unsafe { libc::poll(polled.as_mut_ptr(), N as libc::nfds_t, -1) };
    if result < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(polled.map(|entry| entry.revents != 0))
}
