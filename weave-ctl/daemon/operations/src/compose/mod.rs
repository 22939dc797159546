//! `weave compose setup`: writes the override file that puts the networks of a Compose project on weave (docs/reference/compose.md).
//!
//! The file names only drivers and links. The plugin learns each network's name and `internal` from Docker, so the file stays right
//! under any project name. Options of the IPAM driver could not carry them: Compose 2.40 discards those.

mod files;
mod plan;
mod program;
mod project;
mod render;
mod sharing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Deserialize;
use tempfile::NamedTempFile;
use weave_api_types::Report;
use weave_types::address::Cidr;
use weave_types::network;

use self::files::Files;
use self::plan::{Host, Plan};
use self::program::Compose;
use crate::{Env, Failure};

/// Time limit for each question to the daemon, to Docker and to Compose.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Options of Compose that select a project.
#[derive(Debug, Default)]
pub struct Selection {
    /// Values of `--file`.
    pub files: Vec<PathBuf>,
    /// Value of `--project-name`.
    pub name: Option<String>,
    /// Value of `--project-directory`.
    pub directory: Option<PathBuf>,
    /// Values of `--env-file`.
    pub env_files: Vec<PathBuf>,
}

/// Result of [`setup`].
#[derive(Debug)]
pub struct Setup {
    /// File that was written; `None` if the project has no network to move, and no links.
    pub file: Option<PathBuf>,
    /// Names of the networks that the file puts on weave.
    pub networks: Vec<String>,
    /// What will not work as it does on one host.
    pub warnings: Vec<String>,
    /// Words that run Compose for this project, with the file.
    pub compose: Vec<String>,
    /// Value of `COMPOSE_FILE` that loads the file; `None` if Compose already loads it.
    pub file_list: Option<String>,
    /// Whether the project must be taken down first, because Docker has one of its networks with another driver.
    pub needs_down: bool,
    /// Commands that create the external networks.
    pub preparations: Vec<String>,
}

/// Reads the project, and writes its override file. Changes nothing in Docker or in the cluster.
///
/// # Errors
/// If weave, Docker or Compose does not answer, a network cannot be on weave, or the file cannot be written. No file has
/// changed then.
pub async fn setup(selection: &Selection, env: &Env) -> Result<Setup, Failure> {
    let compose = Compose::find(selection).await?;
    let files = Files::find(selection, compose.is_version_1)?;
    let project = compose.read(&files.sources).await?;
    let host = tokio::time::timeout(TIMEOUT, describe_host(env)).await;
    let host = host.map_err(|_| failure!("weave or Docker does not answer. Run 'weave doctor'."))??;
    let mut plan = Plan::new(&project, &host)?;
    plan.warnings.extend(sharing::warnings(&project));
    let links = render::links(&project);
    let has_file = !plan.moves.is_empty() || !links.is_empty() || files.is_listed || files.target.exists();
    if has_file {
        let networks = if compose.is_version_1 {
            plan.warnings.push(render::COPIES.to_owned());
            render::replacing(&plan.moves, &host.driver, &files.definitions()?)
        } else {
            render::merging(&plan.moves, &host.driver)
        };
        let body = format!("{networks}{links}");
        let cannot_write =
            |error: std::io::Error| failure!("Cannot write {}: {error}", files.target.display());
        let draft = draft(&files.target, &files.marked(&body)).map_err(cannot_write)?;
        let merged = compose.read(&files.followed_by(draft.path())).await?;
        plan.verify(&merged, &host)?;
        draft
            .persist(&files.target)
            .map_err(|failed| cannot_write(failed.error))?;
    }
    let all = files.followed_by(&files.target);
    let must_be_named = has_file && !files.is_listed && !files.is_automatic;
    Ok(Setup {
        file: has_file.then_some(files.target),
        networks: plan.moves.into_iter().map(|one| one.name).collect(),
        warnings: plan.warnings,
        compose: compose.words(if must_be_named { &all } else { &selection.files }),
        file_list: must_be_named.then(|| selection.join(&all)),
        needs_down: plan.needs_down,
        preparations: plan.preparations,
    })
}

/// Writes a temporary file that can replace `target`.
fn draft(target: &Path, text: &str) -> std::io::Result<NamedTempFile> {
    let target = std::path::absolute(target)?;
    let mut file = NamedTempFile::with_suffix_in(".yaml", target.parent().unwrap_or(&target))?;
    file.write_all(text.as_bytes())?;
    file.as_file()
        .set_permissions(std::fs::Permissions::from_mode(0o644))?;
    Ok(file)
}

/// Uses only the report, which every user may read.
async fn describe_host(env: &Env) -> Result<Host, Failure> {
    let report = env.client().report().await?;
    let driver = report.plugin.as_ref().map(|plugin| &plugin.mesh_driver_name);
    let Some(driver) = driver.filter(|name| !name.is_empty()) else {
        bail!("weave's Docker plugin does not run on this host. Check 'weave options' and 'weave doctor'.");
    };
    Ok(Host {
        driver: driver.clone(),
        pool: pool(&report)?,
        subnets: report
            .networks
            .iter()
            .map(|one| (one.name.clone(), one.subnet))
            .collect(),
        docker_networks: docker_networks().await?,
    })
}

fn pool(report: &Report) -> Result<Cidr, Failure> {
    let Some(ipam) = &report.ipam else {
        bail!("Named networks need address allocation. Set the option ipalloc-range on every host.");
    };
    let range: Cidr = ipam.range.parse().map_err(Failure::error)?;
    let default_subnet: Cidr = ipam.default_subnet.parse().map_err(Failure::error)?;
    let Some([lower, _]) = network::halves(range) else {
        bail!("The allocation range {range} is too small for named networks, which need a /24 or more.");
    };
    network::free_half(range, default_subnet).ok_or_else(|| {
        failure!(
            "This cluster has no addresses for named networks: its default subnet is the whole range {range}.\n\
             Run this on every host (docs/reference/networks.md):\n  weave options set --ipalloc-default-subnet {lower}\n  weave restart"
        )
    })
}

async fn docker_networks() -> Result<BTreeMap<String, String>, Failure> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Listed {
        name: String,
        driver: String,
    }
    let listed = weave_docker::get_from_default_host::<Vec<Listed>>("/networks").await;
    let listed = listed.map_err(|error| {
        failure!("Cannot list Docker's networks: {error}\nDocker must run, and you must be root or in the group docker.")
    })?;
    Ok(listed.into_iter().map(|one| (one.name, one.driver)).collect())
}
