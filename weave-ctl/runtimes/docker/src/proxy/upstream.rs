//! Connections that carry forwarded requests, and the Docker API proxy's own requests to the Docker
//! engine.

use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::CONTENT_TYPE;
use hyper::{Method, Response, StatusCode};
use serde::de::DeserializeOwned;

use super::ProxyFailure;
use super::create::ImageDefaults;
use super::shared::SharedStream;
use crate::client::{self, DockerError, check_status};
use crate::engine::EngineAddress;
use crate::http::{ConnectionTask, exchange, handshake};
use crate::image::ImageResponse;
use crate::inspect::DockerContainer;

/// HTTP connection to the Docker engine.
pub(super) struct UpstreamConnection<B> {
    pub(super) sender: SendRequest<B>,
    /// Byte stream below HTTP.
    pub(super) stream: SharedStream,
    pub(super) task: ConnectionTask,
}

impl EngineAddress {
    /// Opens a connection for one request, which keeps the letter case of header names.
    pub(super) async fn open<B>(&self) -> Result<UpstreamConnection<B>, ProxyFailure>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>>
            + Send
            + 'static,
    {
        let connected = self.connect().await;
        let stream =
            SharedStream::new(connected.map_err(|e| ProxyFailure::Connect(e.to_string()))?);

        let mut http = Builder::new();
        http.preserve_header_case(true).title_case_headers(true);
        let (sender, task) = handshake(&http, stream.clone()).await?;

        Ok(UpstreamConnection {
            sender,
            stream,
            task,
        })
    }

    /// Sends a GET request in the engine's newest API version. `missing` is the failure for status 404.
    async fn get<T: DeserializeOwned>(
        &self,
        path: &str,
        missing: ProxyFailure,
    ) -> Result<T, ProxyFailure> {
        let request = client::json_request(Method::GET, path, None)?;
        let answer = async {
            let mut upstream = self.open().await?;
            match check_status(exchange(&mut upstream.sender, request).await?).await {
                Ok(response) => Ok(client::parse(response).await?),
                Err(DockerError::NotFound(_)) => Err(missing),
                Err(DockerError::Refused(message)) => Err(ProxyFailure::Other(message)),
                Err(DockerError::Unreachable(error)) => Err(error.into()),
            }
        };

        client::in_time(answer).await
    }

    /// Inspects a container, given its name, ID or the beginning of its ID.
    pub(super) async fn container(
        &self,
        name_or_id: &str,
    ) -> Result<DockerContainer, ProxyFailure> {
        let path = format!("/containers/{}/json", escape(name_or_id));
        self.get(&path, ProxyFailure::NoContainer(name_or_id.to_owned()))
            .await
    }

    /// Returns whether a network has one of weave's drivers; `None` if Docker does not describe it.
    pub(super) async fn has_weave_driver(&self, name: &str) -> Option<bool> {
        let path = format!("/networks/{}", escape(name));
        let found: Result<serde_json::Value, _> =
            self.get(&path, ProxyFailure::Other(String::new())).await;
        let network = found.ok()?;

        // A named network is a bridge with weave's IPAM driver.
        let drivers = [network.get("Driver")?, &network["IPAM"]["Driver"]];
        Some(
            drivers
                .iter()
                .any(|driver| driver.to_string().contains("weave")),
        )
    }

    /// Inspects an image.
    pub(super) async fn image(&self, name: &str) -> Result<ImageDefaults, ProxyFailure> {
        let path = format!("/images/{}/json", escape(name));
        let found: ImageResponse<ImageDefaults> = self
            .get(&path, ProxyFailure::NoImage(name.to_owned()))
            .await?;
        Ok(found.config.unwrap_or_default())
    }
}

/// Escapes text for a URL path. Existing escapes stay.
fn escape(text: &str) -> String {
    crate::http::percent_encode(text, b"-._~/:@%+")
}

/// True if the content type of a message is `wanted`.
pub(super) fn has_content_type(headers: &hyper::HeaderMap, wanted: &str) -> bool {
    headers.get(CONTENT_TYPE).is_some_and(|kind| kind == wanted)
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
