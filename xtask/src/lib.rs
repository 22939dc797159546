//! Project commands that do not depend on weave, so that they always build within seconds. Commands
//! that run weave are in the crate `xtask-lab`.

#![allow(clippy::missing_errors_doc, reason = "any error just fails the task")]

pub mod audit;
pub mod book;
pub mod build;
mod cross;
pub mod dist;
pub mod ebpf;
pub mod fuzz;
pub mod lint;
pub mod packages;
pub mod qualify;
pub mod setup;
pub mod setup_kubernetes;
pub mod shell;
pub mod test;
pub mod toolchain;
pub mod vm;
