//! Nothing changes unasked, and a command touches only its own project.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn an_unchanged_service_keeps_its_container_and_its_image() {
    const PROJECT: &str = r#"
release() { project <<END
services:
  db: {<<: *box, image: postgres, environment: [RELEASE=$1], volumes: ['data:/data', './db.conf:/db.conf:ro', './conf:/conf']}
  web: {<<: *box, image: web, build: web}
  $2
volumes: {data: }
x-weave: {hosts: {h1: [db, web], h2: [${2%%:*}]}}
END
}
version() { within $1 $2 'echo $VERSION'; }
"#;

    let scripts = [
        r#"
for host in 1 2; do h$host "docker import -c 'ENV VERSION=$host' image.tar postgres"; done
mkdir conf web; echo 1 | tee db.conf conf/main web/code; printf 'FROM box\nCOPY code /\n' >web/Dockerfile
release 1; commit; weave up; said 'After a reboot, these stay down: db, web'
before=$(h1 'docker ps -q')

(umask 002; git clone -q . ../ci/shop); cd ../ci/shop; chown -R 1001:1001 .
chmod -R g-w web # A build copies modes into its image.
HOME=$PWD/..; git config --global safe.directory '*'
weave up; is "$(h1 'docker ps -q')" "$(echo $before)"
"#,
        // Neither another server's image, nor a tag that moves, nor a prune upgrades the database.
        r#"
release 1 'backup: {<<: *box, image: postgres}'; weave up; said 'h1: keep db, web'
is "$(version h2 backup) $(h2 'docker run --rm --net none postgres sh -c "echo \$VERSION"')" '1 2'

h1 'docker import -c "ENV VERSION=3" image.tar postgres'
release 2; weave up; said 'db: changed environment'; is "$(version h1 db)" 1
h1 'docker system prune -af; docker import image.tar box'; release 3; weave up; is "$(version h1 db)" 1

h1 'docker import -c "ENV VERSION=4" image.tar postgres'; sed -i 's/image: postgres,/& pull_policy: never,/' compose.yaml
weave pull db; weave up; is "$(version h1 db)" 4
"#,
        // Another tool replaces a container, and copies its labels.
        r#"
labels=$(h1 "docker inspect -f '{{range \$key, \$value := .Config.Labels}}-l {{\$key}}={{\$value}} {{end}}' shop-web-1")
h1 "docker import image.tar other; docker rm -f shop-web-1; docker run -d --name shop-web-1 --net shop_default --stop-signal KILL $labels other sleep 1000"
weave ps; said 'runs another image than the release has'
weave up; said 'h1: update web; keep db'; is "$(within h1 web 'cat /code')" 1

h1 'docker rm -f shop-web-1'; weave ps; said 'should run, but has no container'
"#,
    ];

    let scripts = scripts.map(|script| format!("{PROJECT}{script}"));
    story("deploy-stable", &scripts.each_ref().map(String::as_str));
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_checkout_that_would_change_something_unasked_is_refused() {
    story(
        "deploy-checkout",
        &[r#"
project <<'END'
services: {web: {<<: *box, environment: ['PASSWORD=${PASSWORD}'], env_file: web.env, volumes: ['./page:/page:ro']}}
x-weave: {hosts: {h1: [web]}}
END
echo TOKEN=a >web.env; echo monday >page; echo compose.override.yaml >.gitignore; commit
git clone -q . ../colleague/shop; echo fixed >page; commit; fix=$(git rev-parse --short=7 HEAD)
export PASSWORD=word; weave up; weave ps; said "commit $fix"

PASSWORD= refused '--unset PASSWORD' up
echo TOKEN= >web.env; refused '--unset TOKEN' up; weave up --unset TOKEN

echo 'services: {web: {ports: ["5432:80"]}}' >compose.override.yaml; refused 'Git ignores ./compose.override.yaml' up
weave -f compose.yaml -f compose.override.yaml up --dry-run; said 'web: changed ports'; rm compose.override.yaml

git clone -q . ../shop-copy; (cd ../shop-copy; refused "add '-p shop'" up; weave -p shop-copy up --dry-run)
cd ../colleague/shop; refused "lacks the commit $fix" up
weave up --allow-behind; is "$(within h1 web 'cat /page')" monday

sed -i 's/monitor: 1s}/&, placement: {constraints: [node.role==manager]}/' compose.yaml
weave up --dry-run; said "weave doesn't act on deploy.placement.constraints"
"#],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_command_touches_only_its_own_project_and_leaves_no_secret() {
    story(
        "deploy-own",
        &[
            r#"
project <<'END'
services: {db: {<<: *box, environment: [PASSWORD=private-word], volumes: ['data:/data'], secrets: [key]}}
volumes: {data: }
secrets: {key: {file: key}}
x-weave: {hosts: {h1: [db], h2: []}}
END
echo private-key >key; commit
files() { h1 'cd $WEAVE_DATA_DIR-compose 2>/dev/null && find . -printf "%p %T@\n" | sort'; }
weave up --dry-run; is "$(files || true)" ''

weave up; before=$(files)
for command in 'down --volumes' up; do weave $command --dry-run; done
test "$(files)" = "$before"

# Another user of the server sees no hash, and can't take the lock.
pid=$(h1 "docker inspect -f '{{.State.Pid}}' shop-db-1")
h1 "grep /run/secrets/key /proc/$pid/mountinfo" >../mount; fails grep -E 'snapshots/[0-9a-f]{64}' ../mount
for directory in shop shop/deployed; do
    fails h1 "setpriv --reuid 65534 --regid 65534 --clear-groups flock -n \$WEAVE_DATA_DIR-compose/$directory true"
done
revision=$(h1 "docker inspect -f '{{index .Config.Labels \"works.weave.revision\"}}' shop-db-1")
h1 'weave-ctl policy show shop-db-1' >../labels; grep works.weave.revision ../labels; fails grep "$revision" ../labels
"#,
            r#"
mkdir -p ../other/shop; cd ../other/shop
printf 'services: {wiki: *box}\nx-weave: {hosts: {h1: [wiki]}}\n' | project; commit
for command in 'down --volumes' rollback; do refused 'another project called shop' $command; done
fails weave stop; said 'another project called shop'

# A variable that is missing must not choose the project.
sed -i '1i name: shop${STAGE:?}' compose.yaml; fails weave down; said STAGE
test "$(of h1 db)"
"#,
            r#"
secrets() { $1 'grep -rl private- $WEAVE_DATA_DIR-compose; test $? -le 1'; }
sed -i 's/h1: .db., h2: ../h1: [], h2: [db]/' compose.yaml; weave up --new-volumes db; test "$(secrets h1)"
h1 'weave-ctl reset --yes' </dev/null; is "$(secrets h1)" ''

weave-ctl revoke h1 </dev/null; sed -i 's/h1: .., //' compose.yaml
h2 'docker volume create --label com.docker.compose.project=shop --label com.docker.compose.volume=old shop_old'
weave down --volumes; is "$(secrets h2) $(h2 'docker volume ls -q')" shop_old
"#,
        ],
    );
}
