//! A project means to weave what it means to Compose.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn variables_profiles_and_files_are_composes_and_secrets_go_only_where_they_are_used() {
    story(
        "deploy-model",
        &[
            r#"
project <<'END'
name: ${APP:-shop}
services:
  web: {<<: *box, environment: [TOKEN, 'PRICE=$$5'], configs: [motto]}
  db: {<<: *box, env_file: db.env, secrets: [key], profiles: [postgres], environment: {NEEDED: '${NEEDED:?}'}}
  tool: {<<: *box, profiles: [tools]}
configs: {motto: {environment: MOTTO}}
secrets: {key: {file: db.key}}
x-weave: {hosts: {h1: [web, tool], h2: [db]}}
END
printf '\357\273\277STORE=postgres\r\nCOMPOSE_PROFILES=${STORE}\r\nMOTTO=hello\r\nNEEDED=1\r\n' >.env
echo PASSWORD=private-one >db.env; echo private-two >db.key
printf '.env\ndb.*\n' >.gitignore; commit

TOKEN=s3cret weave up
is "$(within h1 web 'echo $TOKEN $PRICE; cat /motto')" 's3cret $5 hello'
is "$(within h2 db 'echo $PASSWORD; cat /run/secrets/key')" 'private-one private-two'
is "$(of h1 tool)" ''
h2 'grep -rq private-one $WEAVE_DATA_DIR-compose; test $(stat -c %a $WEAVE_DATA_DIR-compose/shop/deployed) = 2770'
is "$(h1 'grep -r private- $WEAVE_DATA_DIR-compose; echo status $?')" 'status 1'
"#,
            // A machine without the secrets can look, but not deploy.
            r#"
refused 'had TOKEN' up
mv .env ../env; weave ps; said 'shop: release 1 of' shop-web-1 shop-db-1; mv ../env .env
export TOKEN=s3cret

db=$(of h2 db)
MOTTO=bye weave up web
is "$(within h1 web 'cat /motto') $(of h2 db)" "bye $db"
weave --profile tools up; test "$(of h1 tool)"
is "$(of h2 db)" "$db"

is "$(weave-ctl compose exec -T web busybox printf '<%s>' 'a b' '$HOME' "it's" 'a\\b' 'a!b' </dev/null)" "<a b><\$HOME><it's><a\\\\b><a!b>"
"#,
            // Staging doesn't reach production's server, and another repository doesn't replace it.
            r#"
export TOKEN=s3cret; web=$(of h1 web)
sed -i /^x-weave/d compose.yaml; echo 'x-weave: {hosts: {h1: [web, tool], h2: [db]}}' >weave.yaml
printf 'name: staging\nx-weave: {hosts: {h2: [web, db]}}\n' >staging.yaml
weave -f compose.yaml -f staging.yaml up
test "$(PROJECT=staging of h2 web)"
is "$(PROJECT=staging of h1 web) $(of h1 web)" "$web"

mkdir -p ../other/shop; cd ../other/shop
printf 'services: {web: *box}\nx-weave: {hosts: {h1: [web], h2: []}}\n' | project; commit
refused 'another project called shop' up
"#,
            // Compose names a project after the link by which the user has entered its directory.
            r#"
mkdir ../release-1; ln -s release-1 ../wiki; cd ../wiki
{ echo 'services:'; seq -f '  job%g: {<<: *box, profiles: [jobs]}' 120; printf '  web: *box\nx-weave: {hosts: {h1: [web]}}\n'; } | project
weave up; test "$(PROJECT=wiki of h1 web)"
"#,
        ],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn dependencies_replicas_and_ports_work_across_servers() {
    story(
        "deploy-order",
        &[
            // The proxy is only healthy once its dependant runs, and the worker crashes until then.
            r#"
project <<'END'
services:
  db:
    <<: *box
    command: sh -c 'sleep 1; echo >/ready; exec sleep 1000'
    environment: ['RELEASE=${RELEASE:-1}']
    healthcheck: {test: [CMD, busybox, ls, /ready], interval: 200ms, retries: 100}
  migrate: {<<: *box, command: ping -c1 -w20 db, depends_on: {db: {condition: service_healthy}}}
  proxy: {<<: *box, healthcheck: {test: [CMD, ping, -c1, -w1, web], interval: 500ms, retries: 2}}
  worker: {<<: *box, restart: always, deploy: {}, command: sh -c 'ping -c1 -w1 web && exec sleep 1000'}
  web:
    <<: *box
    depends_on:
      db: {condition: service_started, restart: true}
      migrate: {condition: service_completed_successfully}
      proxy: {condition: service_started}
x-weave: {hosts: {h1: [migrate, proxy, web, worker], h2: [db, web]}}
END
weave up
is "$(h2 'docker ps --format {{.Names}} | sort')" 'shop-db-1 shop-web-1-h2'

started() { $1 "docker inspect -f '{{.Id}} {{.State.StartedAt}}' $(of $1 web)"; }
near=$(started h2) far=$(started h1)
weave up; is "$(started h2) $(started h1)" "$near $far"

RELEASE=2 weave up
for before in "h2 $near" "h1 $far"; do
    set -- $before $(started ${before%% *})
    is $4 $2; fails is $5 $3
done
"#,
            r#"
ports() { project <<END
services:
  one: {<<: *box, ports: [$1], deploy: {replicas: ${3:-1}, update_config: {monitor: 1s}}}
  two: {<<: *box, ports: [$2], depends_on: [far]}
  far: {<<: *box, environment: ["PORTS=$1"]}
x-weave: {hosts: {h1: [one, two], h2: [far]}}
END
    weave -p shop up; }
published() { h1 "docker port $(of h1 $1) 80" | head -n 1; }

ports 8001:80 8002:80; is "$(of h1 web) $(of h2 db)" ''
ports 8002:80 8001:80; is "$(published one) $(published two)" '0.0.0.0:8002 0.0.0.0:8001'
ports '' 8002:80 3; is "$(published two) $(of h1 one | wc -l)" '0.0.0.0:8002 3'

sed -i 's/replicas: 3/replicas: 1/; $a networks: {default: {internal: true}}' compose.yaml; weave up
is "$(of h1 one | wc -l) $(h2 'docker network inspect -f {{.Internal}} shop_default')" '1 true'
within h1 one 'ping -c1 -w20 far'
"#,
            // Nothing stays on a server when the user leaves.
            r#"
weave-ctl compose logs -f one >../logs &
until h1 'pgrep -f "compose.*logs -[f] one"'; do sleep 0.1; done
kill $!
while h1 'pgrep -f "compose.*logs -[f] one"'; do sleep 0.1; done

weave down; is "$(h1 'docker ps -aq') $(h2 'docker ps -aq')" ''

h2 'weave-ctl reset --force && weave-ctl init --no-restart' </dev/null
refused 'not in the same cluster' up
"#,
        ],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn hooks_optional_dependencies_bound_volumes_and_exit_statuses_are_composes() {
    story(
        "deploy-hooks",
        &[
            r#"
release() { project <<END
x-hooks: &hooks
  <<: *box
  labels: [weave.volumes=ignore]
  volumes: ['data:/data']
  pre_stop: [{command: [sh, -c, 'echo \$\$NAME \$\$FROM >>/data/stopped'], environment: {FROM: release$1}}]
services:
  db: {<<: *box, environment: [RELEASE=$1]}
  warm: {image: box, command: busybox false}
  web:
    <<: *hooks
    environment: [NAME=web]
    pre_stop: [{command: [sh, -c, 'echo web >>/data/stopped']}]
    depends_on:
      db: {condition: service_started, restart: true}
      warm: {condition: service_completed_successfully, required: false}
  api: {<<: *hooks, environment: [NAME=api], deploy: {update_config: {order: start-first, monitor: 1s}}}
volumes: {data: {driver: local, driver_opts: {type: none, o: bind, device: ./data}}}
x-weave: {hosts: {h1: [api, db, warm, web]}}
END
    commit; weave up; }
mkdir data; echo row >data/rows
release 1; said 'warm has exited with status 1'; is "$(within h1 web 'cat /data/rows')" row
echo edited >data/rows; release 2; is "$(within h1 web 'cat /data/rows; sort /data/stopped')" 'edited api release1 web'
"#,
            r#"
for verb in 'exec -T' 'run --rm -T --no-deps'; do
    for code in 1 127 255; do fails weave $verb db sh -c "exit $code"; is $status $code; fails said connection; done
done
status=0; script -qec "weave-ctl compose exec db sh -c 'exit 255'" "$OUT" </dev/null || status=$?; is $status 255; fails said connection
"#,
        ],
    );
}
