//! The repairs that `weave doctor --fix` performs. Each reports its result in one line.

use std::path::Path;

use weave_api_types::v1::addresses::AdoptRing;
use weave_doctor::Fix;
use weave_endpoints::reconnect::ReconnectPort;

use crate::{Env, Failure};

/// Applies a repair. Returns what was done, or why it failed.
pub async fn apply(fix: &Fix, env: &Env) -> String {
    let (what, done) = match fix {
        Fix::Adopt { peer } => (
            format!("take over the address ring of {peer}"),
            adopt(env, peer).await,
        ),
        Fix::Forget { target } => (
            format!("forget the target {target}"),
            post(env, "/forget", target).await,
        ),
        Fix::Reconnect { target } => (
            format!("retry the target {target}"),
            post(env, "/connect", target).await,
        ),
        Fix::Replug { port } => (
            format!("put {port} into the bridge again"),
            reconnect(env, port).await,
        ),
        Fix::Remove { path } => (
            format!("remove {path}"),
            weave_os::file::remove(Path::new(path))
                .map(|()| String::new())
                .map_err(Failure::error),
        ),
    };

    match done {
        Ok(result) if result.is_empty() => format!("done: {what}"),
        Ok(result) => format!("done: {what}: {result}"),
        Err(failure) => format!("failed: {what}: {}", failure.text.trim()),
    }
}

async fn adopt(env: &Env, peer: &str) -> Result<String, Failure> {
    let peer = Some(peer.to_owned());
    Ok(env.client().send(&AdoptRing { peer }).await?.to_string())
}

async fn post(env: &Env, path: &str, peer: &str) -> Result<String, Failure> {
    let client = env.client();
    match client.request("POST", path, &[("peer", peer)]).await {
        Ok(reply) if matches!(reply.status, 404 | 405) => {
            bail!("this daemon does not support the repair")
        }
        response => Ok(client.outcome(response)?.trim().replace('\n', "; ")),
    }
}

async fn reconnect(env: &Env, port: &str) -> Result<String, Failure> {
    let port = port.to_owned();
    let reconnected = env.client().send(&ReconnectPort { port }).await?;
    Ok(reconnected.notes.join("; "))
}
