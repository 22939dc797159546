//! Finds this machine's login for a registry.

use docker_credential::DockerCredential;
use weave_docker_client::registry::Login;
use weave_release::image::registry_of;

/// Returns the login that `docker pull` would use for an image.
pub(super) fn login_for(image: &str) -> Option<Login> {
    // Docker's configuration has Docker Hub under the URL of its first API.
    let key = match registry_of(image)? {
        host if host == "index.docker.io" => format!("https://{host}/v1/"),
        host => host,
    };

    Some(match docker_credential::get_credential(&key).ok()? {
        DockerCredential::IdentityToken(identity_token) => Login {
            identity_token,
            ..Login::default()
        },
        DockerCredential::UsernamePassword(username, password) => Login {
            username,
            password,
            ..Login::default()
        },
    })
}
