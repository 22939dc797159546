//! Finds this machine's login for a registry.

use docker_credential::DockerCredential;
use weave_docker_client::registry::Login;

/// Returns the login that `docker pull` would use for an image.
pub(super) fn login_for(image: &str) -> Option<Login> {
    Some(
        match docker_credential::get_credential(registry_of(image)).ok()? {
            DockerCredential::IdentityToken(identity_token) => Login {
                identity_token,
                ..Login::default()
            },
            DockerCredential::UsernamePassword(username, password) => Login {
                username,
                password,
                ..Login::default()
            },
        },
    )
}

/// Returns the name under which Docker's configuration has the login for an image's registry.
fn registry_of(image: &str) -> &str {
    match image.split_once('/') {
        Some((host, _))
            if host != "docker.io" && (host.contains(['.', ':']) || host == "localhost") =>
        {
            host
        }
        _ => "https://index.docker.io/v1/",
    }
}
