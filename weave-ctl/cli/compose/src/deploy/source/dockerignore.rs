//! The patterns of a `.dockerignore`. No I/O.
//!
//! The server's builder applies them again. They are needed here so that excluded files, which are
//! often large or secret, never leave this machine.

use std::path::{Path, PathBuf};

use globset::{GlobBuilder, GlobSet};

use super::contents::Visit;
use weave_release::tree::resolve;

#[derive(Default)]
pub(super) struct DockerIgnore {
    patterns: GlobSet,
    /// For each pattern that starts with `!`, the directories before its first wildcard.
    exceptions: Vec<Option<PathBuf>>,
}

impl DockerIgnore {
    pub fn parse(text: &str) -> Result<Self, globset::Error> {
        let mut patterns = GlobSet::builder();
        let mut exceptions = Vec::new();

        let lines = text.trim_start_matches('\u{feff}').lines();
        for line in lines.filter(|line| !line.starts_with('#')).map(str::trim) {
            let negated = line.strip_prefix('!');
            let path = resolve(
                Path::new(""),
                negated.unwrap_or(line).trim().trim_start_matches('/'),
            );
            if path.as_os_str().is_empty() {
                continue;
            }

            let glob = as_glob(&path.to_string_lossy());
            patterns.add(GlobBuilder::new(&glob).literal_separator(true).build()?);

            let literal = path
                .iter()
                .take_while(|name| !name.to_string_lossy().contains(['*', '?', '[', '\\']));
            exceptions.push(negated.map(|_| literal.collect()));
        }

        Ok(Self {
            patterns: patterns.build()?,
            exceptions,
        })
    }

    /// The last pattern that matches the path, or a directory above it, decides.
    pub fn visit(&self, path: &Path) -> Visit {
        let ancestors = path.ancestors().filter(|path| !path.as_os_str().is_empty());
        let last = ancestors.flat_map(|path| self.patterns.matches(path)).max();

        let Some(last) = last.filter(|last| self.exceptions[*last].is_none()) else {
            return Visit::Include;
        };

        let mut later = self.exceptions[last..].iter().flatten();
        if later.any(|prefix| prefix.starts_with(path) || path.starts_with(prefix)) {
            Visit::Search
        } else {
            Visit::Skip
        }
    }
}

/// Docker knows no alternatives in braces, and lets a leading `**` run into a name.
fn as_glob(pattern: &str) -> String {
    let pattern = pattern.replace('{', "\\{").replace('}', "\\}");

    match pattern.strip_prefix("**") {
        Some(rest) if !rest.is_empty() && !rest.starts_with('/') => format!("**/*{rest}"),
        _ => pattern,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn patterns_mean_what_they_mean_to_docker() {
        let text = "\u{feff}/secret\r\n# comment\r\n\r\n*.md\n!README.md\n**.pyc\n./docs/\n!docs/api/*.json\n{a,b}\n**/cache\n";
        let ignore = DockerIgnore::parse(text).unwrap();

        for (path, expected) in [
            ("secret", Visit::Skip),
            ("secret/key", Visit::Skip),
            ("app/secret", Visit::Include),
            ("NOTES.md", Visit::Skip),
            ("README.md", Visit::Include),
            ("app/NOTES.md", Visit::Include),
            ("app/main.pyc", Visit::Skip),
            ("docs", Visit::Search),
            ("docs/guide", Visit::Skip),
            ("docs/api/v1.json", Visit::Include),
            ("a", Visit::Include),
            ("cache", Visit::Skip),
            ("app/cache/file", Visit::Skip),
        ] {
            assert_eq!(ignore.visit(Path::new(path)), expected, "{path}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: prop::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn a_final_pattern_decides_whatever_precedes_it(text in "[a-c*?/!.#{}\\[\\]\r\n ]{0,40}", name in "[a-c]{1,3}") {
            for (line, is_included) in [(format!("!{name}"), true), (name.clone(), false)] {
                if let Ok(ignore) = DockerIgnore::parse(&format!("{text}\n{line}")) {
                    prop_assert_eq!(ignore.visit(Path::new(&name)) == Visit::Include, is_included);
                }
            }
        }
    }
}
