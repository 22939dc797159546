//! The byte stream that carries a peer connection: either TCP, or weave's reliable stream over UDP.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsRawFd as _, RawFd};

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

use super::udp::UdpStream;
use super::{canonical, socket};

/// Stream on which a connection runs.
pub enum ByteStream {
    Tcp(TcpStream),
    Udp(UdpStream),
}

impl From<TcpStream> for ByteStream {
    fn from(stream: TcpStream) -> Self {
        Self::Tcp(stream)
    }
}

/// Parts of a [`ByteStream`].
pub(crate) struct ByteStreamParts {
    pub(crate) read: Box<dyn AsyncRead + Send + Sync + Unpin>,
    pub(crate) write: Box<dyn AsyncWrite + Send + Sync + Unpin>,
    pub(crate) socket: Option<RawFd>,
    pub(crate) local: SocketAddr,
    pub(crate) remote: SocketAddr,
}

impl ByteStream {
    pub(crate) fn into_parts(self) -> io::Result<ByteStreamParts> {
        match self {
            Self::Tcp(stream) => {
                socket::configure(&stream)?;
                let local = canonical(stream.local_addr()?);
                let remote = canonical(stream.peer_addr()?);
                let socket = Some(stream.as_raw_fd());

                let (read, write) = stream.into_split();
                Ok(ByteStreamParts {
                    read: Box::new(read),
                    write: Box::new(write),
                    socket,
                    local,
                    remote,
                })
            }
            Self::Udp(stream) => {
                let remote = stream.remote();
                let local = match remote {
                    SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
                    SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
                };

                let (read, write) = tokio::io::split(stream);
                Ok(ByteStreamParts {
                    read: Box::new(read),
                    write: Box::new(write),
                    socket: None,
                    local,
                    remote,
                })
            }
        }
    }
}
