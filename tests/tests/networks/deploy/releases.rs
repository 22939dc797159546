//! Releases that fail, are interrupted, are rolled back, or start beside the old one.

use anyhow::ensure;
use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn a_failed_release_leaves_the_previous_one_serving() {
    const PROJECT: &str = r#"
release() { echo $1 >page; project <<END
services:
  db: {<<: *box, image: ${DB:-box}, volumes: ['data:/data'], deploy: {update_config: {order: start-first, monitor: 1s}}}
  web:
    <<: *box
    command: sh -c 'echo last words of $1; ${2:-exec sleep 1000}'
    volumes: ['./page:/page:ro']
    healthcheck: {test: [CMD, busybox, grep, -v, sick, /page], interval: 500ms, retries: 2}
    depends_on: [db]
volumes: {data: }
x-weave: {hosts: {h1: [web], h2: [db, web]}}
END
}
serves() { is "$(within h1 web 'cat /page') $(within h2 web 'cat /page')" "$1 $1"; }
"#;

    let scripts = [
        r#"
release one; weave up; refused 'no earlier release' rollback
release two; weave up; said 'run release 2'; second=$(of h2 web)

for broken in 'crash "exit 3"' 'fork "exit 0"' sick; do
    eval release $broken; fails weave up; said "> last words of ${broken%% *}" 'release 2 is serving'; fails said 'is up'
    serves two
done
is "$(of h2 web)" "$second"
"#,
        // A database that has started on a new image doesn't go back.
        r#"
h2 'docker import -c "ENV VERSION=2" image.tar db2'
DB=db2 release crash 'exit 3'; fails weave up; said 'db stops before it starts again' 'NOT restored: db'
serves two; is "$(within h2 db 'echo $VERSION')" 2

rm page; refused '--downgrade db' rollback
for command in stop down; do weave $command; refused '--keep db' rollback; done
weave rollback --keep db; said 'except for db'; serves one; is "$(within h2 db 'echo $VERSION')" 2
weave ps; said 'shop: release 1 of'
weave releases --json; said '"is_current": true' '"ending": "undone"'
weave releases; grep -E '^1 .* rollback .* succeeded +current' "$OUT"; grep -E '^6 .* failed, undone' "$OUT"

release two; refused '--downgrade db' up
"#,
        r#"
DB=db2 release three
weave-ctl compose up >../first 2>&1 &
until grep -q 'update web' ../first; do sleep 0.1; done
weave up; wait $!; said 'Waiting for another command' 'h1: keep web'; serves three
"#,
    ];

    let scripts = scripts.map(|script| format!("{PROJECT}{script}"));
    story("deploy-failure", &scripts.each_ref().map(String::as_str));
}

#[test]
#[ignore = "needs root, Compose 2"]
fn the_next_deployment_finishes_one_that_was_cut_at_any_step() {
    const FIRST: &str = r#"
project <<'END'
x-healthy: &healthy {<<: *box, image: db, healthcheck: {test: [CMD, 'true'], interval: 500ms}}
services:
  db: {<<: *healthy, build: ., volumes: [/data], container_name: database}
  web: {<<: *healthy, volumes: ['./page:/page:ro'], deploy: {update_config: {order: start-first}}, depends_on: [db]}
x-weave: {hosts: {h1: [web], h2: [db]}}
END
printf 'FROM box\nCOPY page /code\n' >Dockerfile; echo 0 >page
weave up; within h2 db 'echo kept >/data/file'
"#;
    const NEXT: &str = r#"
echo $requests >page
CUT=$requests weave up || { fails said 'is up'; weave up; echo was cut; }

is "$(within h1 web 'cat /page /code') $(within h2 db 'cat /code /data/file')" "$requests $requests $requests kept"
is "$(h1 'docker ps -aq' | wc -l) $(h2 'docker ps -a --format {{.Names}}')" '1 database'
"#;

    Plan::mesh(3).test("deploy-cut", |lab| {
        let (workstation, _engines) = Workstation::with_servers(lab)?;
        workstation.run(FIRST)?;

        let mut requests = 1;
        while workstation
            .run(&format!("requests={requests}{NEXT}"))?
            .contains("was cut")
        {
            requests += 1;
        }

        ensure!(requests > 10, "a deployment was only cut {requests} times");
        Ok(())
    });
}

/// Deploys releases of one replica, of which every fourth is broken, under requests from both servers.
fn start_first(name: &str, count: usize) {
    let script = r#"
release() { project <<END
services:
  client:
    <<: *box
    command: sh -c 'until test -e /go; do sleep 0.1; done; while true; do timeout 20 wget -qO- web || echo lost; sleep 0.05; done'
  web:
    <<: *box
    command: sh -c 'echo $1 >/index.html; $2; exec httpd -f'
    healthcheck: {test: 'wget -qO- 127.0.0.1 | grep -v broken', interval: 300ms, retries: 20}
    deploy: {update_config: {order: start-first}}
x-weave: {hosts: {h1: [client, web], h2: [client]}}
END
}
release 0 true; weave up
for host in h1 h2; do within $host client 'until wget -qO- web; do sleep 0.1; done; echo >/go'; done

for number in $(seq $COUNT); do
    case $((number % 8)) in
        0) release broken true; fails weave up ;;
        4) release broken 'httpd; sleep 1; exit 1'; fails weave up ;;
        *) release $number 'sleep 0.5'; weave up; good="$good $number" ;;
    esac
done

for host in h1 h2; do
    $host "docker logs $(of $host client)" >../answers
    fails grep -e lost -e broken ../answers
    is "$(grep -vx 0 ../answers | sort -nu)" "${good# }"
done
"#;

    story(name, &[&format!("COUNT={count}\n{script}")]);
}

#[test]
#[ignore = "needs root, Compose 2"]
fn starting_first_loses_no_request() {
    start_first("deploy-overlap", 5);
}

#[test]
#[ignore = "needs root, Compose 2"]
fn twenty_releases_that_start_first_lose_no_request() {
    start_first("deploy-twenty", 20);
}
