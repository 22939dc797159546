//! Reasons not to begin, each with its way out.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;

use crate::Services;
use crate::data::DataPlace;
use crate::ledger::{Release, ReleaseNumber};
use crate::step::Reason;
use crate::text::{join, quoted};
use crate::tree::{list_paths, spelled};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    #[error(
        "The servers have another project called {name}, with the services {}. Both are named after their directories.\n\
         Give yours a name of its own with 'name:' in its Compose file. If it is the same project and has moved, add '-p {name}'.",
        join(services, ", ")
    )]
    OtherProject { name: String, services: Services },
    #[error(
        "{host} already runs this project as {other}, and your directory would make it {name}.\n\
         To update it, add '-p {other}', or put 'name: {other}' into the Compose file. For a second copy, add '-p {name}'."
    )]
    SecondCopy {
        host: String,
        name: String,
        other: String,
    },

    #[error("{host}: {problem}\nTo leave that server out, add '--without {host}'.")]
    Unusable { host: String, problem: String },
    #[error(
        "{name} also runs on {host}, which no line of x-weave.hosts leads to.\n\
         To remove it there, deploy once with the line '{host}: []'. If that server is down, add '--without {host}'. If it is gone \
         for good, run 'weave revoke' for it.\n\
         If that is another stage of the project, give this one a name of its own with 'name:' or -p."
    )]
    DroppedServer { name: String, host: String },
    #[error(
        "{one} and {other} are not in the same cluster, so their services could not reach each other. One may have been revoked: \
         'weave hosts' on each shows who belongs to it."
    )]
    OtherCluster { one: String, other: String },
    #[error(
        "{one} and {other} are not connected, so their services could not reach each other. Run 'weave doctor' on them, or leave \
         one out with '--without {other}'."
    )]
    Partitioned { one: String, other: String },

    #[error(
        "Release {number} had {}, which this machine lacks or has empty.\nSet each in your shell or in .env. To deploy without, \
         add:\n  --unset {list}",
        join(names, ", "),
        list = join(names, ",")
    )]
    LostSettings {
        number: ReleaseNumber,
        names: BTreeSet<String>,
    },
    #[error(
        "Git ignores {}, so it may be meant for this machine alone, but Compose loads it by itself.\n\
         Name the files to deploy with -f: with that file or without it.",
        list_paths(.0)
    )]
    IgnoredOverride(BTreeSet<PathBuf>),
    #[error(
        "Your checkout lacks the commit {commit}, which {user} has deployed as release {number}.\n\
         Pull it first. To deploy without it, as after a rebase, add '--allow-behind'."
    )]
    Behind {
        number: ReleaseNumber,
        commit: String,
        user: String,
    },
    #[error(
        "{host} has its own {}.\nVariables and secrets come from this machine, which has other ones. Copy what you need into \
         your files, and rename those on the server.",
        quoted(&path.to_string_lossy())
    )]
    OwnSecret { host: String, path: PathBuf },
    #[error(
        "{host} runs the project with {}, which this command doesn't load.\nCopy the file here and load it too. Or copy what you need \
         into your files, and rename it on the server.",
        quoted(&path.to_string_lossy())
    )]
    OwnOverride { host: String, path: PathBuf },
    #[error(
        "{service}: 'failure_action' is {}, but must be rollback, pause or continue.",
        quoted(value)
    )]
    UnknownFailureAction { service: String, value: String },

    #[error(
        "{host}: {} is missing, or doesn't travel because it is mounted writable and Git ignores it. Create it, mount it with \
         ':ro', or put it at {} on the server.",
        quoted(&spelled(path)),
        location.display()
    )]
    MissingFile {
        host: String,
        path: PathBuf,
        location: PathBuf,
    },
    #[error(
        "The last release had {}, which this machine lacks. Restore it, create it empty, or remove its mount.",
        quoted(&spelled(.0))
    )]
    MissingDirectory(PathBuf),
    #[error(
        "{host} has its own version of {}, below {}, and the release changes that too. Repeat this command with one of:\n  \
         --keep {service}       to keep the server's version\n  --overwrite {service}  to replace it, once you have saved what you need",
        list_paths(paths),
        directory.display()
    )]
    Conflict {
        host: String,
        service: String,
        paths: BTreeSet<PathBuf>,
        directory: PathBuf,
    },
    #[error(
        "Somebody has edited {} on {host}, where {service} mounts it read-only. Bring what you need of that into your files, and \
         repeat this command with:\n  --overwrite {service}",
        list_paths(paths)
    )]
    EditedSnapshot {
        host: String,
        service: String,
        paths: BTreeSet<PathBuf>,
    },
    #[error(
        "The release has a file at {}, but on {host} that is a directory with files that no deployment has brought. Move it away there.",
        quoted(&location.to_string_lossy())
    )]
    DirectoryInTheWay { host: String, location: PathBuf },
    #[error(
        "{host}: Your user there may not change {}. Deploy as root, or as the owner of its directory.",
        quoted(&location.to_string_lossy())
    )]
    NotWritable { host: String, location: PathBuf },
    #[error(
        "Git doesn't track {}, which would land beside what {service} has written on {host}.\nIf it is your own data, have Git \
         ignore it, or add '--keep {service}' to leave it here. If it belongs to the project, run 'git add', or mount it with ':ro'.",
        list_paths(paths)
    )]
    UntrackedBesideData {
        host: String,
        service: String,
        paths: BTreeSet<PathBuf>,
    },
    #[error(
        "Your edits in {} would reach {viewer} at once, and a copy would lack what containers have written there. Mount code \
         with ':ro' and data separately, or run 'weave compose stop {viewer}' first.",
        quoted(&spelled(path))
    )]
    EditsReachService { path: PathBuf, viewer: String },
    #[error("A network of the project has changed. Run 'weave compose up' first.")]
    NetworkChanged,

    #[error("{}", describe_losses(.0))]
    DataLoss(BTreeSet<Loss>),
    #[error(
        "{service} still runs on {from}, so the copy of {place} on {to} is out of date.\n\
         Run 'weave compose stop {service}', empty that copy so that no old file remains, copy the data again, and repeat this command."
    )]
    OutdatedCopy {
        service: String,
        place: DataPlace,
        from: String,
        to: String,
    },
    #[error(
        "{service} has its data on {host}, where it would run again when that server returns.\n\
         Leave it on the line of {host} for now. If that server is gone for good, run 'weave revoke' for it, and delete its line."
    )]
    DataOnAbsentServer { service: String, host: String },
    #[error(
        "A newer image has run on the data of {}, and may have converted it. Repeat this command with one of:\n  \
         --keep {list}       to keep the newer image\n  --downgrade {list}  to run the older one, if it can read that data",
        join(.0, ", "),
        list = join(.0, ",")
    )]
    Downgrade(Services),

    #[error(
        "{host}: No server has the image {}, and its pull_policy is 'never'.",
        quoted(name)
    )]
    NoImage { host: String, name: String },
    #[error(
        "{host}: The image that {service} had in that release has been removed. Deploy its sources instead, or add '--keep {service}'."
    )]
    ImageRemoved { host: String, service: String },
    #[error("{host}: The files that the release had in {} are gone. Deploy its sources instead.", quoted(&spelled(path)))]
    FilesRemoved { host: String, path: PathBuf },
    #[error("The servers have no earlier release of {0}.")]
    NoEarlierRelease(String),
    #[error(
        "The servers don't keep release {0}. 'weave compose releases' shows those that they do."
    )]
    NotKept(ReleaseNumber),
    #[error(
        "{host} lacks its share of {}, which has {service}. Deploy the sources instead, or add '--keep {service}' to leave it as it is.",
        Release::name(*number)
    )]
    ShareLost {
        host: String,
        number: ReleaseNumber,
        service: String,
    },
    #[error("{host}: {service} is not as the release has it: {reason}.")]
    NotArrived {
        host: String,
        service: String,
        reason: Reason,
    },
    #[error(
        "{host}: The image that {service} has run on its data is gone, and {} may mean another one by now.\n\
         To deploy that, run 'weave compose pull {service}' first.",
        quoted(name)
    )]
    UnpinnedImage {
        host: String,
        service: String,
        name: String,
    },
    #[error("{} ran on another machine called {host}. Deploy its sources instead.", Release::name(*number))]
    OtherMachine { host: String, number: ReleaseNumber },
}

