//! Network policy without Kubernetes (control.md 6).

mod attacks;
mod cases;
mod commands;
mod exits;
mod images;
mod life;
mod named_networks;
mod outside;
mod plugin;
mod pods;
mod programs;
mod replies;
mod routed;
mod sandbox;
mod sidecars;
