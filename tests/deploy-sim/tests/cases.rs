//! Short sequences with a known right outcome. The oracles judge each of their commands too.

use std::path::Path;

use weave_deploy_sim::config::{Flaw, Restart, Storage};
use weave_deploy_sim::container::Container;
use weave_deploy_sim::incident::Incident;
use weave_deploy_sim::invocation::{Invocation, Verb};
use weave_deploy_sim::project::{Project, Service};
use weave_deploy_sim::report::Trace;
use weave_deploy_sim::simulation::{Hazard, Outcome, Simulation};
use weave_release::command::CommandFailure;
use weave_release::model::{Dependency, StartCondition};
use weave_release::refusal::Refusal;

const UP: Verb = Verb::Up(None);
const ROLLBACK: Verb = Verb::Rollback(None);
const DOWN: Verb = Verb::Down {
    service: None,
    has_volumes: false,
};

/// A project with a database, and with a site that has a writable and a read-only directory. Both are on
/// the first of two servers.
#[derive(Clone)]
struct Shop(Simulation);

impl Shop {
    fn new() -> Self {
        let db = Service::new("db:1", Some(Storage::Volume("data")), 0);
        let mut cms = Service::new("cms:1", Some(Storage::Directory("site")), 0);
        cms.config.reads_conf = true;

        let project = Project {
            services: [("db".to_owned(), db), ("cms".to_owned(), cms)].into(),
            files: ["conf/a", "conf/b", "site/a", "site/b"]
                .map(|path| (path.into(), "first".to_owned()))
                .into(),
            umask: 0o022,
            ..Project::default()
        };
        Self(Simulation::new(1, 2, project, Trace::kept()))
    }

    fn deployed() -> Self {
        let mut shop = Self::new();

        shop.run(UP).unwrap();
        shop
    }

    fn service(&mut self, name: &str) -> &mut Service {
        self.0.project.services.get_mut(name).unwrap()
    }

    fn container(&self, name: &str) -> Container {
        let mut all = self.0.world.containers();

        all.find(|(_, own)| own.service == name).unwrap().1.clone()
    }

    fn has_file(&self, path: &str) -> bool {
        self.0.world.servers[0].files.contains_key(Path::new(path))
    }

    fn suffer(&mut self, incident: Incident) {
        self.0.suffer(0, &incident);
    }

    fn run_with(&mut self, invocation: impl Into<Invocation>, hazard: Option<Hazard>) -> Outcome {
        let outcome = self.0.execute(&invocation.into(), hazard);
        self.0.wait();

        assert_eq!(self.0.oracle.violation(), None, "{}", self.0.trace);
        outcome
    }

    fn run(&mut self, invocation: impl Into<Invocation>) -> Outcome {
        self.run_with(invocation, None)
    }

    fn refusal(&mut self, invocation: impl Into<Invocation>) -> Refusal {
        match self.run(invocation) {
            Err(CommandFailure::Refused(refusal)) => refusal,
            other => panic!("{other:?} is no refusal:\n{}", self.0.trace),
        }
    }

    /// Returns the states that Ctrl-C can leave in the middle of a deployment.
    fn interrupted(&self, invocation: impl Into<Invocation>) -> Vec<Self> {
        let invocation = invocation.into();
        let states = (0..100).filter_map(|delay| {
            let mut shop = self.clone();
            let hazard = Hazard {
                delay,
                server: 0,
                incident: Incident::Interrupt,
            };

            let outcome = shop.run_with(invocation.clone(), Some(hazard));
            matches!(outcome, Err(CommandFailure::Incomplete(_))).then_some(shop)
        });

        let states: Vec<Self> = states.collect();
        assert!(states.len() > 10);
        states
    }
}

#[test]
fn a_newer_image_under_the_same_name_does_not_replace_the_running_one() {
    let mut shop = Shop::deployed();
    let before = shop.container("db");

    shop.suffer(Incident::Prune);
    shop.suffer(Incident::MoveTag("db:1".to_owned()));
    shop.run(UP).unwrap();
    assert_eq!(shop.container("db").id, before.id);

    shop.run(Verb::Pull).unwrap();
    shop.run(UP).unwrap();
    assert!(before.image.is_older_than(&shop.container("db").image));
}

#[test]
fn a_clone_with_another_umask_and_owner_replaces_no_container() {
    let mut shop = Shop::deployed();
    let before = shop.container("cms");

    (shop.0.project.umask, shop.0.project.owner) = (0o002, 1000);
    shop.run(UP).unwrap();
    assert_eq!(shop.container("cms").id, before.id);
}

#[test]
fn a_file_that_becomes_ignored_stays_and_one_that_is_deleted_goes() {
    let mut shop = Shop::deployed();

    shop.0.project.ignored.insert("site/a".into());
    shop.0.project.files.remove(Path::new("site/b"));
    shop.run(UP).unwrap();
    assert!(shop.has_file("site/a") && !shop.has_file("site/b"));
}

#[test]
fn a_lost_share_is_not_taken_for_an_empty_one() {
    let mut shop = Shop::deployed();
    shop.service("db").config.stamp += 1;
    shop.run(UP).unwrap();

    shop.suffer(Incident::LoseRecords);
    assert!(matches!(shop.refusal(ROLLBACK), Refusal::ShareLost { .. }));
}

