//! Requests for which the engine talks to a registry.

use std::collections::BTreeMap;
use std::fmt;

use data_encoding::BASE64URL;
use http_body_util::BodyExt as _;
use hyper::{Method, StatusCode};
use percent_encoding::utf8_percent_encode;
use serde::{Deserialize, Serialize};
use weave_http::client::TransportError;

use crate::images::REFERENCE;
use crate::request::{segment, successful_body, with_login};
use crate::{DockerError, EngineUrl};

/// Credentials for a registry. The default has none.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Login {
    pub username: String,
    pub password: String,
    /// Token for which the registry's login service gives an access token.
    #[serde(rename = "identitytoken")]
    pub identity_token: String,
    #[serde(rename = "registrytoken")]
    pub access_token: String,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").finish_non_exhaustive()
    }
}

impl Login {
    fn header(&self) -> Result<String, DockerError> {
        Ok(BASE64URL.encode(&serde_json::to_vec(self)?))
    }
}

/// Line of a pull's response.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct PullEvent {
    id: String,
    status: String,
    progress_detail: Option<LayerProgress>,
    error_detail: Option<PullError>,
}

#[derive(Clone, Copy, Default, Deserialize)]
#[serde(default)]
struct LayerProgress {
    current: u64,
    total: u64,
}

#[derive(Deserialize)]
struct PullError {
    message: String,
}

/// Pulls an image by a reference that has a tag or a digest. `on_progress` gets the number of bytes that
/// have arrived, and that of all layers whose download has begun.
///
/// # Errors
/// With the engine's message.
pub async fn pull(
    engine: &EngineUrl,
    reference: &str,
    platform: Option<&str>,
    login: &Login,
    mut on_progress: impl FnMut(u64, u64),
) -> Result<(), DockerError> {
    let path = format!(
        "/images/create?fromImage={}&platform={}",
        segment(reference),
        segment(platform.unwrap_or_default())
    );
    let (response, _connection) = with_login(engine, Method::POST, &path, &login.header()?).await?;
    let mut body = successful_body(response).await?;

    let mut unread = Vec::new();
    let mut layers = BTreeMap::<String, LayerProgress>::new();
    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| TransportError::Body(error.to_string()))?;
        unread.extend_from_slice(frame.data_ref().map_or(&[], |data| data.as_ref()));

        while let Some(end) = memchr::memchr(b'\n', &unread) {
            let event: PullEvent = serde_json::from_slice(unread.drain(..=end).as_slice())?;
            if let Some(error) = event.error_detail {
                return Err(DockerError::Refused(error.message));
            }

            let layer = layers.entry(event.id).or_default();
            match event
                .progress_detail
                .filter(|_| event.status == "Downloading")
            {
                Some(progress) => *layer = progress,
                None => layer.current = layer.total,
            }
        }
        on_progress(
            layers.values().map(|layer| layer.current).sum(),
            layers.values().map(|layer| layer.total).sum(),
        );
    }
    Ok(())
}

/// Returns whether an image's registry answers, and denies the image to this login.
///
/// The status of a failed pull doesn't tell, but that of a request for the manifest is the registry's own.
///
/// # Errors
/// If the engine doesn't answer.
pub async fn refuses(
    engine: &EngineUrl,
    reference: &str,
    login: &Login,
) -> Result<bool, DockerError> {
    let path = format!(
        "/distribution/{}/json",
        utf8_percent_encode(reference, REFERENCE)
    );
    let status_for = async |login: &Login| {
        let (response, _connection) =
            with_login(engine, Method::GET, &path, &login.header()?).await?;
        Ok::<_, DockerError>(response.status())
    };

    // Without credentials, the engine gives up before it asks a registry that wants a password. With a
    // token it asks, and doesn't send the token to such a registry.
    let mut status = status_for(login).await?;
    if status.is_server_error() && *login == Login::default() {
        status = status_for(&Login {
            access_token: "none".to_owned(),
            ..Login::default()
        })
        .await?;
    }

    Ok([
        StatusCode::UNAUTHORIZED,
        StatusCode::FORBIDDEN,
        StatusCode::TOO_MANY_REQUESTS,
    ]
    .contains(&status))
}
