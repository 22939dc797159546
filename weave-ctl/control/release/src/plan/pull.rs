//! Plans `pull`, which finds out what the names of images mean now, and notes that for the next `up`.

use std::collections::BTreeMap;

use super::checks;
use super::context::Context;
use super::images::{Supplies, Wish};
use super::output::Plan;
use crate::goal::{PullPolicy, Sources};
use crate::image::Image;
use crate::refusal::Refusal;
use crate::step::{Step, Supply};

pub(super) fn plan(
    context: &Context<'_>,
    sources: &Sources,
    ignores_failures: bool,
) -> Result<Plan, Refusal> {
    checks::is_own_project(context)?;

    let mut supplies = Supplies::default();
    let mut pulled = BTreeMap::<(String, &str), Image>::new();

    for server in &context.servers {
        let services = sources
            .shares
            .get(server.host)
            .into_iter()
            .flat_map(|share| share.services.values());

        for wish in services.flat_map(Wish::all_of) {
            let name = wish.name;
            let Some(source) = sources.images.get(name) else {
                continue;
            };

            let attempt = server.made(name);
            if attempt.is_none() && source.pull_policy != PullPolicy::Never {
                let is_optional = ignores_failures || source.is_buildable;
                supplies.add(
                    server.index,
                    Step::Supply(Supply::Pull {
                        name: name.to_owned(),
                        digest: None,
                        platform: wish.platform.cloned(),
                        is_optional,
                    }),
                );
                continue;
            }

            // Without a registry, the name means what somebody has loaded under it.
            let loaded = || server.image(name).filter(|_| !source.is_buildable);
            if let Some(image) = attempt.flatten().or_else(loaded) {
                let image = Image {
                    name: name.to_owned(),
                    is_built: false,
                    ..image.clone()
                };
                let newest = pulled
                    .entry((wish.group_of(server), name))
                    .or_insert_with(|| image.clone());

                if image.created > newest.created {
                    *newest = image;
                }
            }
        }
    }

    let mut ledger = context.history.next();
    ledger
        .pulled
        .retain(|(group, image)| !pulled.contains_key(&(group.clone(), image.name.as_str())));
    ledger
        .pulled
        .extend(pulled.into_iter().map(|((group, _), image)| (group, image)));

    Ok(Plan {
        supplies: supplies.into_wave(),
        preparation: vec![context.record(&ledger)],
        ..Plan::default()
    })
}
