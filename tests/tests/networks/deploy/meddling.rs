//! People and programs change things on a server, and a deployment neither hides nor destroys that.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn edits_on_a_server_are_only_replaced_when_the_user_says_so() {
    story(
        "deploy-edits",
        &[
            r#"
project <<'END'
services:
  web:
    <<: *box
    command: sh -c 'cat /site/page /conf /code/main >/loaded; exec sleep 1000'
    volumes: ['./site:/site:ro', './conf:/conf:ro', './code:/code']
x-weave: {hosts: {h1: [web]}}
END
mkdir -p site code/part; echo 1 | tee site/page site/other conf code/main code/part/file; commit; weave up
loaded() { is "$(within h1 web 'cat /loaded')" "$1"; }
mounted() { h1 "docker inspect -f '{{range .Mounts}}{{if eq .Destination \"$1\"}}{{.Source}}{{end}}{{end}}' shop-web-1"; }

h1 "touch $(mounted /site)/page"; weave up; said 'keep web'

h1 "cd $(mounted /site); echo hot | tee page added $(mounted /conf); rm other; docker restart shop-web-1"; loaded 'hot hot 1'
weave ps; said 'was edited on the server'
refused '--overwrite web' up; said ./site/page ./site/added ./site/other ./conf
echo 2 >site/other; refused '--overwrite web' up; git checkout site
weave up --overwrite web; loaded '1 1 1'; is "$(within h1 web 'ls /site')" 'other page'

within h1 web 'echo hot >/code/main'; echo 2 >code/main; commit; weave up --keep web; loaded '1 1 hot'
weave up --overwrite web; loaded '1 1 2'

within h1 web 'touch /code/part/upload'; rm -r code/part; echo file >code/part; commit
refused 'that is a directory' up --overwrite web
weave down --volumes; said 'project/code, so it stays'
"#,
            r#"
release() { project <<END
services:
  db: {<<: *box, volumes: [$1]}
  admin: {<<: *box, profiles: [tools], environment: ['TOKEN=\$TOKEN']}
volumes: {$2}
x-weave: {hosts: {h1: [db, admin]}}
END
}
release /data; TOKEN=a weave --profile tools up; within h1 db 'echo rows >/data/rows'
volume=$(h1 "docker inspect -f '{{(index .Mounts 0).Name}}' shop-db-1")
weave down --dry-run; said "The data stays in the volume $volume"

h1 'docker rm -f shop-db-1'; refused "name: $volume" up
release '"new:/data"' 'new: '; refused "name: $volume" up
release '"old:/data"' "old: {external: true, name: $volume}"; weave up; is "$(within h1 db 'cat /data/rows')" rows
refused '--unset TOKEN' --profile tools up
"#,
        ],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_takeover_drops_no_setting_and_closes_the_old_directory_whatever_the_networks() {
    story(
        "deploy-closed",
        &[r#"
for version in 16 17; do h1 "docker import -c 'ENV VERSION=$version' image.tar pg:$version"; done
project <<'END'
services: {db: {<<: *box, image: 'pg:16', network_mode: host, volumes: ['data:/data']}}
volumes: {data: }
x-weave: {hosts: {h1: [db]}}
END
commit; echo 'services: {db: {environment: [STAGE=production]}}' >production.yaml; touch production.env
plain() { h1 "cd srv; docker compose -p shop -f compose.yaml -f production.yaml $*"; }
h1 "cp -r $PWD srv"; plain --env-file production.env up -d

sed -i s/pg:16/pg:17/ compose.yaml; refused 'srv/production.yaml' up
export COMPOSE_FILE=compose.yaml:production.yaml; weave up; said 'srv/.env' 'srv/production.env'
for command in 'up -d' down '--env-file production.env up -d'; do fails plain $command; done
is "$(within h1 db 'echo $VERSION $STAGE')" '17 production'

# The flags that a refusal offers work for `run` too, and a kept image doesn't take another's name.
sed -i s/pg:17/pg:15/ compose.yaml; h1 'docker import image.tar pg:15'
fails weave run --rm db true; said '--keep db'
weave run --keep db --rm db sh -c 'echo version $VERSION'; said 'version 17'
sed -i s/pg:15/pg:18/ compose.yaml; h1 'docker import image.tar pg:18'; weave up
h1 'docker rmi pg:17'; weave rollback --keep db; fails h1 'docker image inspect pg:17'

weave down; h1 'cd srv; weave-ctl compose undo; test ! -e .env'
"#],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_rollback_stops_what_the_bad_release_is_still_doing() {
    story(
        "deploy-abandoned",
        &[r#"
STORE='$WEAVE_DATA_DIR-compose'; h1 "mkdir -p $STORE; mount -t tmpfs -o size=20m,mode=755 tmpfs $STORE"
release() { project <<END
services:
  migrate: {<<: *box, command: '$2'}
  web: {<<: *box, environment: [RELEASE=$1], volumes: ['./logs:/logs'], depends_on: {migrate: {condition: service_completed_successfully}}}
x-weave: {hosts: {h1: [migrate, web]}}
END
}
serves() { is "$(within h1 web 'echo $RELEASE')" $1; }
release 1 true; weave up

release 2 'sleep 1000'; weave-ctl compose up >../first 2>&1 </dev/null &
until grep 'Waiting for migrate' ../first; do sleep 0.1; done; kill -KILL $!
weave rollback; said 'stop migrate'; serves 1; is "$(of h1 migrate)" ''

release 3 true; weave up
h1 "docker exec -d shop-web-1 sh -c 'while true; do cat /dev/zero >>/logs/log; sleep 0.1; done'"
until h1 "df --output=avail $STORE" | grep -w 0; do sleep 0.1; done
weave rollback; serves 1
"#],
    );
}
