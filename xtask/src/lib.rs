//! Project commands that do not depend on weave, so that they always build within seconds. Commands that run weave
//! are in the crate `xtask-lab`.

#![allow(clippy::missing_errors_doc, reason = "any error just fails the task")]

pub mod audit;
pub mod book;
pub mod build;
mod cnitool;
mod cross;
pub mod dist;
mod docker;
pub mod ebpf;
pub mod fuzz;
pub mod lint;
mod previous;
mod provisioning;
pub mod qualify;
mod schemathesis;
pub mod setup;
pub mod setup_kubernetes;
pub mod shell;
pub mod test;
pub mod toolchain;
pub mod vm;
