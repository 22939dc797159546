//! `/policy`: requests of `weave policy` (control.md 6.5).

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::routing::post;
use tokio::task::block_in_place;
use weave_node::Detail;
use weave_node::RequestError::{self, BadRequest};
use weave_node::policy::{PolicyRequest, PolicyView};
use weave_node_handle::NodeHandle;
use weave_policy::document::{Document, DocumentId};
use weave_policy::request::{File, Reply, Request};
use weave_policy::{explain, yaml};
use weave_reconciler::HostHandle;
use weave_services::Services;

use super::reply;
use super::routes::RouteResult;

/// Maximum size of a request, in bytes.
const REQUEST_LIMIT: usize = 32 * 1024 * 1024;

/// Parts that know of network policy.
#[derive(Clone)]
pub(super) struct Policy {
    pub(super) node: NodeHandle,
    pub(super) host: HostHandle,
    pub(super) services: Services,
}

pub(super) fn routes() -> Router<Policy> {
    Router::new().route("/policy", post(run).layer(DefaultBodyLimit::max(REQUEST_LIMIT)))
}

async fn run(State(policy): State<Policy>, body: Bytes) -> RouteResult {
    let request =
        serde_json::from_slice(&body).map_err(|error| BadRequest(format!("invalid request: {error}")))?;
    let answer = match request {
        Request::Apply { files, audit } => policy.apply(&files, audit).await?,
        Request::Delete { files, names } => policy.delete(&files, names).await?,
        Request::List => policy.list().await?,
        Request::Show { container } => explain::show(&policy.view().await?.world, &container)
            .map_err(RequestError::bad)?
            .into(),
        Request::Check { from, to, port } => {
            let warnings = policy.node.policy(PolicyRequest::Enforced).await?;
            let (world, forwarded) = (policy.view().await?.world, policy.services.forwarded());
            let enforcer = policy.host.policy();
            let reply = enforcer.check(&world, (&from, &to, port), &forwarded).await?;
            Reply { warnings, ..reply }
        }
        Request::Watch { cursor } => policy.host.policy().denials_since(cursor).await,
    };
    Ok(reply::json(serde_json::to_string(&answer).unwrap_or_default()))
}

impl Policy {
    async fn view(&self) -> Result<PolicyView, RequestError> {
        self.host.settle().await?;
        Ok(*self.node.policy::<Box<PolicyView>>(PolicyRequest::View).await?)
    }

    async fn apply(&self, files: &[File], audit: bool) -> Result<Reply, RequestError> {
        let mut documents = Vec::from_iter(parse(files)?.into_values());
        if audit {
            documents = documents.into_iter().map(Document::into_audit_mode).collect();
        }
        let before = self.view().await?.world;
        let describe = |document| explain::describe_applied(&before, document);
        let text = block_in_place(|| documents.iter().map(describe).collect());
        self.change(text, PolicyRequest::Apply(documents)).await
    }

    async fn delete(&self, files: &[File], mut names: Vec<String>) -> Result<Reply, RequestError> {
        names.extend(parse(files)?.keys().map(DocumentId::full_path));
        let view = self.view().await?;
        let find = |name: &String| {
            explain::find_document(view.sources.keys(), name).map_err(|why| {
                match explain::find_document(view.of_cluster.iter(), name) {
                    Ok(id) => BadRequest(format!("{id} belongs to Kubernetes: delete it with kubectl")),
                    Err(_) => RequestError::bad(why),
                }
            })
        };
        let ids = names.iter().map(find).collect::<Result<BTreeSet<_>, _>>()?;
        let text = ids.iter().map(|id| format!("{id} deleted\n")).collect();
        self.change(text, PolicyRequest::Delete(ids.into_iter().collect()))
            .await
    }

    /// Changes documents, and waits until the change is enforced and saved.
    async fn change(&self, text: String, change: PolicyRequest) -> Result<Reply, RequestError> {
        let mut warnings: Vec<String> = self.node.policy(change).await?;
        if let Err(why) = self.node.ask::<()>(weave_node::Request::Flush).await {
            warnings.push(format!(
                "this host may forget the change when weave restarts: {why}"
            ));
        }
        Ok(Reply {
            warnings,
            ..(text + &self.view().await?.overridden).into()
        })
    }

    async fn list(&self) -> Result<Reply, RequestError> {
        let view = self.view().await?;
        let report = self.node.report(Detail::Metrics).await?;
        let report = self.host.complete(report).await?.policy.unwrap_or_default();
        let mut denied: BTreeMap<&str, u64> = BTreeMap::new();
        for rule in &report.usage.denied {
            *denied.entry(&rule.document).or_default() += rule.packets;
        }
        let facts = |document: &Document| {
            let source = view.sources.get(&document.id).cloned();
            let source = source.or_else(|| document.is_policy().then(|| "Kubernetes".to_owned()))?;
            let packets = denied.get(document.id.to_string().as_str());
            Some((source, packets.copied().unwrap_or(0)))
        };
        let text = block_in_place(|| explain::list(&view.world, facts)) + &view.overridden;
        let trouble = report
            .trouble
            .map(|why| format!("this host cannot enforce network policy: {why}"));
        Ok(Reply {
            warnings: trouble.into_iter().chain(report.problems).collect(),
            ..text.into()
        })
    }
}

/// Parses the documents of all files. Fails if a file is invalid or empty, or if a document occurs twice.
fn parse(files: &[File]) -> Result<BTreeMap<DocumentId, Document>, RequestError> {
    let mut all = BTreeMap::new();
    for File { name, text } in files {
        let documents = block_in_place(|| yaml::parse(name, text)).map_err(RequestError::bad)?;
        if documents.is_empty() {
            return Err(BadRequest(format!("{name} contains no document")));
        }
        for document in documents {
            if let Some(duplicate) = all.insert(document.id.clone(), document) {
                return Err(BadRequest(format!(
                    "{name}: {} is also in another file: rename or remove one",
                    duplicate.id
                )));
            }
        }
    }
    Ok(all)
}
