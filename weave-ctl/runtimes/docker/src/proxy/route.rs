//! Recognises the requests that the Docker API proxy may change (control.md 4.3).

use super::inspect::InspectTarget;

/// Kind of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum DockerApiRoute<'a> {
    Create,
    /// Start or restart of the container with this ID.
    Start(&'a str),
    Inspect(InspectTarget),
    /// Command to be executed in the container with this ID.
    ExecCreate(&'a str),
    Other,
}

impl<'a> DockerApiRoute<'a> {
    /// Classifies a request by its path, with or without an API version.
    pub(super) fn from_path(path: &'a str) -> Self {
        let mut parts = path
            .strip_prefix('/')
            .unwrap_or_default()
            .split('/')
            .peekable();
        parts.next_if(|part| is_version(part));

        let parts: [Option<&str>; 4] = std::array::from_fn(|_| parts.next());
        match parts {
            [Some("containers"), Some("create"), None, _] => Self::Create,
            [
                Some("containers"),
                Some(id),
                Some("start" | "restart"),
                None,
            ] => Self::Start(id),
            [Some("containers"), Some(_), Some("json"), None] => {
                Self::Inspect(InspectTarget::Container)
            }
            [Some("containers"), Some(id), Some("exec"), None] => Self::ExecCreate(id),
            [Some("exec"), Some(_), Some("json"), None] => Self::Inspect(InspectTarget::Exec),
            _ => Self::Other,
        }
    }
}

/// True for an API version like `v1.41`.
fn is_version(part: &str) -> bool {
    part.strip_prefix('v').is_some_and(|number| {
        !number.is_empty() && number.bytes().all(|b| b.is_ascii_digit() || b == b'.')
    })
}

/// Returns the decoded value of a query parameter.
pub(super) fn parameter(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes())
        .find_map(|(key, value)| (key == name).then(|| value.into_owned()))
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_classified() {
        for (path, route) in [
            ("/containers/create", DockerApiRoute::Create),
            ("/v1.41/containers/create", DockerApiRoute::Create),
            ("/containers/abc/start", DockerApiRoute::Start("abc")),
            (
                "/v1.12/containers/a.b/restart",
                DockerApiRoute::Start("a.b"),
            ),
            (
                "/v1.41/containers/abc/json",
                DockerApiRoute::Inspect(InspectTarget::Container),
            ),
            ("/containers/abc/exec", DockerApiRoute::ExecCreate("abc")),
            (
                "/v1.41/exec/abc/json",
                DockerApiRoute::Inspect(InspectTarget::Exec),
            ),
            ("/exec/abc/start", DockerApiRoute::Other),
            ("/containers/json", DockerApiRoute::Other),
            ("/containers/abc/start/x", DockerApiRoute::Other),
            ("/v1.41/v1.41/containers/create", DockerApiRoute::Other),
            ("/x1.41/containers/create", DockerApiRoute::Other),
            ("/v/containers/create", DockerApiRoute::Other),
            ("/containers/create/", DockerApiRoute::Other),
            ("//containers/create", DockerApiRoute::Other),
            ("/", DockerApiRoute::Other),
            ("*", DockerApiRoute::Other),
        ] {
            assert_eq!(DockerApiRoute::from_path(path), route, "{path}");
        }
    }

    #[test]
    fn query_parameters_are_decoded() {
        for (query, value) in [
            ("name=foo", Some("foo")),
            ("x=1&name=f%2Do+o%c3%a4&name=z", Some("f-o o\u{e4}")),
            ("name", Some("")),
            ("name=%", Some("%")),
            ("name=%4", Some("%4")),
            ("name=%zz1", Some("%zz1")),
            ("names=x", None),
            ("", None),
        ] {
            assert_eq!(parameter(query, "name").as_deref(), value, "{query}");
        }
    }
}
