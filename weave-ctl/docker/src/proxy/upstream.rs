//! Connections that carry forwarded requests, and the Docker API proxy's own requests to the Docker engine.

use http_body_util::Full;
use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::{CONTENT_TYPE, HOST, HeaderValue};
use hyper::{Request, Response, StatusCode};
use serde::de::DeserializeOwned;

use super::Failure;
use super::create::Image;
use super::shared::SharedStream;
use crate::client::{self, MAX_RESPONSE, check_status};
use crate::engine::Engine;
use crate::http::{ConnectionTask, exchange, handshake, read_body};
use crate::inspect::DockerContainer;

/// HTTP connection to the Docker engine.
pub(super) struct Upstream<B> {
    pub(super) sender: SendRequest<B>,
    /// Byte stream below HTTP.
    pub(super) stream: SharedStream,
    pub(super) task: ConnectionTask,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "PascalCase")]
struct InspectedImage {
    #[serde(default)]
    config: Option<Image>,
}

impl Engine {
    /// Opens a connection for one request, which keeps the letter case of header names.
    pub(super) async fn open<B>(&self) -> Result<Upstream<B>, Failure>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>> + Send + 'static,
    {
        let stream = self
            .connect()
            .await
            .map_err(|e| Failure::Connect(e.to_string()))?;
        let stream = SharedStream::new(stream);
        let mut http = Builder::new();
        http.preserve_header_case(true).title_case_headers(true);
        let (sender, task) = handshake(&http, stream.clone()).await?;
        Ok(Upstream { sender, stream, task })
    }

    /// Sends a GET request in the engine's newest API version. Returns `None` for status 404.
    async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Failure> {
        client::in_time(self.get_without_limit(path)).await
    }

    async fn get_without_limit<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>, Failure> {
        let mut upstream = self.open::<Full<Bytes>>().await?;
        let request = Request::get(path).header(HOST, HeaderValue::from_static("docker"));
        let request = request
            .body(Full::default())
            .map_err(|e| Failure::Request(e.to_string()))?;
        let response = exchange(&mut upstream.sender, request).await?;
        match check_status(response).await {
            Ok(response) => Ok(Some(client::parse(
                &read_body(response.into_body(), MAX_RESPONSE).await?,
            )?)),
            Err(client::DockerError::NotFound(_)) => Ok(None),
            Err(client::DockerError::Refused(message)) => Err(Failure::Other(message)),
            Err(client::DockerError::Unreachable(error)) => Err(error.into()),
        }
    }

    /// Inspects a container, given its name, ID or the beginning of its ID.
    pub(super) async fn container(&self, id: &str) -> Result<DockerContainer, Failure> {
        let found = self.get(&format!("/containers/{}/json", escape(id))).await?;
        found.ok_or_else(|| Failure::NoContainer(id.to_owned()))
    }

    /// Inspects an image.
    pub(super) async fn image(&self, name: &str) -> Result<Image, Failure> {
        let found: Option<InspectedImage> = self.get(&format!("/images/{}/json", escape(name))).await?;
        let found = found.ok_or_else(|| Failure::NoImage(name.to_owned()))?;
        Ok(found.config.unwrap_or_default())
    }
}

/// Escapes text for a URL path. Existing escapes stay.
fn escape(text: &str) -> String {
    let plain = |b: &u8| b.is_ascii_alphanumeric() || b"-._~/:@%+".contains(b);
    text.bytes()
        .map(|b| {
            if plain(&b) {
                char::from(b).to_string()
            } else {
                format!("%{b:02X}")
            }
        })
        .collect()
}

/// True if the content type of a message is `wanted`.
pub(super) fn has_content_type(headers: &hyper::HeaderMap, wanted: &str) -> bool {
    headers
        .get(CONTENT_TYPE)
        .is_some_and(|kind| kind.as_bytes() == wanted.as_bytes())
}

/// True if Docker's response turns the connection into a stream.
pub(super) fn is_stream(response: &Response<Incoming>) -> bool {
    let headers = response.headers();
    let framed = headers.contains_key(hyper::header::CONTENT_LENGTH)
        || headers.contains_key(hyper::header::TRANSFER_ENCODING);
    let kinds = [
        "application/vnd.docker.raw-stream",
        "application/vnd.docker.multiplexed-stream",
    ];
    response.status() == StatusCode::SWITCHING_PROTOCOLS
        || (response.status() == StatusCode::OK
            && !framed
            && kinds.iter().any(|kind| has_content_type(headers, kind)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped_for_paths() {
        assert_eq!(escape("reg:5000/a/b@sha256:0"), "reg:5000/a/b@sha256:0");
        assert_eq!(escape("a b?c#d\r\n"), "a%20b%3Fc%23d%0D%0A");
    }
}
