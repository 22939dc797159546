//! Takes a project from the deploying machine to the point where its rollout can begin.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use weave_client::output::note;

use super::checks;
use super::connection::is_this_machine;
use super::images::{self, ImageNeed, Renewal};
use super::ledger::Release;
use super::protocol::{CheckRequest, Findings, Request};
use super::rollout::Rollout;
use super::servers::Servers;
use super::source::{Bundle, Source};
use super::staging::{ImageStaging, pull, upload};
use crate::Failure;
use crate::project::Services;

/// A project that has passed the checks of all its servers.
pub(super) struct Deployment<'a> {
    source: &'a Source,
    pub bundle: Bundle,
    /// In the order of the servers.
    pub findings: Vec<Findings>,
    /// So far without a number and servers.
    release: Release,
}

impl<'a> Deployment<'a> {
    /// Gives each server its share as the target. Changes nothing.
    pub async fn check(
        source: &'a Source,
        bundle: Bundle,
        servers: &mut Servers,
        new_volumes: &Services,
    ) -> Result<Self, Failure> {
        let current = servers.ledger.current().cloned();

        // Only before the first release can a server have secrets of its own, apart from a `.env`
        // that somebody puts there out of habit.
        let mut private_files = BTreeSet::from([PathBuf::from(".env")]);
        let mut settings = None;
        if current.is_none() {
            let found = settings.insert(source.settings().await?);
            private_files.extend(found.env_files.iter().chain(&bundle.untracked).cloned());
        }

        let services = || {
            bundle
                .shares
                .iter()
                .flat_map(|share| share.services.values())
        };
        let recorded = servers
            .ledger
            .data
            .iter()
            .map(|record| record.place.clone());
        let places: BTreeSet<_> = services()
            .flat_map(|service| service.mounts())
            .map(|(place, _)| place)
            .chain(recorded)
            .collect();

        let names = services().map(|service| service.image_name().to_owned());
        let images: BTreeSet<String> = names.chain(bundle.recipes.keys().cloned()).collect();

        let hosts = source.host_names();
        let findings: Vec<Findings> = servers
            .ask(|index| {
                Request::Check(Box::new(CheckRequest {
                    share: bundle.shares[index].clone(),
                    images: images.clone(),
                    builds: bundle
                        .recipes
                        .values()
                        .map(|recipe| recipe.inputs.clone())
                        .collect(),
                    places: places.clone(),
                    private_files: private_files.clone(),
                    local_sources: is_this_machine(&hosts[index])
                        .then(|| source.directory().to_owned()),
                }))
            })
            .await?;

        // Asking Compose and Git takes as long as the rest of a deployment that changes nothing.
        let mut release = current.clone().unwrap_or_default();
        release.servers.clear();

        if !findings.iter().all(|findings| findings.is_current) {
            let origin = source.origin()?;
            let settings = match settings {
                Some(settings) => settings,
                None => source.settings().await?,
            };

            if let Some(current) =
                current.filter(|_| !servers.ledger.is_down || !servers.ledger.data.is_empty())
            {
                checks::is_same_project(source, &origin, &current)?;
                checks::no_setting_is_missing(&settings, &current)?;
            }
            (release.origin, release.settings) = (Some(origin), settings.present);
        }

        checks::no_file_is_passed_over(source, servers, &findings)?;
        checks::no_data_is_lost(servers, &findings, new_volumes)?;

        for warning in &source.warnings {
            note(&format!("WARNING: {warning}"));
        }
        Ok(Self {
            source,
            bundle,
            findings,
            release,
        })
    }

    /// Builds, pulls and copies what the servers lack, and returns what then remains to be done.
    pub async fn stage(
        &mut self,
        servers: &mut Servers,
        rebuilds: bool,
        is_dry_run: bool,
    ) -> Result<Rollout, Failure> {
        if !rebuilds {
            self.prefer_published_images(servers, is_dry_run).await;
        }

        let contents = &self.bundle.contents;
        let rounds = images::in_rounds(self.image_needs(rebuilds), &self.bundle.recipes);

        let staging = ImageStaging {
            servers,
            findings: &self.findings,
            contents,
            is_dry_run,
        };
        let images = staging.run(&rounds).await?;

        servers
            .each(async |index, server| {
                upload(server, &self.findings[index].missing, contents).await
            })
            .await?;
        let rollout = Rollout::plan(servers, self.release.clone(), &images).await?;

        if !is_dry_run {
            servers
                .each(async |index, server| {
                    upload(server, &rollout.plans[index].missing, contents).await
                })
                .await?;
        }
        Ok(rollout)
    }

    /// Drops the recipes of images that somebody else has made. Like Compose, weave uses such an image
    /// if it is there, or if `pull_policy` asks for it.
    async fn prefer_published_images(&mut self, servers: &mut Servers, is_dry_run: bool) {
        let mut published = BTreeSet::new();

        for (index, share) in self.bundle.shares.iter().enumerate() {
            for (service, definition) in &share.services {
                let name = definition.image_name();
                let policy =
                    self.source.selected.document["services"][service]["pull_policy"].as_str();
                if !self.bundle.recipes.contains_key(name)
                    || published.contains(name)
                    || policy == Some("build")
                {
                    continue;
                }

                let is_missing = self
                    .findings
                    .iter()
                    .all(|findings| !findings.images.contains_key(name));
                if is_missing && !is_dry_run && policy.is_some_and(|policy| policy != "never") {
                    let pulled = pull(
                        &mut servers.all[index],
                        &self.source.image_need(service),
                        name.to_owned(),
                    )
                    .await;
                    self.findings[index]
                        .images
                        .extend(pulled.map(|image| (name.to_owned(), image)));
                }

                let present: Vec<_> = self
                    .findings
                    .iter()
                    .filter_map(|findings| findings.images.get(name))
                    .collect();
                if !present.is_empty() && present.iter().all(|image| image.built_for.is_none()) {
                    note(&format!(
                        "NOTE: The image {name} exists, and Compose has not built it, so it is used as it is. To build it, add --build."
                    ));
                    published.insert(name);
                }
            }
        }

        self.bundle
            .recipes
            .retain(|name, _| !published.contains(name.as_str()));
    }

    fn image_needs(&self, rebuilds: bool) -> BTreeMap<String, ImageNeed<'_>> {
        let mut needs = BTreeMap::<String, ImageNeed<'_>>::new();

        for (index, share) in self.bundle.shares.iter().enumerate() {
            for (service, definition) in &share.services {
                let mut need = self.source.image_need(service);
                need.recipe = self.bundle.recipes.get(definition.image_name());

                if let Some(recipe) = need.recipe {
                    need.renewal = if rebuilds || recipe.is_always_run {
                        Renewal::Always
                    } else {
                        Renewal::IfMissing
                    };
                }

                let renewal = need.renewal;
                let common = needs.entry(need.name.clone()).or_insert(need);
                common.renewal = common.renewal.max(renewal);
                common.servers.insert(index);
            }
        }

        needs
    }
}
