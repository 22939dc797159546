//! Network policy without Kubernetes (control.md 6).

mod attacks;
mod cases;
mod commands;
mod exits;
mod images;
mod life;
mod outside;
mod own_address;
mod plugin;
mod pods;
mod programs;
mod replies;
mod routed;
mod sandbox;
mod sidecars;
