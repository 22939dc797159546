//! Opening of a second TCP connection to a neighbour, which carries frames (wire.md 14.1).

use std::io;
use std::net::{IpAddr, SocketAddr};

use libc::{IPPROTO_TCP, TCP_NOTSENT_LOWAT};
use tokio::io::{AsyncRead, AsyncWrite};
use weave_os::sockopt;

use super::establish::{EstablishedConnection, HEADER_TIMEOUT};
use weave_mesh::handshake::{HEADER, STREAM, header};

/// Maximum number of bytes that wait in the kernel without having been sent.
const MAX_UNSENT: i32 = 32 << 10;

/// TCP connection that carries data frames. The dialling end has already sent the ticket that
/// identifies the connection to the listener.
pub struct Stream {
    /// Receiving half of the connection.
    pub reader: Box<dyn AsyncRead + Send + Sync + Unpin>,
    /// Sending half of the connection.
    pub writer: Box<dyn AsyncWrite + Send + Sync + Unpin>,
}

impl Stream {
    /// Connects to a neighbour, and presents a ticket.
    ///
    /// # Errors
    /// Fails if the neighbour does not answer within 20 s.
    pub async fn dial(from: IpAddr, to: SocketAddr, ticket: u64) -> io::Result<Self> {
        let from = Some(from).filter(|from| !weave_types::socket_address::is_link_local(*from));
        let socket = super::dial(to, from).await?;

        let negotiate = async {
            let mut link = EstablishedConnection::new(socket, HEADER_TIMEOUT)?;
            link.writer
                .write(&[&header(&(STREAM..=STREAM))[..], &ticket.to_be_bytes()].concat())
                .await?;
            link.reader.fill_in_time(HEADER.len()).await.map(|()| link)
        };
        negotiate.await.map(Self::from).map_err(io::Error::other)
    }
}

impl From<EstablishedConnection> for Stream {
    fn from(link: EstablishedConnection) -> Self {
        // A failure is ignored: without the option, frames just queue longer in the kernel.
        if let Some(socket) = &link.reader.socket {
            #[expect(clippy::let_underscore_must_use, reason = "this only affects latency")]
            let _ = sockopt::set(socket, IPPROTO_TCP, TCP_NOTSENT_LOWAT, MAX_UNSENT);
        }
        Self {
            reader: link.reader.half,
            writer: link.writer.half,
        }
    }
}
