//! The way back works: after an interruption, a prune, a full disk or a lost record, and without a server.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn a_rollback_follows_an_interrupted_takeover_or_release_at_once() {
    story(
        "deploy-interrupted",
        &[r#"
release() { project <<END
services:
  web:
    <<: *box
    environment: [RELEASE=$1]
    healthcheck: {test: [CMD, busybox, test, $1, '!=', stuck], interval: 300ms, start_interval: 300ms, start_period: 1h}
x-weave: {hosts: {h1: [web]}}
END
}
serves() { is "$(within h1 web 'echo $RELEASE')" $1; }
# Without its lock, the next command would wait for the health check.
interrupt() {
    release stuck; weave-ctl compose up >../first 2>&1 </dev/null &
    until grep -q 'Waiting for web' ../first; do sleep 0.1; done
    kill -9 $!
}

release plain; h1 "cp -r $PWD srv; cd srv; docker compose -p shop up -d"
interrupt; weave rollback; said 'run what ran before'; serves plain

release one; weave up; release two; weave up
interrupt; weave ps; said 'is incomplete' 'is of another release'
weave rollback; serves two

# A rollback that was cut is finished, and not undone, by the next.
requests=1
until CUT=$requests weave rollback || serves one; do requests=$((requests + 1)); done
weave ps; said 'is incomplete'; weave rollback; serves one
"#],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn the_way_back_needs_neither_disk_space_nor_the_images_of_jobs_nor_all_records() {
    const PROJECT: &str = r#"
release() { echo $1 | tee site/page >code/main; printf 'FROM base\nENV SCHEMA=%s\n' $1 >Dockerfile; project <<END
services:
  migrate: {build: ., command: 'true'}
  web:
    <<: *box
    command: ${2:-sleep 1000}
    volumes: ['./site:/site:ro']
    depends_on: {migrate: {condition: service_completed_successfully}}
  db: {<<: *box, volumes: ['./data:/data', './code:/code', /unnamed]}
x-weave: {hosts: {h1: [migrate, web], h2: [db]}}
END
    commit; }
serves() { is "$(within h1 web 'cat /site/page') $(within h2 db 'cat /code/main /data/rows /unnamed/rows')" "$1 $1 rows rows"; }
STORE='$WEAVE_DATA_DIR-compose'
"#;

    let scripts = [
        r#"
h1 "mkdir -p $STORE; mount -t tmpfs -o size=20m,mode=755 tmpfs $STORE; docker tag box base"
mkdir site code; echo data >.gitignore; echo site >.dockerignore
release 1; weave up; within h2 db 'echo rows | tee /data/rows /unnamed/rows'

h1 'docker system prune -af; docker import image.tar base'
release 2 'busybox false'; fails weave up; said 'release 1 is serving'; serves 1
"#,
        // A release that doesn't fit leaves the disk as it was, and a full disk stops no rollback.
        r#"
free() { h1 "df --output=avail $STORE"; }
release 3; weave up; before=$(free)
head -c 30M /dev/urandom >site/video; refused 'kB are free' up; rm site/video
test "$(free)" = "$before"

fails h1 "cat /dev/zero >$STORE/filler"; weave rollback; serves 1
h1 "rm $STORE/filler"
"#,
        // A server has an old record, or none.
        r#"
h2 "cp -a $STORE/shop/deployed/shares shares; cp -a $STORE/shop/deployed/ledger.json ."
release 4; weave up; release 5; weave up
h2 "rm -r $STORE/shop/deployed/shares; mv shares ledger.json $STORE/shop/deployed"
refused 'h2 lacks its share' rollback; serves 5

release 6; weave up; serves 6
h2 "rm $STORE/shop/deployed/state.json"; release 7; weave up; serves 7
"#,
    ];

    let scripts = scripts.map(|script| format!("{PROJECT}{script}"));
    story("deploy-way-back", &scripts.each_ref().map(String::as_str));
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_server_that_is_down_is_left_out_and_catches_up() {
    story(
        "deploy-outage",
        &[r#"
release() { project <<END
services:
  web: {<<: *box, environment: [RELEASE=$1], deploy: {update_config: {monitor: 1s, delay: 1s}}}
  db: {<<: *box, volumes: ['data:/data']}
volumes: {data: }
x-weave: {hosts: {${2:-h1: [db, web], h2: [web]}}}
END
}
serves() { is "$(within h1 web 'echo $RELEASE') $(within h2 web 'echo $RELEASE')" "$1"; }
release 1; weave up; release 2; weave up

mv ../bin/h1 ../bin/away
release 3; refused '--without h1' up
weave up --without h1; said 'All servers but h1 run release 3'
is "$(weave-ctl compose exec -T web sh -c 'echo $RELEASE' </dev/null)" 3
is "$(weave-ctl compose run --without h1 --rm -T web sh -c 'echo $RELEASE' </dev/null)" 3
fails weave ps; said "the server can't be asked" shop-web-1-h2

release 3 'h1: [], h2: [db, web]'; refused 'db has its data on h1' up --without h1 --new-volumes db
release 3 'h1: [db, web], h2: [web, queue]'; sed -i 's|^  db:|  queue: {<<: *box, volumes: [/jobs]}\n&|' compose.yaml
refused 'cannot see whether it already has data on h1' up --without h1; weave up --dry-run --without h1 --new-volumes queue
release 4; weave up --without h1; weave rollback --without h1

mv ../bin/away ../bin/h1; serves '2 3'
weave ps; said 'the server is behind release 3'
is "$(weave-ctl compose exec --host h2 -T web sh -c 'echo $RELEASE' </dev/null)" 3

release 3; weave up; said 'h1: update web; keep db' 'h2: keep web' 'All servers run release 3'; serves '3 3'
weave rollback 2; serves '2 2'; refused "don't keep release 3" rollback 3
"#],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_release_is_only_up_once_it_listens_and_has_outlasted_its_monitor() {
    story(
        "deploy-ready",
        &[r#"
release() { project <<END
services: {web: {<<: *box, command: "sh -c '$1'", restart: always, deploy: {update_config: {$2}}}}
x-weave: {hosts: {h1: [web]}}
END
}
release 'exec httpd -f' 'monitor: 1s'; weave up
release 'sleep 12; exec httpd -f'; weave up; within h1 web 'netstat -ltn | grep :80'

release 'httpd; sleep 3; exit 1' 'monitor: 1h, order: start-first'; old=$(of h1 web)
fails weave up; said 'has crashed within' 'release 2 is serving'; is "$(of h1 web)" "$old"

release 'httpd; sleep 3; exit 1' 'monitor: 1h, failure_action: pause'
fails weave up; said 'Its containers stay'; fails said Returning
release 'exec httpd -f' 'failure_action: retry'; refused 'must be rollback, pause or continue' up
"#],
    );
}
