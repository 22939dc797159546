//! Connections that carry forwarded requests, and the Docker API proxy's own requests to the Docker
//! engine.

use hyper::body::{Body, Bytes, Incoming};
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::CONTENT_TYPE;
use hyper::{Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use weave_docker_client::images::ImageDetails;
use weave_docker_client::networks::Network;
use weave_http::client::{ConnectionTask, handshake};

use super::create::ImageDefaults;
use super::shared::SharedStream;
use super::{Proxy, ProxyFailure};
use crate::inspect::DockerContainer;

/// Characters that are escaped in a path. Existing escapes stay.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'/')
    .remove(b':')
    .remove(b'@')
    .remove(b'%')
    .remove(b'+');

/// HTTP connection to the Docker engine.
pub(super) struct UpstreamConnection<B> {
    pub(super) sender: SendRequest<B>,
    /// Byte stream below HTTP.
    pub(super) stream: SharedStream,
    pub(super) task: ConnectionTask,
}

impl Proxy {
    /// Opens a connection for one request, which keeps the letter case of header names.
    pub(super) async fn open<B>(&self) -> Result<UpstreamConnection<B>, ProxyFailure>
    where
        B: Body<Data = Bytes, Error: Into<Box<dyn std::error::Error + Send + Sync>>>
            + Send
            + 'static,
    {
        let stream = SharedStream::new(self.docker.connect().await?);

        let mut http = Builder::new();
        http.preserve_header_case(true).title_case_headers(true);
        let (sender, task) = handshake(&http, stream.clone()).await?;

        Ok(UpstreamConnection {
            sender,
            stream,
            task,
        })
    }

    /// Inspects a container, given its name, ID or the beginning of its ID.
    pub(super) async fn container(
        &self,
        name_or_id: &str,
    ) -> Result<DockerContainer, ProxyFailure> {
        let path = format!("/containers/{}/json", escape(name_or_id));
        let found = self.docker.find(&path).await?;

        found.ok_or_else(|| ProxyFailure::NoContainer(name_or_id.to_owned()))
    }

    /// Returns whether a network has one of weave's drivers; `None` if there is no such network.
    pub(super) async fn has_weave_driver(&self, name: &str) -> Result<Option<bool>, ProxyFailure> {
        let path = format!("/networks/{}", escape(name));
        let found: Option<Network> = self.docker.find(&path).await?;

        // A named network is a bridge with weave's IPAM driver.
        Ok(found.map(|network| {
            network.driver.contains("weave") || network.ipam.driver.contains("weave")
        }))
    }

    /// Inspects an image.
    pub(super) async fn image(&self, name: &str) -> Result<ImageDefaults, ProxyFailure> {
        let path = format!("/images/{}/json", escape(name));
        let found: Option<ImageDetails<ImageDefaults>> = self.docker.find(&path).await?;

        let image = found.ok_or_else(|| ProxyFailure::NoImage(name.to_owned()))?;
        Ok(image.config)
    }
}

fn escape(text: &str) -> String {
    utf8_percent_encode(text, ESCAPED).to_string()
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
