//! Checks that the crates in `weave-ctl` import each other as docs/architecture.md says.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use xtask::shell::{cargo, root, stdout_of};

/// A crate may import its own layer and those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Layer {
    Model,
    /// `weave-os`, which only extends the standard library, so that the command line may use it.
    Os,
    Control,
    Kernel,
    Io,
    Dataplane,
    Observe,
    Runtimes,
    Compat,
    Daemon,
    Cli,
    CommandLine,
}

/// Libraries that would let a state machine do I/O.
const IO_LIBRARIES: [&str; 6] = ["tokio", "nix", "aya", "redb", "rtnetlink", "netlink-proto"];

#[derive(Deserialize)]
struct Metadata {
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    manifest_path: PathBuf,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    /// `dev` or `build`; missing for a normal dependency.
    kind: Option<String>,
}

impl Package {
    /// Returns `None` for a crate outside `weave-ctl`.
    fn layer(&self) -> Result<Option<Layer>> {
        let Ok(path) = self.manifest_path.strip_prefix(root().join("weave-ctl")) else {
            return Ok(None);
        };

        let group = path.iter().next().and_then(|group| group.to_str());
        let layer = match group.context("the path is empty")? {
            "model" => Layer::Model,
            "control" => Layer::Control,
            "kernel" if self.name == "weave-os" => Layer::Os,
            "kernel" => Layer::Kernel,
            "io" => Layer::Io,
            "dataplane" => Layer::Dataplane,
            "observe" => Layer::Observe,
            "runtimes" => Layer::Runtimes,
            "compat" => Layer::Compat,
            "daemon" => Layer::Daemon,
            "cli" => Layer::Cli,
            "Cargo.toml" => Layer::CommandLine,
            _ => bail!(
                "move {} into one of the groups in docs/architecture.md",
                self.name
            ),
        };
        Ok(Some(layer))
    }
}

fn may_import(importer: Layer, imported: Layer) -> bool {
    match (importer, imported) {
        (Layer::Control, Layer::Os) | (Layer::Kernel, Layer::Control) => false,
        (Layer::CommandLine, Layer::Kernel | Layer::Io | Layer::Dataplane)
        | (Layer::Runtimes, Layer::Observe) => false,
        _ => imported <= importer,
    }
}

#[test]
fn no_crate_imports_what_it_must_not_know() -> Result<()> {
    let metadata = stdout_of(cargo().args(["metadata", "--no-deps", "--format-version=1"]))?;
    let Metadata { packages } = serde_json::from_str(&metadata)?;

    let mut crates = BTreeMap::new();
    for package in &packages {
        if let Some(layer) = package.layer()? {
            crates.insert(package.name.as_str(), (layer, &package.dependencies));
        }
    }
    ensure!(
        crates.contains_key("weave-node"),
        "the crates were not found"
    );

    let mut violations = Vec::new();
    for (name, (layer, dependencies)) in &crates {
        for dependency in dependencies
            .iter()
            .filter(|dependency| dependency.kind.is_none())
        {
            if let Some((imported, _)) = crates.get(dependency.name.as_str())
                && !may_import(*layer, *imported)
            {
                violations.push(format!(
                    "{name} ({layer:?}) imports {} ({imported:?})",
                    dependency.name
                ));
            }
        }
    }
    ensure!(violations.is_empty(), "{}", violations.join("\n"));
    Ok(())
}

/// That lets the two compile in parallel.
#[test]
fn the_client_does_not_depend_on_the_daemon() -> Result<()> {
    let arguments = "tree --offline --locked --package weave-client --edges normal --prefix none";
    let tree = stdout_of(cargo().args(arguments.split(' ')))?;

    ensure!(tree.contains("weave-api-types "), "{tree}");
    ensure!(
        !tree.contains("weave-daemon "),
        "weave-client depends on weave-daemon"
    );
    Ok(())
}

/// The node contains all other crates of the control plane.
#[test]
fn the_control_plane_has_no_library_for_io() -> Result<()> {
    let arguments = "tree --offline --locked --package weave-node --edges normal --prefix none";
    let tree = stdout_of(cargo().args(arguments.split(' ')))?;
    let libraries: Vec<_> = tree
        .lines()
        .filter_map(|line| line.split(' ').next())
        .collect();

    ensure!(libraries.contains(&"weave-mesh"), "{tree}");
    for library in IO_LIBRARIES {
        ensure!(
            !libraries.contains(&library),
            "the control plane depends on {library}"
        );
    }
    Ok(())
}
