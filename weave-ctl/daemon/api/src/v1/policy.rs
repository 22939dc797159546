//! Network policy (control.md 6.5).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tokio::task::block_in_place;
use weave_api_types::v1::Error;
use weave_api_types::v1::policy::{
    ApplyPolicies, CheckConnection, ConnectionVerdict, ContainerRules, DeletePolicies, DenialList,
    ListDenials, ListPolicies, PolicyChange, PolicyFile, PolicyList, ShowRules,
};
use weave_node::ReportDetail;
use weave_node::policy::PolicyView;
use weave_policy::document::{Document, DocumentId, DocumentKind};
use weave_policy::explain;
use weave_policy::yaml::{self, WrittenDocument};

use super::host::HostApiState;
use super::rejected;

async fn view(host: &HostApiState) -> Result<Box<PolicyView>, Error> {
    host.kernel.settle().await?;
    Ok(host.node.policy_view().await?)
}

pub(super) async fn apply(
    host: Arc<HostApiState>,
    request: ApplyPolicies,
) -> Result<PolicyChange, Error> {
    let files = parse(&request.files)?;
    let before = view(&host).await?.world;

    let mut documents = Vec::new();
    for written in files.into_values() {
        if !written.names_namespace {
            block_in_place(|| explain::check_namespace(&before, &written.document))
                .map_err(rejected)?;
        }

        documents.push(if request.audit {
            written.document.into_audit_mode()
        } else {
            written.document
        });
    }

    let applied: Vec<_> = block_in_place(|| {
        documents
            .iter()
            .map(|document| explain::describe_applied(&before, document))
            .collect()
    });

    let weakened = applied.iter().find(|new| new.is_audit && new.was_enforced);
    if let Some(weakened) = weakened.filter(|_| !request.stop_enforcing) {
        return Err(rejected(format!(
            "{} is enforced, and would then only be audited. Nothing was applied. Audit it under another name, or add --stop-enforcing",
            weakened.document
        )));
    }

    let warnings = host.node.apply_policies(documents).await?;
    let saved = save(&host, warnings).await?;
    Ok(PolicyChange { applied, ..saved })
}

pub(super) async fn delete(
    host: Arc<HostApiState>,
    request: DeletePolicies,
) -> Result<PolicyChange, Error> {
    let mut names = request.names;
    names.extend(parse(&request.files)?.keys().map(DocumentId::full_path));

    let view = view(&host).await?;
    let ids = names
        .iter()
        .map(|name| find_deletable(&view, name))
        .collect::<Result<BTreeSet<_>, _>>()?;

    let deleted = ids.iter().map(Into::into).collect();
    let warnings = host.node.delete_policies(ids.into_iter().collect()).await?;
    let saved = save(&host, warnings).await?;
    Ok(PolicyChange { deleted, ..saved })
}

/// Finds the document with this name. Documents from Kubernetes can't be deleted here, so they
/// produce an error that says so.
fn find_deletable(view: &PolicyView, name: &str) -> Result<DocumentId, Error> {
    explain::find_document(view.sources.keys(), name).map_err(|why| {
        match explain::find_document(view.of_cluster.iter(), name) {
            Ok(id) => rejected(format!(
                "{id} belongs to Kubernetes: delete it with kubectl"
            )),
            Err(_) => rejected(why),
        }
    })
}

/// Waits until a change is saved. It is already in force, so a failure is only a warning.
async fn save(host: &HostApiState, mut warnings: Vec<String>) -> Result<PolicyChange, Error> {
    if let Err(why) = host.node.flush().await {
        warnings.push(format!(
            "this host may forget the change when weave restarts: {why}"
        ));
    }
    Ok(PolicyChange {
        overridden: view(host).await?.overridden,
        warnings,
        ..PolicyChange::default()
    })
}

pub(super) async fn list(host: Arc<HostApiState>, _: ListPolicies) -> Result<PolicyList, Error> {
    let view = view(&host).await?;
    let report = host.node.report(ReportDetail::Metrics).await?;
    let report = host
        .kernel
        .complete(report)
        .await?
        .policy
        .unwrap_or_default();

    let mut denied: BTreeMap<&str, u64> = BTreeMap::new();
    for rule in &report.usage.denied {
        *denied.entry(&rule.document).or_default() += rule.packets;
    }

    let facts = |document: &Document| {
        let source = match document.id.kind {
            DocumentKind::Label => Some("containers".to_owned()),
            _ => view.sources.get(&document.id).cloned(),
        };
        let source = source.or_else(|| document.is_policy().then(|| "Kubernetes".to_owned()))?;
        let packets = denied.get(document.id.to_string().as_str());
        Some((source, packets.copied().unwrap_or(0)))
    };
    let documents = block_in_place(|| explain::list(&view.world, &view.hosts, facts));

    let failure = report
        .failure
        .map(|why| format!("this host cannot enforce network policy: {why}"));
    Ok(PolicyList {
        documents,
        overridden: view.overridden,
        warnings: failure.into_iter().chain(report.problems).collect(),
    })
}

pub(super) async fn show(
    host: Arc<HostApiState>,
    request: ShowRules,
) -> Result<ContainerRules, Error> {
    explain::show(&view(&host).await?.world, &request.container).map_err(rejected)
}

pub(super) async fn check(
    host: Arc<HostApiState>,
    request: CheckConnection,
) -> Result<ConnectionVerdict, Error> {
    Ok(host.inspector.check(request).await?)
}

pub(super) async fn denials(
    host: Arc<HostApiState>,
    request: ListDenials,
) -> Result<DenialList, Error> {
    Ok(host.kernel.policy().denials_since(request.cursor).await)
}

/// Parses the documents of all files. Fails if a file is invalid or empty, or if a document occurs
/// twice.
fn parse(files: &[PolicyFile]) -> Result<BTreeMap<DocumentId, WrittenDocument>, Error> {
    let mut all = BTreeMap::new();
    for PolicyFile { name, text } in files {
        let documents = block_in_place(|| yaml::parse_as_written(name, text)).map_err(rejected)?;
        block_in_place(|| {
            documents
                .iter()
                .try_for_each(|written| weave_policy::compile::check_size(&written.document))
        })
        .map_err(rejected)?;
        if documents.is_empty() {
            return Err(rejected(format!("{name} contains no document")));
        }

        for written in documents {
            if let Some(duplicate) = all.insert(written.document.id.clone(), written) {
                return Err(rejected(format!(
                    "{name}: {} is also in another file: rename or remove one",
                    duplicate.document.id
                )));
            }
        }
    }
    Ok(all)
}
