//! Images that come from a registry, or reach the other servers without one.

use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn an_image_is_built_once_from_its_context_and_is_the_same_on_all_servers() {
    story(
        "deploy-images",
        &[
            r#"
mkdir deploy dist; echo old >code; echo 1 | tee notes dist/bundle; ln -s code link
echo notes >.dockerignore; echo dist/ >.gitignore
printf 'FROM box\nCOPY . /app\n' >deploy/Dockerfile; cd deploy
project <<'END'
name: shop
services:
  migrate: {image: app, command: busybox cat /app/code}
  web:
    <<: *box
    image: app
    build: {context: .., dockerfile: deploy/Dockerfile}
    depends_on: {migrate: {condition: service_completed_successfully}}
  worker: {<<: *box, image: app}
  cache: {<<: *box, image: loaded}
x-weave: {hosts: {h1: [migrate, web, cache], h2: [worker, cache]}}
END
(cd ..; commit)

refused 'Cannot pull loaded' up
h2 'docker tag box loaded'; weave up; is "$(grep -c '^Building' "$OUT")" 1
is "$(within h2 worker 'cat /app/link; ls /app')" 'old code deploy dist link'
is "$(h1 'docker image inspect -f {{.RootFS}} loaded')" "$(h2 'docker image inspect -f {{.RootFS}} loaded')"

web=$(of h1 web); echo 2 >../notes; weave up; is "$(of h1 web)" "$web"
"#,
            r#"
cd deploy
for code in two three four five; do echo $code >../code; weave up; done
weave logs migrate; said '| five'
is "$(within h1 web 'cat /app/code') $(within h2 worker 'cat /app/code')" 'five five'

# The images of three releases, and that of the cache.
is "$(h2 'docker images -q weave-release' | wc -l) $(h2 'docker images -qf dangling=true')" 4

echo 'RUN ["/missing"]' >>Dockerfile; refused 'The build has failed' up
rm ../code Dockerfile; h2 'docker image prune -f'; weave rollback
is "$(within h1 web 'cat /app/code') $(within h2 worker 'cat /app/code')" 'four four'
"#,
            // An image that somebody else has made is used, and `run` before `up` leaves no half.
            r#"
mkdir ../wiki; cd ../wiki; export PROJECT=wiki; printf 'FROM box\nENV BY=us\n' >Dockerfile
project <<'END'
services:
  db: *box
  web: {<<: *box, image: vendor, build: ., depends_on: [db], command: '${COMMAND:-sleep 1000}', restart: on-failure:1}
  seed: {image: box, command: sh -c 'echo >>/runs', profiles: [tools]}
x-weave: {hosts: {h1: [db, web, seed]}}
END
h1 'docker import -c "ENV BY=vendor" image.tar vendor'
weave run --rm web true; fails said 'wiki is up'
COMMAND='busybox false' fails weave up; is "$(h1 'docker ps -aqf name=wiki-web')" ''

weave up seed; weave up; is "$(within h1 web 'echo $BY')" vendor
weave up --build; is "$(within h1 web 'echo $BY')" us

weave rollback; is "$(within h1 web 'echo $BY')" vendor
is "$(h1 'docker cp wiki-seed-1:/runs - | tar -xO | wc -l')" 1
"#,
        ],
    );
}

