//! Interception of requests in the Docker API proxy: passes the bodies of create, start and exec
//! requests through their rewriting modules, and adds the container's weave address to inspect
//! responses (control.md 4.3).

use http_body_util::BodyExt;
use hyper::body::{Body as _, Incoming};
use hyper::header::CONTENT_LENGTH;
use hyper::{Request, Response, StatusCode};
use weave_api_types::Notice;
use weave_docker_client::MAX_RESPONSE;
use weave_http::client::read_body;
use weave_process::problems;

use super::body::{AnyBody, full_body, set_length};
use super::create::{self, ImageDefaults};
use super::inspect::InspectTarget;
use super::object::RawJsonObject;
use super::route::{DockerApiRoute, parameter};
use super::upstream::has_content_type;
use super::{Proxy, ProxyFailure, RewriteSettings, exec, start};
use crate::lifecycle::PendingStart;
use crate::network;

/// Maximum size of a request body that the proxy changes, in bytes.
const REQUEST_LIMIT: usize = 16 << 20;

/// Action after Docker's response.
pub(super) enum AfterResponse {
    Nothing,
    /// Wait until the container is attached.
    WaitForAttachment(PendingStart),
    /// Fill in the address on the weave network.
    FillInAddress(InspectTarget),
    /// Add this warning for the user.
    Warn(String),
}

/// Request that is ready to be sent to Docker.
type UpstreamRequest = Request<AnyBody>;

impl Proxy {
    /// Changes a request if it creates, starts or executes something in a container.
    pub(super) async fn intercept(
        &self,
        request: Request<Incoming>,
    ) -> Result<(UpstreamRequest, AfterResponse), ProxyFailure> {
        let path = request.uri().path().to_owned();
        match DockerApiRoute::from_path(&path) {
            DockerApiRoute::Create => self.create(request).await,
            DockerApiRoute::Start(id) => self.start(request, id).await,
            DockerApiRoute::ExecCreate(id) => {
                Ok((self.exec_create(request, id).await?, AfterResponse::Nothing))
            }
            DockerApiRoute::Inspect(inspected) if self.settings.rewrite_inspect => {
                Ok((unchanged(request), AfterResponse::FillInAddress(inspected)))
            }
            _ => Ok((unchanged(request), AfterResponse::Nothing)),
        }
    }

    async fn settings(&self) -> RewriteSettings {
        let mut settings = self.settings.clone();
        if let Some(dns) = &mut settings.dns {
            dns.address = (self.nameserver)().await;
        }
        settings
    }

    async fn create(
        &self,
        request: Request<Incoming>,
    ) -> Result<(UpstreamRequest, AfterResponse), ProxyFailure> {
        let name = parameter(request.uri().query().unwrap_or_default(), "name").unwrap_or_default();

        let mut passed_over = None;
        let ready = rewrite_body(request, async |body| {
            if create::is_sandbox_on_bridge(&body)? {
                if self.has_weave_driver(network::NAME).await? != Some(true) {
                    return Err(ProxyFailure::Unconfined("Docker lacks the network weave"));
                }
                return create::move_to_weave(body).map(Some);
            }

            if let Some(network) = create::other_network_of_sandbox(&body)?
                && self.has_weave_driver(&network).await? != Some(true)
            {
                return Err(ProxyFailure::Unconfined(
                    "its network is not one of weave's",
                ));
            }

            if create::skip_reason(&body, self.settings.default_ipalloc)?.is_some() {
                passed_over = create::passed_over(&body, self.settings.default_ipalloc);
                return Ok(None);
            }

            let image = self.image_of(&body).await?;
            create::rewrite(body, &name, &image, &self.settings().await)
        });
        let ready = ready.await?;

        let Some(network) = passed_over else {
            return Ok((ready, AfterResponse::Nothing));
        };
        if self.has_weave_driver(&network).await? != Some(false) {
            // The container's network doesn't appear to be a foreign one, so clear any earlier
            // warning.
            problems::set_notice("proxy", None);
            return Ok((ready, AfterResponse::Nothing));
        }

        let text = format!(
            "weave's proxy does not attach containers on the Docker network {network}. Those that are not on the \
             network weave as well reach no other host. To put all services of a Compose file there: run 'down', and add \
             'networks: {{default: {{external: true, name: weave}}}}' (docs/reference/compose.md)"
        );

        // Also log the warning and report it as a notice, because Compose 1 does not print the
        // warnings in Docker's responses.
        tracing::warn!(error = %text, "container not attached");
        problems::set_notice("proxy", Some(Notice::PassedOver(text.clone())));

        Ok((ready, AfterResponse::Warn(text)))
    }

    /// Returns the image that a request names. If the image is missing and containers are attached
    /// on request only, returns an empty image, which leaves it to Docker to report the error.
    async fn image_of(&self, request: &RawJsonObject) -> Result<ImageDefaults, ProxyFailure> {
        match self.image(&request.text("Image")?).await {
            Err(ProxyFailure::NoImage(_)) if !self.settings.default_ipalloc => {
                Ok(ImageDefaults::default())
            }
            found => found,
        }
    }

