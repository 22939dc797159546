//! Tests of the three outcomes, against a scripted engine.

use axum::extract::Path;
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::containers::{self, ContainerStatus, Selection};
use crate::{DockerError, EngineUrl, Labels, networks, volumes};

/// Serves `router` on a socket in the returned directory.
fn serve(router: Router) -> (EngineUrl, TempDir) {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("docker.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    tokio::spawn(async move { axum::serve(listener, router).await });

    let engine = EngineUrl::new(&format!("unix://{}", socket.display())).unwrap();
    (engine, directory)
}

fn engine_with(routes: Router) -> (EngineUrl, TempDir) {
    let ping = get(([("Api-Version", "1.41")], "OK"));

    serve(Router::new().route("/_ping", ping).nest("/v1.41", routes))
}

pub(crate) fn listed_container() -> Value {
    json!({
        "Id": "a", "Names": ["/web/db", "/db"], "Labels": null, "ImageID": "i", "State": "stopping",
        "Mounts": null,
        "NetworkSettings": {"Networks": {"shop": {
            "EndpointID": "", "NetworkID": "n", "IPAddress": "10.40.0.2", "IPPrefixLen": 22,
            "GlobalIPv6Address": "",
        }}},
    })
}

#[tokio::test]
async fn only_the_engines_status_404_means_that_an_object_is_not_there() {
    let inspect = async |Path(name): Path<String>| match name.as_str() {
        "there" => (
            StatusCode::OK,
            Json(json!({"Name": "there", "Labels": null})),
        ),
        "odd" => (StatusCode::OK, Json(json!({}))),
        "gone" => (StatusCode::NOT_FOUND, Json(json!({"message": "gone"}))),
        _ => (StatusCode::BAD_GATEWAY, Json(json!({"message": "busy"}))),
    };
    let (engine, _directory) = engine_with(Router::new().route("/volumes/{name}", get(inspect)));

    assert!(volumes::find(&engine, "there").await.unwrap().is_some());
    assert!(volumes::find(&engine, "gone").await.unwrap().is_none());

    let odd = volumes::find(&engine, "odd").await;
    assert!(matches!(odd, Err(DockerError::Invalid(_))), "{odd:?}");
    let busy = volumes::find(&engine, "busy").await;
    assert!(matches!(busy, Err(DockerError::Refused(message)) if message == "busy"));
    assert!(networks::list(&engine).await.is_err(), "404 for a list");

    let (other_server, directory) = serve(Router::new());
    assert!(containers::exists(&other_server, "web").await.is_err());
    drop(directory);
    assert!(containers::exists(&other_server, "web").await.is_err());
}

#[tokio::test]
async fn null_is_empty_and_an_unknown_state_is_read() {
    let list = get(Json(json!([listed_container()])));
    let (engine, _directory) = engine_with(Router::new().route("/containers/json", list));

    let listed = containers::list::<Labels>(&engine, Selection::All).await;
    let container = &listed.unwrap()[0];

    assert_eq!(container.name(), "db");
    assert_eq!(container.status, ContainerStatus::Other);
    assert!(container.labels.is_empty());
    let endpoint = &container.endpoints["shop"];
    assert_eq!(endpoint.address, Some([10, 40, 0, 2].into()));
    assert_eq!((&endpoint.id, endpoint.ipv6_address), (&None, None));
}

/// The address of a container that seems to have none would be released.
#[tokio::test]
async fn a_missing_field_is_an_error() {
    for (object, field) in [
        ("", "State"),
        ("", "Labels"),
        ("", "NetworkSettings"),
        ("/NetworkSettings", "Networks"),
        ("/NetworkSettings/Networks/shop", "IPAddress"),
    ] {
        let mut container = listed_container();
        let fields = container.pointer_mut(object).unwrap();
        fields.as_object_mut().unwrap().remove(field);

        let list = get(Json(json!([container])));
        let (engine, _directory) = engine_with(Router::new().route("/containers/json", list));
        let listed = containers::list::<Labels>(&engine, Selection::All).await;

        assert!(matches!(listed, Err(DockerError::Invalid(_))), "{field}");
    }
}
