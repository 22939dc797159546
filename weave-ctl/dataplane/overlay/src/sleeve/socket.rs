//! UDP sockets of sleeve, with and without the "don't fragment" bit (DF). One system call sends or
//! receives several messages, each with several packets.
//!
//! `DualSocket` pairs an IPv4 and an IPv6 socket with the same options, and picks one by the
//! destination of a message. The module also asks the kernel for the path MTU, and wraps `poll` for
//! the worker threads.

use super::packet::Df;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use libc::{in_pktinfo, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, MsgFlags, SockaddrStorage, getsockopt, sendmsg, sockopt::IpMtu,
};
use nix::{getsockopt_impl, sockopt_impl};
use quinn_udp::{RecvMeta, UdpSocketState};
use socket2::{Domain, Protocol, SockAddr, Socket as RawSocket, Type};
use weave_os::sockopt::{self, set};
use weave_sockets::{SocketClaim, SocketKey};

/// Maximum number of packets in one message that all kernels support.
pub(crate) const MAX_SEGMENTS: usize = 64;
/// Maximum number of messages in one system call.
pub(crate) const MAX_MESSAGES: usize = 32;
/// Size of each socket's send and receive buffer, in bytes. That is enough for a few milliseconds
/// at 10 Gb/s.
const SOCKET_BUFFER_SIZE: usize = 4 << 20;

/// UDP socket for one address family.
pub(crate) struct FamilySocket {
    socket: RawSocket,
    /// Local address; its port is 0 if the kernel has chosen one.
    pub(crate) address: SocketAddr,
    state: UdpSocketState,
    _claim: SocketClaim,
}

/// UDP sockets for IPv4 and IPv6 with the same options. One of them may be missing.
pub(crate) struct DualSocket {
    ipv4: Option<FamilySocket>,
    ipv6: Option<FamilySocket>,
    /// The kernel can split a message into packets (UDP GSO).
    gso: AtomicBool,
}

/// Message to send: one packet, or several of equal size for one destination.
#[derive(Clone, Copy)]
pub(crate) struct UdpMessage<'a> {
    /// Destination address.
    pub(crate) remote: SocketAddr,
    /// Source address, of the same family. If unspecified, the kernel chooses one.
    pub(crate) local: IpAddr,
    /// Concatenated packets.
    pub(crate) contents: &'a [u8],
    /// Length of each packet except the last in bytes, if there are several.
    pub(crate) segment: Option<u16>,
    /// Traffic class: DSCP and ECN field.
    pub(crate) class: u8,
}

/// Purpose of a socket.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SocketPurpose {
    /// Sleeve packets, which are never fragmented if `df` is set. Several sockets share the port,
    /// and each has its `index`.
    Sleeve { df: Df, index: usize },
    /// Sending VXLAN: any source port, DF set, no checksum (wire.md 8.1).
    Vxlan,
}

impl DualSocket {
    /// Opens pair number `index` of the sockets that share `port`. They listen on `host`, or on all
    /// addresses if that is `None`. With `Df::Set`, their packets are never fragmented.
    pub(crate) fn shared(
        host: Option<IpAddr>,
        port: u16,
        index: usize,
        df: Df,
    ) -> io::Result<Self> {
        Self::open(host, port, SocketPurpose::Sleeve { df, index })
    }

    /// Opens sockets for sending VXLAN.
    pub(crate) fn vxlan() -> io::Result<Self> {
        Self::open(None, 0, SocketPurpose::Vxlan)
    }

    fn open(host: Option<IpAddr>, port: u16, purpose: SocketPurpose) -> io::Result<Self> {
        // Treat `::` like no address at all, so that it includes IPv4.
        let host = host.filter(|host| *host != Ipv6Addr::UNSPECIFIED);
        let open = |any: IpAddr| {
            let address = host.unwrap_or(any);
            (address.is_ipv4() == any.is_ipv4())
                .then(|| FamilySocket::open(SocketAddr::new(address, port), purpose))
                .transpose()
        };

        let ipv4 = open(Ipv4Addr::UNSPECIFIED.into())?;
        let ipv6 = match open(Ipv6Addr::UNSPECIFIED.into()) {
            // Tolerate a host without IPv6, but not a port that is in use.
            Err(error) if ipv4.is_some() && error.raw_os_error() != Some(libc::EADDRINUSE) => None,
            opened => opened?,
        };

        let mut opened = ipv4.iter().chain(&ipv6);
        let gso = AtomicBool::new(opened.all(|socket| socket.state.max_gso_segments() > 1));
        Ok(Self { ipv4, ipv6, gso })
    }

