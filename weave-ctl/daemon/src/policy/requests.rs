//! Execution of `POST /policy`, and the input from Kubernetes.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::block_in_place;
use weave_api::backend::BackendError::{self, BadRequest};
use weave_api::http::policy::PolicyCalls;
use weave_policy::document::{Document, DocumentId};
use weave_policy::kubernetes::{Change, Kind, Update};
use weave_policy::records::{Published, Records};
use weave_policy::request::{File, Reply, Request};
use weave_policy::{explain, yaml};

use super::{DOCUMENTS_LOST, unix_ms};
use crate::calls::send;
use crate::core::Daemon;
use crate::event::CallPhase;
use crate::handle::Handle;

impl PolicyCalls for Handle {
    async fn policy(&self, request: Request) -> Result<Reply, BackendError> {
        let kernel = || self.with_daemon(|daemon| daemon.policy.kernel.clone());
        let world = || self.with_daemon(|daemon| daemon.world());
        match request {
            Request::Apply { files, audit } => self.apply(&files, audit).await,
            Request::Delete { files, names } => self.delete(&files, names).await,
            Request::List => self.list().await,
            Request::Show { container } => explain::show(&world().await?, &container)
                .map(Reply::from)
                .map_err(|why| BadRequest(why.into())),
            Request::Check { from, to, port } => {
                let warnings = self
                    .events
                    .ask(CallPhase::Started, |daemon, answer| {
                        match daemon.policy.documents_lost {
                            true => send(answer, Err(BadRequest(DOCUMENTS_LOST.to_owned()))),
                            false => daemon.answer_when_enforced(None, answer),
                        }
                    })
                    .await?;
                let forwarded = self.services.forwarded();
                let reply = kernel()
                    .await?
                    .check(&world().await?, (&from, &to, port), &forwarded)
                    .await;
                Ok(Reply {
                    warnings,
                    ..reply.map_err(BadRequest)?
                })
            }
            Request::Watch { cursor } => Ok(kernel().await?.denials_since(cursor).await),
        }
    }
}

