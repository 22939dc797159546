//! Network policy without Kubernetes (control.md 6).
#![allow(clippy::unwrap_used)]

#[path = "policy/attacks.rs"]
mod attacks;
#[path = "policy/cases.rs"]
mod cases;
#[path = "policy/commands.rs"]
mod commands;
#[path = "policy/images.rs"]
mod images;
#[path = "policy/life.rs"]
mod life;
#[path = "policy/pods.rs"]
mod pods;
#[path = "policy/programs.rs"]
mod programs;
#[path = "policy/replies.rs"]
mod replies;
#[path = "policy/routed.rs"]
mod routed;
#[path = "policy/sidecars.rs"]
mod sidecars;
