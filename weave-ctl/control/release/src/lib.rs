//! Decides what a deployment of a Compose project does (docs/reference/compose.md).
//!
//! [`plan::plan`] takes a [`goal::Goal`], the project's history ([`ledger`]) and a [`snapshot`] of each
//! server. It returns [`step`]s, or a [`refusal`]. [`command::carry_out`] applies the steps, and plans
//! the way back if one fails. Its servers are real ones in `weave-compose`, and models in the simulator.
#![forbid(unsafe_code)]

pub mod command;
pub mod container;
pub mod data;
pub mod directories;
pub mod goal;
pub mod health;
pub mod image;
pub mod ledger;
pub mod manifest;
pub mod model;
pub mod origin;
pub mod plan;
pub mod refusal;
pub mod share;
pub mod snapshot;
pub mod status;
pub mod step;
pub mod text;
pub mod tree;

/// Names of services.
pub type Services = std::collections::BTreeSet<String>;