#[test]
fn a_rollback_does_not_downgrade_a_database_that_is_down() {
    let mut shop = Shop::deployed();
    shop.service("db").config.image = "db:2".to_owned();
    shop.run(UP).unwrap();

    shop.run(DOWN).unwrap();
    assert_eq!(
        shop.refusal(ROLLBACK),
        Refusal::Downgrade(["db".to_owned()].into())
    );
}

#[test]
fn a_first_deployment_does_not_split_a_volume() {
    let mut shop = Shop::new();

    shop.service("db").hosts.insert(1);
    assert!(matches!(shop.refusal(UP), Refusal::DataLoss(_)));
}

#[test]
fn a_rollback_needs_neither_disk_space_nor_the_image_of_an_ended_job() {
    let mut shop = Shop::new();
    let mut job = Service::new("shop-migrate", None, 0);
    (job.build, job.config.restart) = (Some(1), Restart::No);
    shop.0.project.services.insert("migrate".to_owned(), job);

    let edge = Dependency {
        condition: StartCondition::Completed,
        restart: false,
    };
    shop.service("cms")
        .depends_on
        .insert("migrate".to_owned(), edge);
    shop.run(UP).unwrap();
    shop.service("cms").config.stamp = 1;
    shop.run(UP).unwrap();

    shop.suffer(Incident::Prune);
    shop.suffer(Incident::FillDisk);
    shop.run(ROLLBACK).unwrap();
    assert_eq!(shop.container("cms").config.stamp, 0);
}

#[test]
fn an_interrupted_takeover_can_be_undone_or_finished() {
    let mut shop = Shop::new();
    shop.0.start_with_plain_compose();
    shop.service("cms").config.stamp = 1;

    for state in shop.interrupted(UP) {
        for (verb, stamp) in [(ROLLBACK, 0), (UP, 1)] {
            let mut shop = state.clone();

            shop.run(verb).unwrap();
            assert_eq!(shop.container("cms").config.stamp, stamp);
        }
    }
}

#[test]
fn a_file_that_is_deleted_after_a_takeover_leaves_a_read_only_mount() {
    let mut shop = Shop::new();
    shop.0.start_with_plain_compose();
    shop.run(UP).unwrap();
    shop.0.project.files.remove(Path::new("conf/b"));

    for stamp in 1..=4 {
        shop.service("cms").config.stamp = stamp;
        shop.run(UP).unwrap();
        assert_eq!(shop.container("cms").snapshots.len(), 1);
    }
}

#[test]
fn a_rollback_after_the_loss_of_all_records_removes_nothing() {
    let mut shop = Shop::deployed();
    (0..2).for_each(|server| shop.0.suffer(server, &Incident::LoseRecords));

    for mut shop in shop.interrupted(UP) {
        drop(shop.run(ROLLBACK));
        assert_eq!(shop.0.world.containers().count(), 2);
    }
}

#[test]
fn an_undo_spares_each_replica_that_alone_leads_to_a_volume() {
    let mut shop = Shop::deployed();
    let mut cache = Service::new("db:1", Some(Storage::Anonymous), 0);
    cache.hosts.insert(1);
    shop.0.project.services.insert("cache".to_owned(), cache);

    let mut splitting = Invocation::from(UP);
    splitting.consent.new_volumes.insert("cache".to_owned());
    let replicas = |shop: &Shop| {
        let world = &shop.0.world;
        let running = world.containers().filter(|(_, own)| own.is_up(world.now));
        running.filter(|(_, own)| own.service == "cache").count()
    };

    let mut states = shop.interrupted(splitting.clone());
    states.retain(|shop| replicas(shop) == 2);
    assert!(!states.is_empty());

    for mut shop in states {
        shop.service("cms").config.flaw = Some(Flaw::Crashes);
        let outcome = shop.run(splitting.clone());

        assert!(matches!(outcome, Err(CommandFailure::Undone { .. })));
        assert_eq!(replicas(&shop), 2, "{}", shop.0.trace);
    }
}

#[test]
fn an_image_that_was_kept_does_not_pass_for_the_one_in_the_sources() {
    let mut shop = Shop::new();
    shop.service("db").config.image = "db:2".to_owned();
    shop.run(UP).unwrap();
    shop.service("db").config.image = "db:1".to_owned();

    let mut keeping = Invocation::from(UP);
    keeping.consent.keep.insert("db".to_owned());
    shop.run(keeping).unwrap();
    assert!(matches!(shop.refusal(UP), Refusal::Downgrade(_)));
}

#[test]
fn a_restore_keeps_an_image_that_another_tool_has_updated_but_not_the_broken_settings() {
    let mut shop = Shop::deployed();
    shop.suffer(Incident::Replace("db".to_owned()));
    shop.run(Verb::Pull).unwrap();
    let updated = shop.container("db").image;

    shop.service("db").config.flaw = Some(Flaw::Crashes);
    assert!(matches!(shop.run(UP), Err(CommandFailure::Undone { .. })));

    let restored = shop.container("db");
    assert_eq!((restored.image, restored.config.flaw), (updated, None));
}

#[test]
fn a_user_who_may_not_write_a_mount_can_deploy_all_else() {
    let mut shop = Shop::deployed();
    shop.0.world.servers[0].has_other_owner = true;

    shop.0
        .project
        .files
        .insert("conf/a".into(), "second".to_owned());
    shop.run(UP).unwrap();

    shop.0
        .project
        .files
        .insert("site/a".into(), "second".to_owned());
    assert!(matches!(shop.refusal(UP), Refusal::NotWritable { .. }));
}
