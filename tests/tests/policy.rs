//! Network policy without Kubernetes (control.md 6).

mod attacks;
mod cases;
mod commands;
mod images;
mod life;
mod plugin;
mod pods;
mod programs;
mod replies;
mod routed;
mod sidecars;
