//! `weave map`: serves a read-only page of the cluster, or writes it as one file.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use axum::Router;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::Html;
use axum::routing::get;
use tokio::net::TcpListener;
use tokio::sync::Mutex;

use super::picture::{ClusterWatcher, INTERVAL};
use super::{print_json, warn};
use crate::{Env, Failure, Outcome, note, out};

/// Show the cluster as a map in the browser
#[derive(Debug, clap::Args)]
#[command(
    after_help = "The page is served on loopback until Ctrl-C. Anyone on this host who has its URL can see all flows.\n\n\
    Examples:\n  weave map\n  weave map --output map.html --rates"
)]
pub(crate) struct MapArgs {
    /// Port on loopback [default: a free one]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Write a snapshot as one HTML file instead
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["port", "json"])]
    output: Option<PathBuf>,
    /// Print a snapshot as JSON instead
    #[arg(long, conflicts_with = "port")]
    json: bool,
    /// Measure the rates of flows for two seconds before taking the snapshot
    #[arg(long, conflicts_with = "port")]
    rates: bool,
}

/// JavaScript of the page. The order matters: each file may only use the files before it.
const SCRIPT: &str = concat!(
    include_str!("map/text.js"),
    include_str!("map/graph.js"),
    include_str!("map/layout.js"),
    include_str!("map/route.js"),
    include_str!("map/draw.js"),
    include_str!("map/map.js"),
);

/// Returns the HTML page. `snapshot` is the JSON data to embed, or `null` to make the page fetch
/// its data from the server.
fn page(snapshot: &str) -> String {
    let nonce = format!("{:032x}", rand::random::<u128>());
    let page = include_str!("map/page.html")
        .replace("NONCE", &nonce)
        .replace("/* STYLE */", include_str!("map/style.css"))
        .replace("/* SCRIPT */", SCRIPT);
    page.replacen("SNAPSHOT", &weave_api_types::escape_html(snapshot), 1)
}

/// Writes a file that only this user can read, because a snapshot shows all flows of the cluster.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    if path.starts_with("/dev") {
        return fs::write(path, text);
    }

    // Replace an existing file instead of writing through it. It could belong to another user, or
    // be a symbolic link that came with a checked-out project.
    if path.symlink_metadata().is_ok() {
        fs::remove_file(path)?;
    }

    crate::bugreport::create_private(path, text.as_bytes())
}

/// Latest snapshot of the cluster, shared by all open pages.
struct SnapshotCache {
    watcher: ClusterWatcher,
    taken_at: Instant,
    json: String,
}

impl SnapshotCache {
    /// Returns the snapshot as JSON, after querying the cluster again if it is stale.
    async fn current(&mut self) -> Result<String, Failure> {
        if self.taken_at.elapsed() > INTERVAL / 2 {
            let picture = self.watcher.next().await?;
            self.taken_at = Instant::now();
            self.json = picture.to_json().to_string();
        }

        Ok(self.json.clone())
    }
}

pub(crate) async fn map(args: MapArgs, env: &Env) -> Outcome {
    let mut watcher = ClusterWatcher::new(env.client()).with_states();
    if args.rates {
        note("Measuring for two seconds ...");
        watcher.start_measuring().await?;
    }
    if args.json {
        return print_json(&watcher.next().await?.to_json());
    }

    if let Some(file) = args.output {
        let picture = watcher.next().await?;
        warn(picture.view.gaps());
        let written = write_private(&file, &page(&picture.to_json().to_string()));
        return written.map_err(|error| failure!("cannot write {}: {error}", file.display()));
    }

    let first = watcher.next().await?;
    warn(first.view.gaps());

    let port = args.port;
    let cannot_listen =
        |error| failure!("cannot listen on port {port}: {error}; choose another --port");
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .await
        .map_err(cannot_listen)?;
    let port = listener.local_addr().map_err(cannot_listen)?.port();

    let token = format!("{:032x}", rand::random::<u128>());
    let host = first.view.hosts.first().map_or("HOST", |host| &host.name);
    out(&format!(
        "The map is at http://127.0.0.1:{port}/{token}/\n\
         If this is a remote server, first run on your own machine:\n  ssh -N -L {port}:127.0.0.1:{port} {host}\n\
         Press Ctrl-C to stop.\n"
    ));

    // The cluster is queried on demand, so all browsers share one query, and none runs while no
    // page is open.
    let cache = Arc::new(Mutex::new(SnapshotCache {
        watcher,
        taken_at: Instant::now(),
        json: first.to_json().to_string(),
    }));
    let data = async move || {
        let current = cache.lock().await.current().await;
        let json = current.map_err(|failure| (StatusCode::SERVICE_UNAVAILABLE, failure.text))?;

        let headers = [
            (CONTENT_TYPE, "application/json"),
            (CACHE_CONTROL, "no-store"),
        ];
        Ok::<_, (StatusCode, String)>((headers, json))
    };

    let hint = "Use the address that 'weave map' printed.\n";
    let router = Router::new()
        .route(&format!("/{token}/"), get(async || Html(page("null"))))
        .route(&format!("/{token}/data"), get(data))
        .fallback(async move || (StatusCode::NOT_FOUND, hint));

    tokio::select! {
        result = axum::serve(listener, router) => result.map_err(Failure::error),
        _ = tokio::signal::ctrl_c() => Ok(()),
    }
}
