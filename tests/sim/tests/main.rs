//! Tests in the simulator, one module for each subject. They are one program, which is linked once.
#![allow(clippy::unwrap_used)]

mod sim_addresses;
mod sim_boot;
mod sim_cluster;
mod sim_containers;
mod sim_data_loss;
mod sim_disk;
mod sim_ephemeral;
mod sim_forged;
mod sim_gossip;
mod sim_hostile;
mod sim_kubernetes;
mod sim_members;
mod sim_mesh;
mod sim_multicast;
mod sim_names;
mod sim_networks;
mod sim_partial;
mod sim_paths;
mod sim_policy;
mod sim_protocol;
mod sim_restart;
mod sim_restore;
mod sim_roster;
