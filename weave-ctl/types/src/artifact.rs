//! Search for the files that are installed with the program: the BPF object, and helpers such as `weave-wait`.

use std::path::{Path, PathBuf};

/// Error for a missing file; the text says how to get the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "no {name}: looked for {}; build it with `cargo xtask build-ebpf`, install it with \
     `cargo xtask install`, or name it in {variable}",
    .searched.iter().map(|p| p.display().to_string()).collect::<Vec<_>>().join(", ")
)]
pub struct NotFound {
    /// Name of the file.
    pub(crate) name: &'static str,
    /// Environment variable that can contain the path.
    pub(crate) variable: &'static str,
    /// Paths that were tried.
    pub(crate) searched: Vec<PathBuf>,
}

/// Returns the path of an installed file: the one in the environment variable `variable`, else the first
/// existing one in a development tree's `target/bpf`, beside the executable, or in `../lib/weave`.
///
/// # Errors
/// Fails if no such file exists.
pub fn find(name: &'static str, variable: &'static str) -> Result<PathBuf, NotFound> {
    let named = std::env::var_os(variable).map(PathBuf::from);
    let exe = std::env::current_exe().unwrap_or_default();
    let searched = match named {
        Some(path) => vec![path],
        None => candidates(&exe, name),
    };
    let found = searched.iter().find(|path| path.is_file()).cloned();
    found.ok_or(NotFound {
        name,
        variable,
        searched,
    })
}

fn candidates(exe: &Path, name: &str) -> Vec<PathBuf> {
    let dir = exe.parent().unwrap_or(Path::new("/"));
    // In a development tree the executable is in target/debug, or in target/debug/deps for tests. target/bpf is
    // searched first, because the `weave-wait` that cargo builds beside the executable is not statically linked.
    let tree = dir
        .ancestors()
        .skip(1)
        .take(2)
        .map(|up| up.join("bpf").join(name));
    tree.chain([dir.join(name), dir.join("../lib/weave").join(name)])
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_error_lists_the_paths_and_the_remedy() {
        let searched = candidates(Path::new("/usr/local/bin/weave-ctl"), "weave.bpf.o");
        assert_eq!(
            searched.last().map(PathBuf::as_path),
            Some(Path::new("/usr/local/bin/../lib/weave/weave.bpf.o"))
        );
        let tree = candidates(Path::new("/src/target/debug/weave-ctl"), "weave-wait");
        assert_eq!(
            tree.first().map(PathBuf::as_path),
            Some(Path::new("/src/target/bpf/weave-wait"))
        );
        let text = NotFound {
            name: "weave.bpf.o",
            variable: "WEAVE_BPF_OBJECT",
            searched,
        }
        .to_string();
        assert!(
            text.contains("/usr/local/bin/weave.bpf.o") && text.contains("cargo xtask build-ebpf"),
            "{text}"
        );
    }
}
