#![allow(clippy::unwrap_used)]

use std::fs;

use super::project::{Project, from_yaml};
use super::*;

fn host() -> Host {
    let networks = [
        ("shop_old", "bridge"),
        ("proxy", "bridge"),
        ("ready", "weavemesh"),
    ];
    Host {
        driver: "weavemesh".to_owned(),
        pool: "10.40.0.0/13".parse().unwrap(),
        subnets: vec![("other".to_owned(), "10.47.252.0/22".parse().unwrap())],
        docker_networks: networks
            .map(|(name, driver)| (name.to_owned(), driver.to_owned()))
            .into(),
    }
}

/// Returns a project with one service, which has `settings` on the network `back`.
fn project(settings: &str, network: &str) -> Project {
    let text = format!(
        "services:\n  db:\n    networks:\n      back: {{{settings}}}\nnetworks:\n  back: {{{network}}}\n"
    );
    Project::parse(&text, "shop").unwrap()
}

fn planned(network: &str) -> Plan {
    Plan::new(&project("", network), &host()).unwrap()
}

#[test]
fn the_file_names_only_drivers() {
    let implicit = Project::parse("services: {web: {image: box}}\nnetworks: {unused: {}}", "shop").unwrap();
    let plan = Plan::new(&implicit, &host()).unwrap();
    assert_eq!(plan.moves[0].name, "shop_default");
    let expected = "networks:\n  \"default\":\n    driver: weavemesh\n    ipam:\n      driver: weavemesh\n";
    assert_eq!(render::merging(&plan.moves, "weavemesh"), expected);
    assert!(plan.warnings.is_empty() && !plan.needs_down);

    let plan = planned("name: shop_old, driver: overlay");
    assert_eq!(
        render::merging(&plan.moves, "weavemesh"),
        expected.replace("default", "back")
    );
    assert!(plan.needs_down);
}

#[test]
fn links_are_repeated_as_external_links() {
    let text = "services:
  web: {links: ['db:database', cache, 'db:old'], external_links: ['db:old']}
  legacy: {links: [db], network_mode: bridge}
";
    let expected = "services:\n  \"web\":\n    external_links: [\"cache\",\"cache:cache._service\",\"db:database\",\"db:db._service\"]\n";
    assert_eq!(render::links(&Project::parse(text, "shop").unwrap()), expected);
    assert_eq!(render::links(&project("", "")), "");
}

#[test]
fn compose_1_gets_whole_definitions_with_their_variables() {
    let plan = planned("name: test_back, internal: true");
    let definitions: project::Definitions =
        from_yaml("back: {name: '${STAGE}_back', internal: true}").unwrap();
    let text = render::replacing(&plan.moves, "weavemesh", &definitions);
    assert!(
        text.contains("name: \"${STAGE}_back\"\n") && text.contains("internal: true\n"),
        "{text}"
    );
    assert!(render::merging(&plan.moves, "weavemesh").contains("driver: !override"));
}

#[test]
fn external_and_foreign_networks_stay() {
    for (network, warns, needs_creating) in [
        ("driver: macvlan", true, false),
        ("ipam: {driver: dhcp}", true, false),
        ("external: true, name: proxy", true, true),
        ("external: true, name: new", false, true),
        ("external: true, name: ready", false, false),
        ("external: true, name: weave", false, false),
    ] {
        let plan = planned(network);
        assert!(plan.moves.is_empty(), "{network}");
        assert_eq!(!plan.warnings.is_empty(), warns, "{network}");
        assert_eq!(!plan.preparations.is_empty(), needs_creating, "{network}");
    }
}

#[test]
fn no_subnet_outside_the_pool_remains() {
    let outside = "driver: weavemesh, ipam: {driver: weavemesh, config: [{subnet: 10.32.0.0/12}]}";
    let plan = planned(outside);
    assert!(render::merging(&plan.moves, "weavemesh").ends_with("config: !reset []\n"));
    assert!(plan.verify(&project("", outside), &host()).is_err());
    let reset = project("", "driver: weavemesh, ipam: {driver: weavemesh}");
    assert_eq!(plan.verify(&reset, &host()), Ok(()));

    let plan = planned("enable_ipv6: true, ipam: {config: [{subnet: 10.41.0.0/24}, {subnet: 'fd00::/64'}]}");
    let text = render::merging(&plan.moves, "weavemesh");
    assert!(text.contains("enable_ipv6: false"), "{text}");
    assert!(
        text.contains("config: !override [{\"subnet\":\"10.41.0.0/24\"}]"),
        "{text}"
    );
}

