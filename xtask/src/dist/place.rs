//! Place at which a release is published. All addresses in its files follow from this one setting.

use std::str::FromStr;

use super::VERSION;

/// Addresses of a release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReleaseLocation {
    /// URL of the directory with the files; empty if they are not published.
    pub downloads: String,
    /// Name and tag of the container image.
    pub image: String,
}

impl Default for ReleaseLocation {
    /// Returns the addresses of files that are copied by hand. The image's name refers to no public
    /// registry, where a stranger could claim it.
    fn default() -> Self {
        Self {
            downloads: String::new(),
            image: format!("localhost/weave:{VERSION}"),
        }
    }
}

impl FromStr for ReleaseLocation {
    type Err = &'static str;

    fn from_str(url: &str) -> Result<Self, Self::Err> {
        let url = url.trim_end_matches('/');
        let is_plain = url
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b":/.-_".contains(&byte));
        let name = url
            .strip_prefix("https://")
            .or(url.strip_prefix("http://"))
            .filter(|name| is_plain && name.contains('/'));
        let name = name
            .ok_or("expected an address with a path, like https://example.org/weave")?
            .to_lowercase();

        Ok(match name.strip_prefix("github.com/") {
            Some(repository) => Self {
                downloads: format!("{url}/releases/download/v{VERSION}"),
                image: format!("ghcr.io/{repository}:{VERSION}"),
            },
            None => Self {
                downloads: format!("{url}/v{VERSION}"),
                image: format!("{name}:{VERSION}"),
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_address_determines_downloads_and_images() {
        for (url, downloads, image) in [
            (
                "https://example.org/weave/",
                "https://example.org/weave/v",
                "example.org/weave:",
            ),
            (
                "https://github.com/OWNER/NAME",
                "https://github.com/OWNER/NAME/releases/download/v",
                "ghcr.io/owner/name:",
            ),
        ] {
            let [downloads, image] = [downloads, image].map(|start| format!("{start}{VERSION}"));
            assert_eq!(url.parse(), Ok(ReleaseLocation { downloads, image }));
        }
        for wrong in [
            "example.org/weave",
            "https://example.org",
            "https://example.org/$(id)",
        ] {
            assert!(wrong.parse::<ReleaseLocation>().is_err(), "{wrong}");
        }
    }
}
