//! What the planner returns.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use crate::Services;
use crate::goal::Destination;
use crate::step::{Change, Reason, Wave};

#[derive(Clone, Debug, Default)]
pub struct Plan {
    /// Steps that get images. If there are any, the rest is a forecast: take them, and plan again.
    pub supplies: Wave,
    /// Steps that change no container, and that end with the record of the pending release.
    pub preparation: Vec<Wave>,
    pub waves: Vec<Wave>,
    /// Where the waves lead, if that has to be checked and recorded.
    pub destination: Option<Destination>,

    /// Removes what the supplies and the preparation have left, if they fail.
    pub clean_up: Wave,
    /// Withdraws the record of the pending release, if the preparation fails.
    pub retreat: Wave,
    /// Where to return if a wave fails.
    pub way_back: Option<Destination>,
    /// Waits for the services whose data a new image has opened, before that return.
    pub settling: Wave,
    /// Records a failure after which nothing returns.
    pub surrender: Wave,

    /// In the order of the servers.
    pub summaries: Vec<ServerSummary>,
    /// Services that keep their image or their place, although the release has another.
    pub kept: Services,
    pub notes: BTreeSet<String>,
}

/// What changes on one server.
#[derive(Clone, Debug, Default)]
pub struct ServerSummary {
    pub services: BTreeMap<String, ServiceSummary>,
    pub replaces_networks: bool,
    /// Mounted directories that are created without content.
    pub empty_directories: BTreeSet<PathBuf>,
}

#[derive(Clone, Debug)]
pub struct ServiceSummary {
    pub change: Change,
    pub reason: Reason,
}
