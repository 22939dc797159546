//! Access to the cluster through the user's kubectl, with its configuration and its authentication
//! plugins.

use std::io::Write as _;
use std::process::{Command, Stdio};

use serde::de::DeserializeOwned;
use weave_kube::objects::ObjectList;

use super::NAMESPACE;
use crate::Failure;

/// Runs kubectl in Weave Net's namespace.
pub(super) struct Kubectl {
    /// Options that select the cluster.
    options: Vec<String>,
}

impl Kubectl {
    pub(super) fn new(options: Vec<String>) -> Self {
        Self { options }
    }

    /// Returns the result of `kubectl get`; `None` if the named object doesn't exist.
    pub(super) fn get<T: DeserializeOwned>(&self, args: &[&str]) -> Result<Option<T>, Failure> {
        let output = self.run(&[&["get", "--output=json", "--ignore-not-found"], args].concat())?;
        if output.trim().is_empty() {
            return Ok(None);
        }

        let parsed = serde_json::from_str(&output);
        parsed.map_err(|error| {
            failure!(
                "cannot read the output of 'kubectl get {}': {error}",
                args.join(" ")
            )
        })
    }

    /// Returns the objects that `kubectl get` lists.
    pub(super) fn list<T: DeserializeOwned>(&self, args: &[&str]) -> Result<Vec<T>, Failure> {
        let list: Option<ObjectList<T>> = self.get(args)?;
        Ok(list.map_or_else(Vec::new, |list| list.items))
    }

    /// Runs a command, and returns its output.
    pub(super) fn run(&self, args: &[&str]) -> Result<String, Failure> {
        self.run_with_input(args, "")
    }

    /// Runs a command that reads a manifest from standard input, and returns its output.
    pub(super) fn run_with_input(&self, args: &[&str], input: &str) -> Result<String, Failure> {
        let mut child = Command::new("kubectl")
            .args(&self.options)
            .arg(format!("--namespace={NAMESPACE}"))
            .args(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(cannot_run)?;

        if let Some(mut stdin) = child.stdin.take() {
            #[expect(
                clippy::let_underscore_must_use,
                reason = "if kubectl has exited early, its own message is reported below"
            )]
            let _ = stdin.write_all(input.as_bytes());
        }
        let output = child.wait_with_output().map_err(cannot_run)?;

        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            bail!("'kubectl {}' has failed: {}", args.join(" "), errors.trim());
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

fn cannot_run(error: std::io::Error) -> Failure {
    failure!("cannot run kubectl: {error}")
}
