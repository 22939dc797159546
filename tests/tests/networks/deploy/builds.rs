//! A build means what it means to Compose on the deploying machine.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn only_what_a_dockerfile_copies_travels_and_a_cached_build_recreates_nothing() {
    story(
        "deploy-builds",
        &[
            r#"
project <<'END'
services:
  web: {<<: *box, image: web, build: {context: ., secrets: [token], ssh: [deploy=./key], platforms: [linux/amd64, linux/arm64]}}
  db: {<<: *box, environment: ['PASSWORD=${PASSWORD:?}']}
secrets: {token: {environment: TOKEN}}
x-weave: {hosts: {h1: [web], h2: [db]}}
END
cat >Dockerfile <<'END'
FROM box
COPY src /app
RUN --network=none --mount=type=secret,id=token --mount=type=ssh,id=deploy test -S $SSH_AUTH_SOCK && busybox wc -c </run/secrets/token >/length
END
mkdir src; touch src/app.env.js src/.env.local; echo 'src/**.env.l*' >.dockerignore; ssh-keygen -qt ed25519 -N '' -f key
printf 'PASSWORD=private-one\nTOKEN=private-two\nDOCKER_BUILDKIT=0\nBUILDX_BUILDER=mine\n' >.env

mv $DOCKER_CONFIG/cli-plugins/docker-buildx ..; docker buildx version || refused 'docker buildx' up; mv ../docker-buildx $DOCKER_CONFIG/cli-plugins
weave up; is "$(within h1 web 'ls -A /app; cat /length')" 'app.env.js 11'
fails h1 'grep -rlsD skip -e private-one -e private-two data $WEAVE_DATA_DIR-compose'
fails said '#1 '

web=$(of h1 web); touch README src/app.env.js; weave up; is "$(of h1 web)" $web
weave up --dry-run; said 'Would build web on h1' 'only if the pull or the build yields another image'

echo 'RUN --network=none echo the reason; exit 3' >>Dockerfile; refused 'The build has failed' up; said '> #' 'the reason'
"#,
            // Compose itself would build all four at once, each from the last build of its base.
            r#"
mkdir ../chain; cd ../chain; export PROJECT=chain
project <<'END'
services:
  one: {<<: *box, image: one, build: {dockerfile_inline: "FROM box\nCOPY code /"}}
  two: {<<: *box, image: two, build: {dockerfile_inline: "FROM one\nENV LEVEL=2"}}
  three: {<<: *box, image: three, build: {dockerfile_inline: "FROM two\nENV LEVEL=3"}}
  four: {<<: *box, image: four, build: {dockerfile_inline: "FROM three\nENV LEVEL=4"}}
x-weave: {hosts: {h1: [one, two, three, four]}}
END
for code in 1 2; do echo $code >code; weave up; is "$(within h1 three 'cat /code') $(within h1 four 'cat /code')" "$code $code"; done
"#,
            // A new first server doesn't take the build away from the one that has its cache.
            r#"
mkdir ../wiki; cd ../wiki; export PROJECT=wiki; printf 'FROM box\nRUN --network=none busybox cat /proc/sys/kernel/random/uuid >/id\n' >Dockerfile
place() { printf 'services: {web: {<<: *box, image: wiki, build: .}}\nx-weave: {hosts: {h1: [%s], h2: [web]}}\n' "$1" | project; weave up; }
place; web=$(of h2 web)
place web; place web; said 'Building wiki on h2'
is "$(of h2 web) $(within h1 web 'cat /id')" "$web $(within h2 web 'cat /id')"
"#,
        ],
    );
}

#[test]
#[ignore = "needs root, Compose 2, other versions of Compose, Docker 28"]
fn each_image_that_a_service_starts_from_mounts_or_runs_is_that_of_the_release() {
    story(
        "deploy-bases",
        &[
            r#"
compose 5 here h1 h2
project <<'END'
services:
  base: {scale: 0, image: base, build: {dockerfile_inline: "FROM box\nCOPY code /"}}
  assets: {scale: 0, build: {dockerfile_inline: "FROM box\nCOPY page /site/"}}
  tool: {scale: 0, image: tool, build: {dockerfile_inline: "FROM box\nCOPY hook /"}}
  linked: {<<: *box, image: linked, build: {additional_contexts: {own: 'service:base'}, dockerfile_inline: "FROM own"}}
  named: {<<: *box, image: named, build: {args: {BASE: base}, dockerfile_inline: "ARG BASE\nFROM $${BASE}"}}
  web:
    <<: *box
    labels: [weave.volumes=ignore]
    volumes: [/out, {type: image, source: assets, target: /assets}]
    pre_start: [{image: tool, command: busybox cp /hook /out/}]
x-weave: {hosts: {h1: [linked, web], h2: [named, web]}}
END
runs() { is "$(within h1 linked 'cat /code') $(within h2 named 'cat /code') $(within h2 web 'cat /assets/site/page /out/hook')" "$1"; }

echo 1 | tee code page hook; weave up; runs '1 1 1 1'
echo 2 >code; web=$(of h2 web); weave up; runs '2 2 1 1'; is "$(of h2 web)" $web
echo 2 >page; weave up; said 'images of volumes or hooks'; runs '2 2 2 1'
echo 2 >hook; weave up; runs '2 2 2 2'

h2 'docker image prune -f'; weave rollback 2; runs '2 2 1 1'
"#,
            // Compose writes its version into the images that it builds.
            r#"
echo 1 | tee page hook; sed -i /pre_start/d compose.yaml; weave up; before=$(h1 'docker ps -q'; h2 'docker ps -q')
compose 2 here; weave up; is "$(h1 'docker ps -q'; h2 'docker ps -q')" "$(echo $before)"
"#,
        ],
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_terminal_keeps_one_line_for_each_server_and_step() {
    story(
        "deploy-terminal",
        &[r#"
printf 'services: {web: {<<: *box, image: web, build: .}}\nx-weave: {hosts: {h1: [web], h2: [web]}}\n' | project
printf 'FROM box\nCOPY library /\n' >Dockerfile; head -c 20M /dev/urandom >library

TERM=xterm script -qec 'stty cols 100 rows 40; weave-ctl compose up' "$OUT" </dev/null
grep -E '✓ +[0-9.]+s Building web on h1' "$OUT"; grep -E '✓ +[0-9.]+s Copying web to h2, 2[0-9.]+ MB' "$OUT"
grep -E 'Copying web to h2 .*[0-9] [kM]?B of 2[0-9.]+ MB' "$OUT"

echo changed >library; weave up; said 'Building web on h1' 'Starting web on h2'
fails grep "$(printf '[\033\r]')" "$OUT"
"#],
    );
}
