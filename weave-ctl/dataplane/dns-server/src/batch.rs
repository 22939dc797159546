//! Receives and sends many datagrams per system call, as system calls are most of the cost of a
//! response.
//!
//! On a socket that listens on all addresses, each response leaves from the address that received
//! the query.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant, UNIX_EPOCH};

use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, MultiHeaders, SockaddrIn, recvmmsg, sendmmsg,
};
use nix::sys::time::TimeSpec;

use crate::client_networks::QueryArrival;
use crate::wire::Transport;

/// Maximum number of datagrams per call.
pub(crate) const MAX_BATCH: usize = 32;
/// Maximum length of a query, in bytes. Longer datagrams are dropped, and a connection with a
/// longer query is closed.
pub(crate) const MAX_QUERY: usize = 2048;
/// Index that no interface has.
const NO_INTERFACE: u32 = 0;

/// Addresses of a datagram's client and of this server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DatagramEndpoints {
    /// Address and port of the client.
    pub(crate) client: SocketAddrV4,
    /// Address of this server to which the query was sent.
    pub(crate) server: Option<Ipv4Addr>,
}

/// Buffers for received datagrams.
pub(crate) struct DatagramBatch {
    queries: Box<[[u8; MAX_QUERY]]>,
    received: Vec<ReceivedDatagram>,
}

/// Datagram in a [`DatagramBatch`].
struct ReceivedDatagram {
    endpoints: DatagramEndpoints,
    arrival: QueryArrival,
    /// Index of its buffer.
    index: usize,
    length: usize,
}

impl Default for DatagramBatch {
    fn default() -> Self {
        Self {
            queries: vec![[0; MAX_QUERY]; MAX_BATCH].into(),
            received: Vec::with_capacity(MAX_BATCH),
        }
    }
}

impl DatagramBatch {
    /// Receives up to [`MAX_BATCH`] queued datagrams, or fails with `WouldBlock`. Datagrams too
    /// long for a query are skipped.
    pub(crate) fn receive(&mut self, socket: &impl AsRawFd) -> io::Result<()> {
        self.received.clear();

        let mut buffers: Vec<_> = self
            .queries
            .iter_mut()
            .map(|query| [IoSliceMut::new(query)])
            .collect();
        let control_space = nix::cmsg_space!(libc::in_pktinfo, TimeSpec);
        let mut headers = MultiHeaders::<SockaddrIn>::preallocate(MAX_BATCH, Some(control_space));
        let flags = MsgFlags::MSG_DONTWAIT;
        let datagrams = recvmmsg(socket.as_raw_fd(), &mut headers, &mut buffers, flags, None)?;

        // The clocks are read in this order so that a delay between the two reads makes datagrams
        // seem older, not newer.
        let now = Instant::now();
        let unix_now = UNIX_EPOCH.elapsed().unwrap_or(Duration::ZERO);

        for (index, datagram) in datagrams.enumerate() {
            let mut server = None;
            let mut interface = NO_INTERFACE;
            let mut age = Duration::ZERO;
            for control in datagram.cmsgs().into_iter().flatten() {
                match control {
                    ControlMessageOwned::Ipv4PacketInfo(info) => {
                        server = Some(info.ipi_spec_dst.s_addr.to_ne_bytes().into());
                        interface = info.ipi_ifindex.cast_unsigned();
                    }
                    ControlMessageOwned::ScmTimestampns(time) => {
                        age = unix_now.saturating_sub(time.into())
                    }
                    _ => {}
                }
            }

            let is_complete = !datagram.flags.contains(MsgFlags::MSG_TRUNC);
            if is_complete
                && let Some(client) = datagram.address.map(SocketAddrV4::from)
                && let Some(time) = now.checked_sub(age)
            {
                let arrival = QueryArrival {
                    source: *client.ip(),
                    destination: server,
                    interface: Some(interface),
                    transport: Transport::Udp,
                    time,
                };
                self.received.push(ReceivedDatagram {
                    endpoints: DatagramEndpoints { client, server },
                    arrival,
                    index,
                    length: datagram.bytes,
                });
            }
        }

        Ok(())
    }

    /// Returns the datagrams received by the last call of [`DatagramBatch::receive`], with their
    /// arrivals. On a socket without `SO_TIMESTAMPNS`, the time of an arrival is that of the call.
    pub(crate) fn queries(&self) -> impl Iterator<Item = (DatagramEndpoints, QueryArrival, &[u8])> {
        self.received.iter().filter_map(|datagram| {
            let query = self.queries.get(datagram.index)?.get(..datagram.length)?;
            Some((datagram.endpoints, datagram.arrival, query))
        })
    }
}

/// Returns a buffer for the control message with this server's address.
fn address_space() -> Vec<u8> {
    nix::cmsg_space!(libc::in_pktinfo)
}

/// Sends responses without blocking. A response that the kernel does not accept at once is dropped,
/// and its client will retry.
pub(crate) fn send(
    socket: &impl AsRawFd,
    mut endpoints: &[DatagramEndpoints],
    mut answers: &[Vec<u8>],
) {
    while let Some(DatagramEndpoints { server, .. }) = endpoints.first() {
        // All datagrams of one call leave from the same address.
        let clients: Vec<_> = endpoints
            .iter()
            .take_while(|next| next.server == *server)
            .map(|next| Some(SockaddrIn::from(next.client)))
            .collect();
        let buffers: Vec<_> = answers
            .iter()
            .map(|answer| [IoSlice::new(answer)])
            .take(clients.len())
            .collect();

        let info = server.map(|server| libc::in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: libc::in_addr {
                s_addr: u32::from_ne_bytes(server.octets()),
            },
            ipi_addr: libc::in_addr { s_addr: 0 },
        });
        let control: Vec<_> = info.iter().map(ControlMessage::Ipv4PacketInfo).collect();
        let mut headers = MultiHeaders::<SockaddrIn>::preallocate(
            clients.len(),
            server.is_some().then(address_space),
        );

        let socket = socket.as_raw_fd();
        let flags = MsgFlags::MSG_DONTWAIT;
        let sent = sendmmsg(socket, &mut headers, &buffers, &clients, &control, flags);

        // `sendmmsg` only fails if it cannot send the first datagram, so skip that one and go on.
        let done = sent.map_or(1, |sent| sent.count().max(1));
        endpoints = &endpoints[done..];
        answers = &answers[done..];
    }
}
