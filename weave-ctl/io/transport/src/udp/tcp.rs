//! One TCP connection of smoltcp, as a pure state machine that takes and returns segments without
//! IP headers.

use std::net::Ipv4Addr;
use std::time::Duration;

use smoltcp::iface::{Config, Interface, SocketHandle, SocketSet};
use smoltcp::phy::{ChecksumCapabilities, Device, DeviceCapabilities, Medium, RxToken, TxToken};
use smoltcp::socket::tcp::{CongestionControl, Socket, SocketBuffer};
use smoltcp::time::Instant;
use smoltcp::wire::{HardwareAddress, IPV4_HEADER_LEN, IpCidr, IpProtocol, Ipv4Packet, Ipv4Repr};

use super::datagram::MAX_SEGMENT;

/// Placeholder addresses for smoltcp, which needs IP headers. They never appear on the wire.
const LOCAL: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
const REMOTE: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 2);
const PORT: u16 = 1;
/// Size of the send buffer and of the receive buffer, in bytes.
const WINDOW: usize = 65_535;
/// Factor by which smoltcp's clock runs faster than real time. This shortens smoltcp's fixed
/// minimum retransmission timeout of 1 s to the 200 ms that Linux uses.
const CLOCK_RATE: u32 = 5;

/// TCP connection. Times count from its creation.
pub(super) struct Tcp {
    interface: Interface,
    sockets: SocketSet<'static>,
    handle: SocketHandle,
}

impl Tcp {
    /// Returns the accepting end.
    pub(super) fn listen() -> Self {
        let mut tcp = Self::new();
        #[expect(
            clippy::let_underscore_must_use,
            reason = "smoltcp refuses only an open socket, or port 0"
        )]
        let _ = tcp.socket().listen(PORT);
        tcp
    }

    /// Returns the dialling end.
    pub(super) fn connect() -> Self {
        let mut tcp = Self::new();
        let socket = tcp.sockets.get_mut::<Socket<'_>>(tcp.handle);
        #[expect(
            clippy::let_underscore_must_use,
            reason = "smoltcp refuses only an open socket, or an unspecified address"
        )]
        let _ = socket.connect(tcp.interface.context(), (REMOTE, PORT), (LOCAL, PORT));
        tcp
    }

    fn new() -> Self {
        let config = Config::new(HardwareAddress::Ip);
        let mut interface = Interface::new(config, &mut SegmentDevice::default(), Instant::ZERO);
        interface.update_ip_addrs(|addresses| addresses.extend([IpCidr::new(LOCAL.into(), 24)]));

        let buffer = || SocketBuffer::new(vec![0; WINDOW]);
        let mut socket = Socket::new(buffer(), buffer());
        socket.set_nagle_enabled(false);
        socket.set_congestion_control(CongestionControl::Reno);

        let mut sockets = SocketSet::new(Vec::new());
        let handle = sockets.add(socket);
        Self {
            interface,
            sockets,
            handle,
        }
    }

    pub(super) fn socket(&mut self) -> &mut Socket<'static> {
        self.sockets.get_mut(self.handle)
    }

    /// Handles a received segment, if any, and expired timers. Returns the segments to send.
    pub(super) fn poll(&mut self, now: Duration, received: Option<&[u8]>) -> Vec<Vec<u8>> {
        let mut wire = SegmentDevice {
            received: received.map(with_ip_header),
            sent: Vec::new(),
        };
        self.interface
            .poll(clock(now), &mut wire, &mut self.sockets);
        wire.sent
    }

    /// Returns the time at which [`Self::poll`] is due.
    pub(super) fn next_deadline(&mut self, now: Duration) -> Option<Duration> {
        let delay = self.interface.poll_delay(clock(now), &self.sockets)?;
        Some(now + Duration::from(delay) / CLOCK_RATE)
    }
}

fn clock(now: Duration) -> Instant {
    Instant::ZERO + (now * CLOCK_RATE).into()
}

fn with_ip_header(segment: &[u8]) -> Vec<u8> {
    let header = Ipv4Repr {
        src_addr: REMOTE,
        dst_addr: LOCAL,
        next_header: IpProtocol::Tcp,
        payload_len: segment.len(),
        hop_limit: 1,
    };
    let mut packet = Ipv4Packet::new_unchecked([&[0; IPV4_HEADER_LEN], segment].concat());
    header.emit(&mut packet, &ChecksumCapabilities::ignored());
    packet.into_inner()
}

/// In-memory network device that passes segments to and from smoltcp during one `poll`.
#[derive(Default)]
struct SegmentDevice {
    received: Option<Vec<u8>>,
    sent: Vec<Vec<u8>>,
}

struct ReceivedPacket(Vec<u8>);

impl Device for SegmentDevice {
    type RxToken<'a> = ReceivedPacket;
    type TxToken<'a> = &'a mut Self;

    fn receive(&mut self, _: Instant) -> Option<(ReceivedPacket, &mut Self)> {
        let packet = self.received.take()?;
        Some((ReceivedPacket(packet), self))
    }

    fn transmit(&mut self, _: Instant) -> Option<&mut Self> {
        Some(self)
    }

    fn capabilities(&self) -> DeviceCapabilities {
        let mut capabilities = DeviceCapabilities::default();
        capabilities.medium = Medium::Ip;
        capabilities.max_transmission_unit = IPV4_HEADER_LEN + MAX_SEGMENT;
        // Skip TCP's checksum: UDP has its own, and the messages in the stream are authenticated.
        capabilities.checksum = ChecksumCapabilities::ignored();
        capabilities
    }
}

impl RxToken for ReceivedPacket {
    fn consume<R, F: FnOnce(&[u8]) -> R>(self, read: F) -> R {
        read(&self.0)
    }
}

impl TxToken for &mut SegmentDevice {
    fn consume<R, F: FnOnce(&mut [u8]) -> R>(self, length: usize, write: F) -> R {
        let mut packet = vec![0; length];
        let result = write(&mut packet);
        self.sent
            .extend(packet.get(IPV4_HEADER_LEN..).map(<[u8]>::to_vec));
        result
    }
}
