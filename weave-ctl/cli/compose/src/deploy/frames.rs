//! Framing of the stream between the deploying machine and an agent.
//!
//! A frame is a kind, a length and a compressed payload. Files and images travel in small frames,
//! so that a slow link still shows signs of life.

use std::io;

use miniz_oxide::deflate::compress_to_vec;
use miniz_oxide::inflate::decompress_to_vec_with_limit;
use serde::Serialize;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite,
    AsyncWriteExt as _,
};

/// Line with which an agent's output starts. What precedes it comes from the login shell.
pub(super) const GREETING: &[u8] = b"weave-agent\n";
/// Largest payload of a [`Frame::Data`].
pub(super) const DATA_SIZE: u64 = 64 << 10;
/// Largest payload of any frame.
const MAX_SIZE: usize = 256 << 20;
const FASTEST_COMPRESSION: u8 = 1;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Heartbeat,
    /// Request or response, in JSON.
    Message(Vec<u8>),
    /// News about the step that an agent is taking, in JSON.
    Report(Vec<u8>),
    /// Part of a file, an image or a tunnel's traffic.
    Data(Vec<u8>),
    EndOfData,
}

impl Frame {
    pub fn message(content: &impl Serialize) -> io::Result<Self> {
        Ok(Self::Message(serde_json::to_vec(content)?))
    }

    /// Returns the next part of a file or an image, or else its end.
    pub async fn data_from(source: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let mut part = Vec::with_capacity(DATA_SIZE as usize);

        Ok(match source.take(DATA_SIZE).read_to_end(&mut part).await? {
            0 => Self::EndOfData,
            _ => Self::Data(part),
        })
    }

    pub async fn write(&self, output: &mut (impl AsyncWrite + Unpin)) -> io::Result<()> {
        let (kind, payload): (u8, &[u8]) = match self {
            Self::Heartbeat => (b'h', &[]),
            Self::Message(json) => (b'm', json),
            Self::Report(json) => (b'r', json),
            Self::Data(part) => (b'd', part),
            Self::EndOfData => (b'e', &[]),
        };

        let compressed = compress_to_vec(payload, FASTEST_COMPRESSION);
        let length = u32::try_from(compressed.len()).map_err(io::Error::other)?;

        let frame = [&[kind], &length.to_be_bytes()[..], &compressed].concat();
        output.write_all(&frame).await?;
        output.flush().await
    }

    pub async fn read(input: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let kind = input.read_u8().await?;
        let length = input.read_u32().await? as usize;
        if length > MAX_SIZE {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut compressed = vec![0; length];
        input.read_exact(&mut compressed).await?;
        let payload = decompress_to_vec_with_limit(&compressed, MAX_SIZE)
            .map_err(|_| io::ErrorKind::InvalidData)?;

        match kind {
            b'h' => Ok(Self::Heartbeat),
            b'm' => Ok(Self::Message(payload)),
            b'r' => Ok(Self::Report(payload)),
            b'd' => Ok(Self::Data(payload)),
            b'e' => Ok(Self::EndOfData),
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }
}

/// Discards everything up to and including the [`GREETING`].
pub(super) async fn skip_to_greeting(input: &mut (impl AsyncBufRead + Unpin)) -> io::Result<()> {
    let mut line = Vec::new();

    while !line.ends_with(GREETING) {
        line.clear();
        if input.read_until(b'\n', &mut line).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }

    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use futures_util::FutureExt as _;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn frames_arrive_after_whatever_a_login_prints(banner: Vec<u8>, payload: Vec<u8>) {
            let frames = [Frame::Data(payload.clone()), Frame::EndOfData, Frame::Message(payload)];
            let mut stream = [&banner, GREETING].concat();
            for frame in &frames {
                frame.write(&mut stream).now_or_never().unwrap().unwrap();
            }

            let mut input = stream.as_slice();
            skip_to_greeting(&mut input).now_or_never().unwrap().unwrap();
            for frame in frames {
                prop_assert_eq!(Frame::read(&mut input).now_or_never().unwrap().unwrap(), frame);
            }
        }

        #[test]
        fn a_frame_of_another_kind_or_with_a_missing_end_is_refused(payload: Vec<u8>, kind: u8, lost in 1..5usize) {
            let mut stream = Vec::new();
            Frame::Data(payload).write(&mut stream).now_or_never().unwrap().unwrap();
            let is_frame = |mut bytes: &[u8]| Frame::read(&mut bytes).now_or_never().unwrap().is_ok();
            prop_assert!(!is_frame(&stream[..stream.len() - lost]));

            stream[0] = kind;
            prop_assert_eq!(is_frame(&stream), b"hmrde".contains(&kind));
        }
    }
}
