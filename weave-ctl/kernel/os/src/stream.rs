//! A trait for code that works with any kind of byte stream: TCP, Unix socket or TLS.

use tokio::io::{AsyncRead, AsyncWrite};

/// A bidirectional byte stream. Combines the I/O traits so that they fit in one `Box<dyn Stream>`.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}
