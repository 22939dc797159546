//! Attacks the planner of deployments (`weave-release`) with modelled servers, in one process.
//!
//! [`run`] makes a project from a seed, and takes it through edits, commands and [`incident`]s. The real
//! planner decides each command, the modelled [`agent`]s take its steps, and the [`oracle`]s judge the
//! [`world`] after each of them. They know what really happened, and share no logic with the planner.
//!
//! `WEAVE_DEPLOY_SEEDS=A-B` selects other seeds for the tests. [`script`] makes sequences for real engines.
#![forbid(unsafe_code)]

pub mod agent;
pub mod config;
pub mod container;
mod edits;
mod generate;
pub mod incident;
pub mod invocation;
pub mod oracle;
pub mod project;
pub mod registry;
pub mod report;
pub mod script;
pub mod server;
pub mod simulation;
mod sources;
mod traffic;
pub mod world;

pub use generate::run;
