//! A service never starts without the data that it had.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn data_and_servers_are_not_left_behind_unnoticed() {
    story(
        "deploy-data",
        &[r#"
place() { project <<END
services:
  volume: {<<: *box, volumes: ['${VOLUME:-data}:/data']}
  directory: {<<: *box, volumes: ['./data:/data']}
  file: {<<: *box, volumes: ['./app.db:/data/rows']}
  unnamed: {<<: *box, volumes: [/data]}
volumes: {data: , other: }
x-weave: {hosts: {$1}}
END
}
all='volume directory file unnamed'; touch app.db
place 'h1: [], h2: [volume, directory, file, unnamed]'; weave up
for service in $all; do within h2 $service 'echo orders >/data/rows'; done

place 'h1: [volume, directory, file, unnamed], h2: []'; refused '--new-volumes directory,file,unnamed,volume' up
place 'h1: [volume], h2: [volume, directory, file, unnamed]'; refused 'volume on h1 would start without' up
place 'h1: [volume, directory, file, unnamed]'; refused 'also runs on h2' up
refused 'also runs on h2' down
VOLUME=other place 'h2: [volume, directory, file, unnamed]'; refused 'which it no longer mounts' up

place 'h1: [], h2: [volume, directory, file, unnamed]'
h2 "docker rm -f $(of h2 volume); docker volume rm shop_data"; refused 'shop_data, which is no longer there' up
weave up --new-volumes volume
for service in directory file unnamed; do is "$(within h2 $service 'cat /data/rows')" orders; done

# What the user has removed on purpose is not missed.
weave down --volumes; weave up

# A copy is out of date as long as its service runs. One service never gets two volumes unasked.
h1 'docker volume create shop_data'
place 'h1: [volume], h2: [directory, file, unnamed]'; refused 'is out of date' up --new-volumes volume
h1 'docker volume rm shop_data'
place 'h1: [volume], h2: [volume, directory, file, unnamed]'; refused 'would have other data' -p fresh up

weave-ctl revoke h2 </dev/null; rm ../bin/h2
place 'h1: [volume, directory, file, unnamed]'; refused 'which was on the former h2' up
weave up --new-volumes volume,directory,file,unnamed
"#],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_running_project_is_taken_over_where_its_data_is() {
    story(
        "deploy-takeover",
        &[
            r#"
project <<'END'
services:
  db: {<<: *box, environment: [SECRET], volumes: ['./photos:/photos', 'data:/data', /unnamed]}
  web: {<<: *box, volumes: ['./page:/page:ro']}
volumes: {data: }
END
echo old >page; commit
h1 "cp -r $PWD srv; cd srv; echo SECRET=server >.env; docker compose -p shop up -d"
within h1 db 'for place in photos data unnamed; do echo $place >/$place/file; done'
has_data() { is "$(within h1 db 'cat /photos/file /data/file /unnamed/file; echo $SECRET')" 'photos data unnamed server'; }

echo 'x-weave: {hosts: {h1: [db], h2: [web]}}' >>compose.yaml; echo new >page
refused 'h1 has its own' up; echo SECRET=server >.env

cp compose.yaml ../good; sed -i 's/web: {<<: \*box,/& entrypoint: [busybox, "false"],/' compose.yaml
fails weave up; said 'what ran before is serving'
has_data; is "$(within h1 web 'cat /page') $(of h2 web)" old

h1 'cd srv; docker compose -p shop up -d'; has_data

cp ../good compose.yaml; weave up
has_data; is "$(within h2 web 'cat /page') $(of h1 web)" new
within h2 web 'ping -c1 -w20 db'

# Plain Compose can't bring the old version back, nor disturb the new one.
db=$(of h1 db)
for files in '' '-f compose.yaml'; do fails h1 "cd srv; docker compose -p shop $files up -d"; done
is "$(of h1 db) $(of h1 web)" "$db"
"#,
            // As a weave that copied the directory has left a project.
            r#"
mkdir -p ../wiki/code; cd ../wiki; export PROJECT=wiki
project <<'END'
services: {web: {<<: *box, volumes: ['./code:/code', './data:/data', 'volume:/volume']}}
volumes: {volume: }
x-weave: {hosts: {h2: [web]}}
END
echo old | tee code/main code/gone; commit
file='{"hashes": ["'$(sha256sum <code/main | cut -c-64)'"], "is_created": true}'
h2 "cp -r $PWD wiki; cd wiki; weave-ctl compose setup --host h2; docker compose up -d"
echo '{"directory": "'$(h2 'echo $HOME')'/wiki", "manifest": {"code/main": '$file', "code/gone": '$file'}, "compose": [], "services": {}}' |
    h2 'cat >$WEAVE_DATA_DIR-compose/wiki/deployed.json'
within h2 web 'echo rows | tee /data/file /volume/file'
weave ps; said wiki-web-1

echo new >code/main; rm code/gone; weave up
is "$(within h2 web 'cat /data/file /volume/file /code/*')" 'rows rows new'
"#,
        ],
    );
}
