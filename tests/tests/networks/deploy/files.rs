//! Mounted files: which are copied, and which stay as they are on a server.

use super::story;

#[test]
#[ignore = "needs root, Compose 2"]
fn mounted_files_arrive_as_they_are_and_what_containers_write_stays() {
    story(
        "deploy-files",
        &[
            r#"
mkdir -p conf deploy/app/v1 deploy/code deploy/data; echo settings >conf/app.ini; cd deploy
project <<'END'
name: shop
services:
  web: {<<: *box, tty: true, command: sh /app/serve.sh, volumes: ['./app:/app:ro', '../conf:/conf:ro', '/etc/hostname:/host:ro']}
  db: {<<: *box, volumes: ['./data:/data', './code:/code']}
x-weave: {hosts: {h1: [web], h2: [db]}}
END
printf '%s\n' 'printf "\033[32mINFO\033[0m started\n"; exec sleep 1000' >app/serve.sh
echo 1 | tee app/rules app/rules.new app/v1/page code/main code/old code/settings data/mine
ln -s v1 app/current; ln -s missing app/broken; head -c 1M /dev/urandom >app/video
chown -R 2000:2000 data code app/rules; chmod 600 app/rules
echo data/ >.gitignore; (cd ..; commit)

weave up; said 'start with an empty ./data' 'These stay here'
is "$(within h1 web 'cat /conf/app.ini /app/current/page; readlink /app/broken')" 'settings 1 missing'
is "$(within h2 db 'ls /data')" ''
is "$(within h2 db 'stat -c %u /data /code/main') $(within h1 web 'stat -c %u /app/rules')" '2000 2000 2000'
weave logs web; grep -x 'h1  web-1  | INFO started' "$OUT"
"#,
            r#"
cd deploy; db=$(of h2 db); truncate -s 200M unused
chmod +x app/serve.sh; echo 2 >app/rules
SENT=$PWD/../../sent weave up; test $(wc -c <../../sent) -lt 20000
is "$(within h1 web 'stat -c %a /app/serve.sh; cat /app/rules /app/rules.new') $(of h2 db)" "755 2 1 $db"

within h2 db 'echo rows >/data/table; echo cache >/code/cache; echo hotfix >/code/settings; ln -s /tmp /code/planted'
rm code/old; mkdir code/planted; echo 2 | tee code/main code/settings code/planted/file; git add code
refused 'h2 has its own version of ./code/planted, ./code/planted/file, ./code/settings' up
weave up --keep db; weave up
is "$(within h2 db 'cat /data/table /code/cache /code/main /code/settings; ls /code')" 'rows cache 2 hotfix cache main planted settings'

# A local run's journal doesn't land beside the server's files, and a file that becomes ignored stays.
echo local >code/journal; refused "Git doesn't track ./code/journal" up
printf 'journal\nmain\n' >code/.gitignore; git rm -q --cached code/main; git add code; weave up
is "$(within h2 db 'cat /code/main; ls /code')" '2 cache main planted settings'
git add -f code/main
"#,
            // `run` has the edits, and the services don't.
            r#"
cd deploy; web=$(of h1 web); echo 3 >app/rules
is "$(weave-ctl compose run --rm -T web busybox cat /app/rules </dev/null)" 3
is "$(within h1 web 'cat /app/rules') $(of h1 web)" "2 $web"
fails weave run --rm web sh -c 'exit 7'; is $status 7

echo 3 >code/main; fails weave run --rm db true; said 'would reach db at once'
is "$(within h2 db 'cat /code/main')" 2; echo 2 >code/main
for verb in exec 'run --rm'; do is "$(TOKEN=mine weave-ctl compose $verb -T -e TOKEN web sh -c 'echo $TOKEN' </dev/null)" mine; done
"#,
            r#"
rm deploy/unused; chown -R 0:0 .; commit
git sparse-checkout set --no-cone '/*' '!/conf/'; (cd deploy; refused 'sparse checkout lacks' up)
git sparse-checkout disable; git rm -rq conf; (cd deploy; refused 'had ../conf, which this machine lacks' up)

git update-index --add --cacheinfo "160000,$(git rev-parse HEAD),conf"; mkdir conf
cd deploy; refused 'lacks the submodule' up
"#,
            // Without Git, edits arrive until the server has data beside them.
            r#"
mkdir -p ../wiki/code; cd ../wiki; export PROJECT=wiki
printf 'services: {web: {<<: *box, volumes: ["./code:/code"]}}\nx-weave: {hosts: {h1: [web]}}\n' | project
echo 1 | tee code/main code/table; weave up

echo 2 >code/main; is "$(weave-ctl compose run --rm -T web busybox cat /code/main </dev/null)" 2
is "$(within h1 web 'cat /code/main')" 1
weave up; is "$(within h1 web 'cat /code/main')" 2

within h1 web 'echo rows >/code/table'; echo 3 >code/main; refused "Git doesn't track ./code/main" up
weave up --overwrite web; is "$(within h1 web 'cat /code/main /code/table')" '3 1'
"#,
        ],
    );
}