#[test]
#[ignore = "needs root, Compose 2, Docker 28"]
fn only_the_layers_that_a_server_lacks_travel_between_any_two_image_stores() {
    const SETUP: &str = r#"
head -c 10M /dev/urandom >library; printf 'FROM box\nCOPY library /\nCOPY code /\n' >Dockerfile
cat >../bin/counting <<'END'
#!/bin/bash
"${0%/*}/plain" "$@" < <(tee -a ../traffic) | tee -a ../traffic
END
chmod +x ../bin/counting; mv ../bin/ssh ../bin/plain; mv ../bin/counting ../bin/ssh
"#;
    const RELEASES: &str = r#"
release() { echo $1 >code; : >../traffic; weave up; for host in $2; do is "$(within $host $name 'cat /code')" $1; done; }

name=from$1to$2
project <<END
services: {$name: {<<: *box, image: $name, build: .}}
x-weave: {hosts: {h1: [], h2: [], h3: [], h4: []}}
END
for host; do sed -i "s/$host: \[/&$name/" compose.yaml; done
release one "$*"; release two "$*"
test $(wc -c <../traffic) -lt 500000

for host; do $host "docker image prune -f; docker save $name | tar t"; done
weave rollback; is "$(within $2 $name 'cat /code')" one
"#;
    // h3 has the base image only compressed, as after a pull, and can't load an archive that lacks it.
    const PULLED_BASE: &str = r#"
h1 'echo own >image/own; tar -C image -c . | docker import - base'
h1 'tar -C image -c .' | h3 'docker import - base'

printf 'FROM base\nCOPY code /\n' >Dockerfile
printf 'services: {web: {<<: *box, image: web, build: .}}\nx-weave: {hosts: {h1: [web], h2: [], h3: [web], h4: []}}\n' | project
weave up; is "$(grep -c '^Copying' "$OUT") $(within h3 web 'cat /own')" '2 own'
h3 'docker save web' | h4 'docker load'
"#;

    Plan::mesh(5).test("deploy-layers", |lab| {
        let (workstation, _engines) = Workstation::with_containerd_store_on(lab, &["h2", "h3"])?;
        workstation.run(SETUP)?;
        for hosts in ["h1 h2 h3", "h3 h4", "h2 h3", "h2 h4"] {
            workstation.run(&format!("set -- {hosts}{RELEASES}"))?;
        }
        workstation.run(PULLED_BASE).map(drop)
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_registry_is_asked_as_compose_would_and_a_login_only_follows_its_refusal() {
    const FUNCTIONS: &str = r#"
# registry PORT SETTINGS: starts one on h1.
registry() {
    echo "{version: 0.1, storage: {filesystem: {rootdirectory: $PWD/../images}}, http: {addr: 'localhost:$1'}, $2}" >../$1.yaml
    h1 "setsid -f docker-registry serve $PWD/../$1.yaml >/dev/null 2>&1; until curl -s localhost:$1; do sleep 0.1; done"
}
# publish NAME VERSION [OPTION OF IMPORT]
publish() { h1 "docker import $3 -c 'ENV VERSION=$2' image.tar localhost:5000/$1 && docker push localhost:5000/$1 && docker rmi localhost:5000/$1"; }
with() { project <<END
services: {web: {<<: *box, image: 'localhost:$1', $2}}
x-weave: {hosts: {h1: [web]}}
END
}
runs() { is "$(within h1 web 'echo $VERSION')" $1; }
"#;
    let scripts = [
        r#"
registry 5000; publish web 1
with 5000/web 'pull_policy: weekly'; weave up; runs 1
publish web 2; h1 'docker tag $(docker inspect -f {{.Image}} shop-web-1) localhost:5000/web'; weave up; fails said Pulling; runs 1
with 5000/web 'pull_policy: every_0s'; weave up; runs 2

# CI has built this one with Compose.
h1 "docker import -c 'ENV VERSION=tested' -c 'LABEL com.docker.compose.project=shop' image.tar localhost:5000/app && docker push localhost:5000/app"
printf 'FROM box\nENV VERSION=draft\n' >Dockerfile
with 5000/app 'build: ., pull_policy: always'; weave up; runs tested

publish other 386 --platform=linux/386; h1 'docker tag box localhost:5000/other'
with 5000/other 'platform: linux/386'; weave up; runs 386
"#,
        // The credential helper notes each time that this machine's login is read.
        r#"
echo 'user:$2y$05$BMh9DohbRrdDug8wBufKee6EnpQeY8SyWLr67Vq1TrVvD0d81GySi' >../passwords; registry 5001 "auth: {htpasswd: {realm: lab, path: $PWD/../passwords}}"
cat >../bin/docker-credential-lab <<'END'
#!/bin/sh
touch ../asked; echo '{"Username": "user", "Secret": "private-word"}'
END
chmod +x ../bin/docker-credential-lab
publish private 3

with 5001/private; refused "run 'docker login'" up
echo '{"credsStore": "lab"}' >$DOCKER_CONFIG/config.json
for name in 5000/unauthorized 5002/unreachable; do with $name; refused 'Cannot pull' up; fails said 'docker login'; done
test ! -e ../asked

with 5001/private; weave up; runs 3
fails h1 'grep -rsD skip -e private-word -e dXNlcjpwcml2YXRl $DOCKER_CONFIG $WEAVE_DATA_DIR-compose'
"#,
    ];

    let scripts = scripts.map(|script| format!("{FUNCTIONS}{script}"));
    story("deploy-registry", &scripts.each_ref().map(String::as_str));
}