    /// Returns the socket for each family: IPv4, IPv6.
    pub(crate) fn both(&self) -> [Option<&FamilySocket>; 2] {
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

    /// Sends one packet from the address `local` with the given TTL. The kernel chooses either
    /// value if it is `None`.
    pub(crate) fn send_with_ttl(
        &self,
        packet: &[u8],
        to: SocketAddr,
        local: Option<IpAddr>,
        ttl: Option<u8>,
    ) -> io::Result<()> {
        let hops = ttl.map(libc::c_int::from);
        let (socket, control) = match to {
            SocketAddr::V4(_) => (&self.ipv4, hops.as_ref().map(ControlMessage::Ipv4Ttl)),
            SocketAddr::V6(_) => (&self.ipv6, hops.as_ref().map(ControlMessage::Ipv6HopLimit)),
        };
        let mut controls: Vec<_> = control.into_iter().collect();

        let ipv4_source;
        let ipv6_source;
        match (local, to) {
            (Some(IpAddr::V4(local)), SocketAddr::V4(_)) => {
                ipv4_source = in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr {
                        s_addr: local.to_bits().to_be(),
                    },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                controls.push(ControlMessage::Ipv4PacketInfo(&ipv4_source));
            }
            (Some(IpAddr::V6(local)), SocketAddr::V6(_)) => {
                ipv6_source = in6_pktinfo {
                    ipi6_ifindex: 0,
                    ipi6_addr: libc::in6_addr {
                        s6_addr: local.octets(),
                    },
                };
                controls.push(ControlMessage::Ipv6PacketInfo(&ipv6_source));
            }
            _ => {}
        }

        let socket = socket
            .as_ref()
            .ok_or(io::ErrorKind::Unsupported)?
            .socket
            .as_raw_fd();
        sendmsg(
            socket,
            &[IoSlice::new(packet)],
            &controls,
            MsgFlags::empty(),
            Some(&SockaddrStorage::from(to)),
        )?;
        Ok(())
    }

    /// Sends up to [`MAX_MESSAGES`] messages, and returns how many the kernel accepted: at least
    /// one. Stops before a message of a family other than the first.
    ///
    /// # Errors
    ///
    /// Returns the error of the first message if the kernel refuses it.
    pub(crate) fn send(&self, messages: &[UdpMessage<'_>]) -> io::Result<usize> {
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

impl FamilySocket {
    fn open(address: SocketAddr, purpose: SocketPurpose) -> io::Result<Self> {
        let (df, index) = match purpose {
            SocketPurpose::Sleeve { df, index } => (df, index),
            SocketPurpose::Vxlan => (Df::Set, 0),
        };

        let (socket, claim) = weave_sockets::open(SocketKey::Udp(address, index), || {
            Self::bind(address, purpose)
        })?;
        let state = UdpSocketState::new((&socket).into())?;

        // `UdpSocketState::new` changes the DF and timestamp options, so set them afterwards.
        sockopt::set_df(&socket, address.ip(), df == Df::Set)?;
        #[expect(
            clippy::let_underscore_must_use,
            reason = "timestamps only cost some time"
        )]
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

        Ok(Self {
            socket,
            address,
            state,
            _claim: claim,
        })
    }

    fn bind(address: SocketAddr, purpose: SocketPurpose) -> io::Result<RawSocket> {
        let socket = RawSocket::new(
            Domain::for_address(address),
            Type::DGRAM,
            Some(Protocol::UDP),
        )?;

        match purpose {
            SocketPurpose::Sleeve { .. } => socket.set_reuse_port(true)?,
            SocketPurpose::Vxlan => sockopt::omit_checksum(&socket, address.ip())?,
        }
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        sockopt::set_freebind(&socket)?;

        socket.bind(&address.into())?;
        Ok(socket)
    }

    /// Receives pending messages without waiting, each into a buffer of its own. Returns their
    /// number.
    pub(crate) fn receive(
        &self,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> io::Result<usize> {
        self.state.recv((&self.socket).into(), buffers, meta)
    }
}

impl AsFd for FamilySocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Control messages of `sendmmsg`, laid out as `CMSG_NXTHDR` expects them.
#[repr(C)]
struct ControlMessages {
    segment: libc::cmsghdr,
    /// Length of the segments, and padding.
    size: [u16; 4],
    class: libc::cmsghdr,
    /// Traffic class, and padding.
    class_value: [libc::c_int; 2],
    source: libc::cmsghdr,
    /// An `in_pktinfo` or `in6_pktinfo` with the source address, and padding.
    pktinfo: [u8; 24],
}

// Check that the struct has the size and alignment that `CMSG_SPACE` would give these messages.
const _: () = assert!(size_of::<ControlMessages>() == 88 && align_of::<ControlMessages>() == 8);

impl ControlMessages {
    fn new(message: &UdpMessage<'_>) -> Self {
        let mut pktinfo = [0; 24];
        match (message.remote, message.local) {
            (SocketAddr::V4(_), IpAddr::V4(local)) => {
                pktinfo[4..8].copy_from_slice(&local.octets())
            }
            (SocketAddr::V6(_), IpAddr::V6(local)) => {
                pktinfo[..16].copy_from_slice(&local.octets())
            }
            _ => {}
        }

        let source = match message.remote {
            SocketAddr::V4(_) => {
                control_header(libc::IPPROTO_IP, libc::IP_PKTINFO, size_of::<in_pktinfo>())
            }
            SocketAddr::V6(_) => control_header(
                libc::IPPROTO_IPV6,
                libc::IPV6_PKTINFO,
                size_of::<in6_pktinfo>(),
            ),
        };
        let class = match message.remote {
            SocketAddr::V4(_) => {
                control_header(libc::IPPROTO_IP, libc::IP_TOS, size_of::<libc::c_int>())
            }
            SocketAddr::V6(_) => control_header(
                libc::IPPROTO_IPV6,
                libc::IPV6_TCLASS,
                size_of::<libc::c_int>(),
            ),
        };

        Self {
            segment: control_header(libc::SOL_UDP, libc::UDP_SEGMENT, size_of::<u16>()),
            size: [message.segment.unwrap_or(0), 0, 0, 0],
            class,
            class_value: [message.class.into(), 0],
            source,
            pktinfo,
        }
    }
}

/// Returns the header of a control message with `len` bytes of data.
fn control_header(level: libc::c_int, kind: libc::c_int, len: usize) -> libc::cmsghdr {
    // SAFETY: a plain C struct of integers, for which zero is a valid value.
    let mut header: libc::cmsghdr = unsafe { MaybeUninit::zeroed().assume_init() };
    header.cmsg_level = level;
    header.cmsg_type = kind;
    header.cmsg_len = (size_of::<libc::cmsghdr>() + len) as _;
    header
}

/// Sends messages of one address family.
fn send_many(socket: &RawSocket, messages: &[UdpMessage<'_>]) -> io::Result<usize> {
    let count = messages.len().min(MAX_MESSAGES);
    let mut headers = [const { MaybeUninit::<libc::mmsghdr>::zeroed() }; MAX_MESSAGES];
    let mut vectors = [const { MaybeUninit::<libc::iovec>::uninit() }; MAX_MESSAGES];
    let mut addresses =
        [const { MaybeUninit::<(SockAddr, ControlMessages)>::uninit() }; MAX_MESSAGES];

    let slots = headers.iter_mut().zip(&mut vectors).zip(&mut addresses);
    for (message, ((header, vector), address)) in messages.iter().zip(slots) {
        let (address, controls) =
            address.write((message.remote.into(), ControlMessages::new(message)));
        // SAFETY: zero is a valid value for each field: integers and pointers.
        let header = &mut unsafe { header.assume_init_mut() }.msg_hdr;
        header.msg_name = address.as_ptr().cast_mut().cast();
        header.msg_namelen = address.len();

        // Skip the control messages that are not needed. A single packet without a traffic class
        // only needs the source address, which is short enough for the kernel to read without
        // allocating.
        let source = std::mem::offset_of!(ControlMessages, source);
        let skipped = match (message.segment, message.class) {
            (Some(_), _) => 0,
            (None, 0) => source,
            (None, _) => std::mem::offset_of!(ControlMessages, class),
        };

        // Size of the control message with the source address, as `CMSG_SPACE` computes it.
        let pktinfo = if message.remote.is_ipv4() { 32 } else { 40 };
        header.msg_controllen = (source - skipped + pktinfo) as _;
        header.msg_control = std::ptr::from_mut(controls)
            .wrapping_byte_add(skipped)
            .cast();

        header.msg_iov = vector.write(libc::iovec {
            iov_base: message.contents.as_ptr().cast_mut().cast(),
            iov_len: message.contents.len(),
        });
        header.msg_iovlen = 1;
    }

    // SAFETY: the first `count` headers are initialised, and point to data that outlives the call.
    // The kernel only reads the messages.
    let sent = unsafe {
        libc::sendmmsg(
            socket.as_raw_fd(),
            headers.as_mut_ptr().cast(),
            count as u32,
            0,
        )
    };
    usize::try_from(sent).map_err(|_| io::Error::last_os_error())
}

sockopt_impl!(
    Ipv6Mtu,
    GetOnly,
    libc::IPPROTO_IPV6,
    libc::IPV6_MTU,
    libc::c_int
);

/// Returns the path MTU as known to the kernel, in bytes of IP packet.
pub(crate) fn path_mtu(local: IpAddr, remote: SocketAddr) -> io::Result<u16> {
    let socket = RawSocket::new(
        Domain::for_address(remote),
        Type::DGRAM,
        Some(Protocol::UDP),
    )?;
    sockopt::set_df(&socket, remote.ip(), true)?;

    if !local.is_unspecified() {
        // The source address is built from `remote` to keep its scope ID, which a link-local
        // address needs.
        let mut from = weave_types::socket_address::with_port(remote, 0);
        from.set_ip(local);
        socket.bind(&from.into())?;
    }

    socket.connect(&remote.into())?;
    let mtu = match remote {
        SocketAddr::V4(_) => getsockopt(&socket, IpMtu)?,
        SocketAddr::V6(_) => getsockopt(&socket, Ipv6Mtu)?,
    };
    Ok(u16::try_from(mtu).unwrap_or(u16::MAX))
}

/// Time limit of [`wait`], as `poll` takes it.
#[derive(Clone, Copy)]
pub(crate) enum WaitTimeout {
    Immediate = 0,
    Never = -1,
}

/// Waits until a descriptor is readable or closed, or a signal arrives. Returns which descriptors
/// are ready. An entry that is `None` is never ready.
pub(crate) fn wait<const N: usize>(
    on: [Option<BorrowedFd<'_>>; N],
    timeout: WaitTimeout,
) -> io::Result<[bool; N]> {
    let mut polled = on.map(|fd| libc::pollfd {
        // The kernel ignores negative descriptors.
        fd: fd.map_or(-1, |fd| fd.as_raw_fd()),
        events: libc::POLLIN,
        revents: 0,
    });

    // SAFETY: `polled` has N entries.
    let result = unsafe {
        libc::poll(
            polled.as_mut_ptr(),
            N as libc::nfds_t,
            timeout as libc::c_int,
        )
    };
    if result < 0 {
        let error = io::Error::last_os_error();
        if error.kind() != io::ErrorKind::Interrupted {
            return Err(error);
        }
    }

    Ok(polled.map(|entry| entry.revents != 0))
}