impl Handle {
    /// Runs a function in the event loop.
    pub(crate) async fn with_daemon<T: Send + 'static>(
        &self,
        act: impl FnOnce(&mut Daemon) -> T + Send + 'static,
    ) -> Result<T, BackendError> {
        self.events
            .ask(CallPhase::AtOnce, |daemon, answer| send(answer, Ok(act(daemon))))
            .await
    }

    async fn apply(&self, files: &[File], audit: bool) -> Result<Reply, BackendError> {
        let documents = parse(files)?.into_values().map(|document| {
            if audit {
                document.into_audit_mode()
            } else {
                document
            }
        });
        let documents: Vec<Document> = documents.collect();
        let before = self.with_daemon(|daemon| daemon.world()).await?;
        let text = block_in_place(|| {
            documents
                .iter()
                .map(|document| explain::describe_applied(&before, document))
                .collect()
        });
        self.change(text, |records| Ok(records.apply(unix_ms(), documents)?))
            .await
    }

    async fn delete(&self, files: &[File], mut names: Vec<String>) -> Result<Reply, BackendError> {
        names.extend(parse(files)?.keys().map(DocumentId::full_path));
        let found = self.with_daemon(move |daemon| {
            let find = |name: &String| {
                let published = daemon
                    .channels
                    .policy
                    .records
                    .documents()
                    .map(|published| &published.document.id);
                explain::find_document(published, name).map_err(|why| {
                    let in_cluster = explain::find_document(
                        daemon.policy.cluster.documents().map(|document| &document.id),
                        name,
                    );
                    in_cluster.map_or(why.into(), |id| {
                        format!("{id} belongs to Kubernetes: delete it with kubectl")
                    })
                })
            };
            names
                .iter()
                .map(find)
                .collect::<Result<std::collections::BTreeSet<_>, _>>()
        });
        let ids = found.await?.map_err(BadRequest)?;
        let text = ids.iter().map(|id| format!("{id} deleted\n")).collect();
        self.change(text, |records| {
            Ok(records.delete(unix_ms(), ids.into_iter().collect())?)
        })
        .await
    }

    /// Changes documents, and waits until the change is enforced and saved.
    async fn change(
        &self,
        mut text: String,
        change: impl FnOnce(&mut Records) -> Result<(), String> + Send + 'static,
    ) -> Result<Reply, BackendError> {
        let enforced = self.events.ask(CallPhase::Started, |daemon, answer| {
            match change(&mut daemon.channels.policy.records) {
                Ok(()) => {
                    daemon.policy.documents_found();
                    daemon.answer_when_enforced(None, answer);
                }
                Err(why) => send(answer, Err(BadRequest(why))),
            }
        });
        let mut warnings = enforced.await?;
        warnings.extend(self.save_policy().await);
        text += &self.with_daemon(|daemon| daemon.overridden_files()).await?;
        Ok(Reply {
            warnings,
            ..text.into()
        })
    }

    /// Waits until the policy in force takes account of a change of this host's addresses.
    pub(crate) async fn enforce_policy_again(&self) -> Result<(), BackendError> {
        let enforced = self.events.ask(CallPhase::AtOnce, |daemon, answer| {
            if !daemon.policy.last_attempt.outcome.is_enabled || daemon.options.policy.kubernetes {
                return send(answer, Ok(Vec::new()));
            }
            daemon.policy.touch();
            daemon.answer_when_enforced(None, answer);
        });
        // `status` and `doctor` report a failure.
        enforced.await.map(drop)
    }

    /// Waits for the disk; returns a warning if it fails.
    async fn save_policy(&self) -> Option<String> {
        let saved = self.events.ask(CallPhase::AtOnce, |daemon, answer| {
            daemon.queue_policy();
            daemon.answer_when_written(answer);
        });
        saved
            .await
            .err()
            .map(|why| format!("this host may forget the change when weave restarts: {why}"))
    }

    async fn list(&self) -> Result<Reply, BackendError> {
        let state = self.with_daemon(|daemon| {
            let published = daemon.channels.policy.records.documents();
            let sources =
                published.map(|published| (published.document.id.clone(), daemon.source(&published)));
            (
                daemon.world(),
                sources.collect::<BTreeMap<_, _>>(),
                daemon.overridden_files(),
            )
        });
        let (world, sources, overridden) = state.await?;
        let report = self.policy_report().await?.unwrap_or_default();
        let mut denied: BTreeMap<&str, u64> = BTreeMap::new();
        for rule in &report.usage.denied {
            *denied.entry(&rule.document).or_default() += rule.packets;
        }
        let facts = |document: &Document| {
            let source = sources
                .get(&document.id)
                .cloned()
                .or_else(|| document.is_policy().then(|| "Kubernetes".to_owned()))?;
            Some((
                source,
                denied.get(document.id.to_string().as_str()).copied().unwrap_or(0),
            ))
        };
        let text = block_in_place(|| explain::list(&world, facts)) + &overridden;
        let trouble = report
            .trouble
            .map(|why| format!("this host cannot enforce network policy: {why}"));
        Ok(Reply {
            warnings: trouble.into_iter().chain(report.problems).collect(),
            ..text.into()
        })
    }

    /// Applies a watch event from the Kubernetes API server.
    pub(crate) async fn change_cluster(&self, kind: Kind, change: Change) {
        let update = block_in_place(|| Update::new(kind, &change));
        let changed = self.with_daemon(|daemon| {
            for problem in daemon.policy.cluster.update(update) {
                daemon.policy.errors += 1;
                tracing::warn!("{problem}");
            }
            daemon.channels.policy.has_other_documents |= daemon.has_policies();
        });
        // Nothing is lost if the daemon is stopping: the next one lists all objects again.
        let _ = changed.await;
    }

    /// Waits until the kernel enforces the policies that the API server has listed.
    pub(crate) async fn policy_enforced(&self) -> Result<(), BackendError> {
        loop {
            if self
                .with_daemon(|daemon| daemon.policy.cluster.has_synced())
                .await?
            {
                let warnings = self.events.ask(CallPhase::Started, |daemon, answer| {
                    daemon.answer_when_enforced(None, answer)
                });
                if warnings.await?.is_empty() {
                    return Ok(());
                }
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    }
}

impl Daemon {
    /// Returns `FILE on HOST` or `applied on HOST`.
    fn source(&self, published: &Published<'_>) -> String {
        let host = self.mesh.peer(published.origin);
        let host = host.map_or_else(|| published.origin.to_string(), |peer| peer.nickname.clone());
        format!("{} on {host}", published.file.unwrap_or("applied"))
    }

    /// Returns a note for each document of a policy folder that a command has overridden.
    fn overridden_files(&self) -> String {
        let line = |file: Published<'_>| {
            let (id, source) = (&file.document.id, self.source(&file));
            format!(
                "Note: a command has overridden {id} in {source}; change or apply that file to put it back in force.\n"
            )
        };
        self.channels
            .policy
            .records
            .overridden_files()
            .map(line)
            .collect()
    }
}

/// Parses the documents of all files. Fails if a file is invalid or empty, or if a document occurs twice.
fn parse(files: &[File]) -> Result<BTreeMap<DocumentId, Document>, BackendError> {
    let mut all = BTreeMap::new();
    for File { name, text } in files {
        let documents = block_in_place(|| yaml::parse(name, text)).map_err(|why| BadRequest(why.into()))?;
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