#[test]
fn refusals_say_what_works() {
    for (settings, network, advice) in [
        (
            "ipv4_address: 172.20.0.5",
            "ipam: {config: [{subnet: 172.20.0.0/24}]}",
            "10.47.251.0/24",
        ),
        ("", "ipam: {config: [{subnet: 10.47.253.0/24}]}", "10.47.251.0/24"),
        ("ipv6_address: 'fd00::5'", "", "only IPv4"),
        ("", "name: weave", "external: true"),
        (
            "",
            "driver_opts: {com.docker.network.bridge.enable_icc: 'false'}",
            "policy",
        ),
        (
            "",
            "driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}",
            "ports",
        ),
    ] {
        let text = Plan::new(&project(settings, network), &host()).unwrap_err().text;
        assert!(text.contains(advice), "{text}");
    }
    let advised = project(
        "ipv4_address: 10.47.251.5",
        "ipam: {config: [{subnet: 10.47.251.0/24}]}",
    );
    assert!(Plan::new(&advised, &host()).unwrap().moves[0].subnets.is_none());
}

#[test]
fn what_cannot_cross_hosts_is_named() {
    let text = "services:
      a: {volumes: ['data:/d:rw', '/srv:/s:ro', '/etc/localtime:/l:ro', /anonymous, 'own:/o:rw']}
      b: {volumes: [{source: data}, {source: /srv/b, read_only: true}, {source: /etc/localtime}, {target: /anonymous}]}
      c: {network_mode: 'service:a', ipc: shareable, pid: 'container:x', volumes_from: [b]}
      d: {network_mode: host}";
    let warnings = sharing::warnings(&Project::parse(text, "shop").unwrap());
    let expected = [
        "only read",
        "a, b share the volume data",
        "service:a",
        "pid:",
        "volumes_from: b",
        "mode: host",
    ];
    assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
    for (warning, part) in warnings.iter().zip(expected) {
        assert!(warning.contains(part), "{warning}");
    }
}

/// Writes the file as `setup` does.
fn write(selection: &Selection) -> Result<Files, Failure> {
    let is_version_1 = false;
    let files = Files::find(selection, is_version_1)?;
    fs::write(&files.target, files.marked("networks: {}\n")).unwrap();
    Ok(files)
}

#[test]
fn edited_files_are_never_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let selection = Selection {
        directory: Some(directory.path().to_owned()),
        ..Selection::default()
    };
    fs::write(directory.path().join("compose.yaml"), "").unwrap();
    for (name, sources) in [("compose.override.yaml", 1), ("compose.weave.yaml", 2)] {
        write(&selection).unwrap();
        let again = write(&selection).unwrap();
        assert!(again.target.ends_with(name), "{again:?}");
        assert_eq!(again.sources.len(), sources);
        fs::write(
            &again.target,
            fs::read_to_string(&again.target).unwrap() + "# mine\n",
        )
        .unwrap();
    }
    assert!(write(&selection).is_err());
}

#[test]
fn listed_projects_get_a_file_each() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    for (main, target) in [("a.yml", "compose.weave.yaml"), ("b.yml", "b.weave.yaml")] {
        let by_option = Selection {
            files: vec![path(main)],
            ..Selection::default()
        };
        let files = write(&by_option).unwrap();
        assert!(files.target == path(target) && !files.is_listed && !files.is_automatic);

        let list = by_option.join(&files.followed_by(&files.target));
        fs::write(path("env"), format!("export COMPOSE_FILE=\"{list}\" # both\n")).unwrap();
        let by_variable = Selection {
            env_files: vec![path("env")],
            ..Selection::default()
        };
        let files = write(&by_variable).unwrap();
        assert!(files.is_listed && files.sources == [path(main)]);
    }
}

#[test]
fn a_cluster_without_a_pool_is_told_what_to_set() {
    let ipam = weave_api_types::Ipam {
        range: "10.32.0.0/12".to_owned(),
        default_subnet: "10.32.0.0/12".to_owned(),
        ..Default::default()
    };
    let report = Report {
        ipam: Some(ipam),
        ..Report::default()
    };
    assert!(
        pool(&report)
            .unwrap_err()
            .text
            .contains("--ipalloc-default-subnet 10.32.0.0/13")
    );
}
