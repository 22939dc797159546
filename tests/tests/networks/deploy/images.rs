//! Builds, and images that reach the other servers without a registry.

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

web=$(of h1 web); echo 2 >../notes; weave up; fails said Building; is "$(of h1 web)" "$web"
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