    async fn exec_create(
        &self,
        request: Request<Incoming>,
        name_or_id: &str,
    ) -> Result<UpstreamRequest, ProxyFailure> {
        let container = self.container(name_or_id).await?;
        let requested = container.requested_addresses(self.settings.default_ipalloc);
        if !container.has_wait_mount || requested.is_err() {
            return Ok(unchanged(request));
        }

        rewrite_body(request, async |body| exec::rewrite(body)).await
    }

    async fn start(
        &self,
        request: Request<Incoming>,
        name_or_id: &str,
    ) -> Result<(UpstreamRequest, AfterResponse), ProxyFailure> {
        let container = self.container(name_or_id).await?;
        if !container.uses_wait_program() {
            return Ok((unchanged(request), AfterResponse::Nothing));
        }

        let has_json_body = has_content_type(request.headers(), "application/json")
            && !request.body().is_end_stream();
        let ready = if has_json_body {
            let mut settings = self.settings().await;
            if !container.wants_dns() {
                settings.dns = None;
            }
            let hostname = container.hostname.as_deref().unwrap_or_default();
            rewrite_body(request, async |body| {
                start::rewrite(body, hostname, &settings)
            })
            .await?
        } else {
            unchanged(request)
        };

        // Tell the tracker before Docker starts the container, so that the start event isn't
        // missed.
        let start = self.lifecycle.expect_start(&container.id);
        Ok((ready, AfterResponse::WaitForAttachment(start)))
    }

    /// Fills the address on the weave network into a response. Without an address, the response
    /// stays as it is. `disconnected` completes when the client disconnects, and ends the wait for
    /// a pending attachment.
    pub(super) async fn with_address(
        &self,
        inspected: InspectTarget,
        response: Response<Incoming>,
        disconnected: impl Future<Output = ()>,
    ) -> Result<Response<AnyBody>, ProxyFailure> {
        let (mut head, body) = response.into_parts();
        let body = read_body(body, MAX_RESPONSE).await?;

        let filled = self.fill_in_address(inspected, &body, disconnected).await;
        let changed = filled.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot fill the weave address into a response from Docker");
            None
        });

        let body = changed.map_or(body, Into::into);
        set_length(&mut head.headers, body.len());
        Ok(Response::from_parts(head, full_body(body)))
    }

    async fn fill_in_address(
        &self,
        inspected: InspectTarget,
        body: &[u8],
        disconnected: impl Future<Output = ()>,
    ) -> Result<Option<Vec<u8>>, ProxyFailure> {
        let Some(response) = RawJsonObject::parse(body)? else {
            return Ok(None);
        };
        let Some((id, pid @ 1..)) = inspected.process(&response)? else {
            return Ok(None);
        };

        tokio::select! {
            () = self.lifecycle.wait_until_idle(&id) => {}
            () = disconnected => {}
        }

        let Some(address) = (self.find_address)(pid).await else {
            return Ok(None);
        };
        let changed = inspected.rewrite(response, &address)?;
        Ok(changed.as_ref().map(serde_json::to_vec).transpose()?)
    }
}

/// Adds a warning to the response to `create`, whose warnings Docker's clients print.
pub(super) async fn with_warning(
    response: Response<Incoming>,
    text: String,
) -> Result<Response<AnyBody>, ProxyFailure> {
    let (mut head, body) = response.into_parts();
    let mut body = read_body(body, MAX_RESPONSE).await?;

    if let Some(mut created) = RawJsonObject::parse(&body)? {
        created.set(
            "Warnings",
            &[created.texts("Warnings")?, vec![text]].concat(),
        )?;
        body = serde_json::to_vec(&created)?.into();
    }

    set_length(&mut head.headers, body.len());
    Ok(Response::from_parts(head, full_body(body)))
}

/// True if the address may be filled into this response.
pub(super) fn can_fill_in_address(response: &Response<Incoming>) -> bool {
    let length = response
        .headers()
        .get(CONTENT_LENGTH)
        .and_then(|value| value.to_str().ok()?.parse().ok());

    response.status() == StatusCode::OK && length.is_none_or(|length: usize| length <= MAX_RESPONSE)
}

/// Returns the request with its body unread.
fn unchanged(request: Request<Incoming>) -> UpstreamRequest {
    request.map(BodyExt::boxed_unsync)
}

/// Changes the JSON body of a request. A body that is not a JSON object is forwarded unchanged, so
/// that Docker reports the error.
async fn rewrite_body(
    request: Request<Incoming>,
    change: impl AsyncFnOnce(RawJsonObject) -> Result<Option<RawJsonObject>, ProxyFailure>,
) -> Result<UpstreamRequest, ProxyFailure> {
    let (mut head, body) = request.into_parts();
    let mut body = read_body(body, REQUEST_LIMIT).await?;

    if let Ok(Some(object)) = RawJsonObject::parse(&body)
        && let Some(changed) = change(object).await?
    {
        body = serde_json::to_vec(&changed)?.into();
        set_length(&mut head.headers, body.len());
    }

    Ok(Request::from_parts(head, full_body(body)))
}