/// A way in which a service would be parted from its data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Loss {
    pub service: String,
    /// The server on which that would happen.
    pub host: String,
    pub place: DataPlace,
    pub kind: LossKind,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LossKind {
    Unmounted,
    Vanished,
    /// The container is gone, and with it the only link to the anonymous volume of this name.
    Detached(String),
    /// The data is on this server.
    Elsewhere(String),
    /// The data was on a machine of this name that is no longer part of the project.
    OnFormer(String),
    /// This server is left out, so nobody knows whether it has the data.
    Unseen(String),
    LeftBehind,
    /// This server would have data of its own under the same name.
    Split(String),
}

impl fmt::Display for Loss {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            service,
            host,
            place,
            kind,
        } = self;
        let start = format!("{service} on {host} would start without {place}, which");

        match kind {
            LossKind::Unmounted => write!(formatter, "{start} it no longer mounts"),
            LossKind::Vanished => write!(formatter, "{start} is no longer there"),
            LossKind::Detached(name) => write!(
                formatter,
                "{start} has lost its container. To use it, declare a volume with 'external: true' and 'name: {name}', and mount that"
            ),
            LossKind::Elsewhere(other) => write!(formatter, "{start} is on {other}"),
            LossKind::OnFormer(other) => write!(formatter, "{start} was on the former {other}"),
            LossKind::Unseen(other) => write!(
                formatter,
                "{service} would get {place} on {host}, and weave cannot see whether it already has data on {other}"
            ),
            LossKind::LeftBehind => {
                write!(formatter, "{service} would leave {place} behind on {host}")
            }
            LossKind::Split(other) => write!(
                formatter,
                "{service} would have other data in {place} on {host} than on {other}"
            ),
        }
    }
}

fn describe_losses(losses: &BTreeSet<Loss>) -> String {
    let services: Services = losses.iter().map(|loss| loss.service.clone()).collect();
    let lines: String = losses.iter().map(|loss| format!("\n  {loss}")).collect();

    let advice = if losses
        .iter()
        .all(|loss| matches!(loss.kind, LossKind::Split(_)))
    {
        "List it on one server, or mount what it only reads with ':ro'. If each server may have its own data,".to_owned()
    } else if losses
        .iter()
        .all(|loss| matches!(loss.kind, LossKind::Detached(_) | LossKind::Vanished))
    {
        "To start without that data,".to_owned()
    } else if losses
        .iter()
        .all(|loss| matches!(loss.kind, LossKind::Unseen(_)))
    {
        "If it has no data there,".to_owned()
    } else {
        format!(
            "To move data, run 'weave compose stop {}', and copy it to an empty place, so that it doesn't mix with an older copy.\nThen, or if none is needed,",
            join(&services, " ")
        )
    };
    format!(
        "Data doesn't follow its service:{lines}\n{advice} repeat this command with:\n  --new-volumes {}",
        join(&services, ",")
    )
}
