//! Byte stream of any kind: TCP, Unix socket or TLS.

use tokio::io::{AsyncRead, AsyncWrite};

/// Byte stream in both directions, for `Box<dyn Stream>`.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}
