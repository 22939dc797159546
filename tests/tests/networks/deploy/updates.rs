//! Updates under requests from clients that have looked a name up only once.

use weave_tests::deploy::Workstation;
use weave_tests::lab::Plan;

/// `release TEXT [KEYS] [HOSTS]` describes a `web` that needs a second to start, and ends at once.
/// `visit NAME COMMAND…` repeats a request in the background, and `visited NAME TEXT…` checks that
/// none has failed, and that these are the answers.
const PROJECT: &str = r#"
release() { project <<END
services:
  client: {<<: *box}
  web:
    image: box
    stop_signal: SIGKILL
    restart: always
    command: sh -c 'echo $1 >/index.html; sleep ${DELAY:-1}; [ $1 != broken ] && exec httpd -f $LISTEN'
    ${2-}
x-weave: {hosts: {${3:-h1: [client], h2: [web]}}}
END
}
look_up() { within $1 $2 'nslookup -type=a web.' | sed -n 's/^Address: \(10[.0-9]*\)$/\1/p' | sort; }
get() { within h1 client "timeout 40 wget -qO- $1"; }

visit() {
    name=$1; shift; rm -f ../stop.$name
    (set +x; until [ -e ../stop.$name ]; do "$@" || echo lost; sleep 0.05; done >../answers.$name 2>&1; touch ../done.$name) &
    until [ -s ../answers.$name ]; do sleep 0.1; done
}
visited() {
    name=$1; shift; eval "last=\${$#}"
    until [ "$(tail -n 1 ../answers.$name)" = $last ] || grep -q lost ../answers.$name; do sleep 0.1; done
    touch ../stop.$name; until [ -e ../done.$name ]; do sleep 0.1; done; rm ../done.$name
    is "$(uniq ../answers.$name)" "$*"; rm ../answers.$name
}
trap 'touch ../stop.cached ../stop.named ../stop.published ../stop.stranger' EXIT
"#;

fn update(name: &str, script: &str) {
    Plan::mesh(3).test(name, |lab| {
        let (workstation, _engines) = Workstation::with_servers(lab)?;
        let server = lab.host(2)?.address();

        workstation
            .run(&format!("server={server}{PROJECT}{script}"))
            .map(drop)
    });
}

#[test]
#[ignore = "needs root, Compose 2"]
fn new_connections_wait_while_a_container_is_replaced() {
    update(
        "update-waits",
        r#"
PORTS='ports: ["8000:80"]'
release 0 "$PORTS"; weave up; address=$(look_up h1 client)
visit cached get $address; visit named get web; visit published curl -fsS -m 40 $server:8000

release 1 "$PORTS"; weave up
release broken "$PORTS"; fails weave up; said 'is serving'
# A program that binds to the address of its own name.
LISTEN='-p $$(hostname -i | tr " " "\n" | grep -m1 ^10):80' release 2 "$PORTS"; weave up
is "$(look_up h2 web)" "$(within h2 web 'ip -4 -o address show eth0' | sed 's/.*inet \([^/]*\).*/\1/')"
weave rollback

for name in cached named published; do visited $name 0 1 2 1; done
is "$(look_up h1 client)" $address
is "$(within h2 web 'ip route show table local' | grep -c '^local 10')" 2

for host in h1 h2; do
    fails $host "docker run --rm --net shop_default --ip $address box sh -c :" 2>../error; cat ../error
done
is "$(get $address)" 1

weave stop web
status=0; h2 'curl -sS -m 20 127.0.0.1:8000' || status=$?; is $status 7
"#,
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_successor_gets_the_new_connections_and_its_predecessor_keeps_its_own() {
    update(
        "update-overlaps",
        r#"
FIRST='deploy: {update_config: {order: start-first}}'
release 0 "$FIRST"; weave up; address=$(look_up h1 client)
visit cached get $address

# Docker's firewall drops bridged packets to this address for a moment as it removes the container.
h2 "nft 'table ip moment { chain in { type filter hook prerouting priority raw; iifname weave ip daddr $address drop; }; }'"

for number in 1 2; do
    # This request is only completed once the successor answers at the same address.
    within h1 client "{ printf 'GET / HTTP/1.0\r\n'; until wget -qO- $address | grep -q $number; do sleep 0.1; done; printf '\r\n'; } |
        nc $address 80" >../slow &
    slow=$!
    release $number "$FIRST"; weave up
    wait $slow; is "$(tail -n 1 ../slow)" $((number - 1))
    is "$(h2 'docker ps -a --format {{.Names}}') $(look_up h1 client)" "shop-web-1 $address"
done
h2 'nft delete table ip moment'
release broken "$FIRST"; fails weave up
release 3; weave up

visited cached 0 1 2 3
is "$(h2 'docker ps -a --format {{.Names}}') $(look_up h1 client)" "shop-web-1 $address"
"#,
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn addresses_follow_a_service_that_moves_or_shrinks() {
    update(
        "update-moves",
        r#"
QUICK='deploy: {update_config: {monitor: 2s}}'
release 0 "$QUICK"; weave up; address=$(look_up h1 client)
visit cached get $address

release 1 "$QUICK" 'h1: [client, web], h2: []'; weave up
weave rollback
visited cached 0 1 0
is "$(look_up h1 client)" $address

release 2 'deploy: {replicas: 2, update_config: {monitor: 2s}}' 'h1: [client, web], h2: [web]'; weave up
all=$(look_up h1 client); is "$(echo "$all" | wc -l)" 4
release 3 "$QUICK"; weave up
for address in $all; do is "$(get $address)" 3; done
"#,
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn a_hold_ends_without_its_deployment_and_without_its_daemon() {
    update(
        "update-lease",
        r#"
QUICK='deploy: {update_config: {monitor: 2s}}'
release 0 "$QUICK"; weave up; address=$(look_up h1 client)
hold() {
    h2 "curl -fsS --unix-socket \$WEAVE_RUN_DIR/control.sock --json '{\"service\": {\"project\": \"shop\", \"name\": \"web\"}, \"refuses\": $1}' weave/v1/replicas/hold"
}

hold true; fails get $address 2>../error; grep -q refused ../error
hold false; fails within h1 client "timeout 1 wget -qO- $address"
is "$(get $address)" 0

# The next deployment ends it, even if it has nothing else to do.
hold false; weave up; is "$(within h1 client "timeout 3 wget -qO- $address")" 0

# The rules expire in the kernel, too.
signal() { h2 "kill -$1 \$(cat \$WEAVE_RUN_DIR/weave.lock)"; }
hold false; signal STOP
answer=$(h2 "curl -fsS -m 40 $address") || true; signal CONT; is "$answer" 0
"#,
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn clients_wait_for_a_container_that_a_killed_deployment_has_started() {
    update(
        "update-killed",
        r#"
QUICK='deploy: {update_config: {monitor: 2s}}'
release 0 "$QUICK"; weave up; visit cached get $(look_up h1 client)

DELAY=3 release 1 "$QUICK"; weave-ctl compose up >../log 2>&1 </dev/null & deployment=$!
until [ "$(within h2 web 'cat /index.html')" = 1 ]; do sleep 0.1; done
kill -9 $deployment

visited cached 0 1
weave up
"#,
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn an_update_lets_in_the_clients_that_the_last_one_has_kept_waiting() {
    update(
        "update-twice",
        r#"
release 0 'deploy: {update_config: {monitor: 2s}}'; weave up; address=$(look_up h1 client)
ask() { h2 "curl -fsS --unix-socket \$WEAVE_RUN_DIR/control.sock --json '{\"service\": {\"project\": \"shop\", \"name\": \"web\"}$2}' weave/v1/replicas/$1"; }

# After this wait, the client's next attempt is more than ten seconds away.
ask hold ', "refuses": false'; within h1 client "wget -qO- $address" >../answer & client=$!
for renewal in 1 2 3 4 5 6 7; do sleep 3; ask hold ', "refuses": false'; done
ask release

release 1 'deploy: {update_config: {monitor: 2s}}'; weave up
wait $client; is "$(cat ../answer)" 0
"#,
    );
}

#[test]
#[ignore = "needs root, Compose 2"]
fn policies_hold_throughout_an_update() {
    update(
        "update-policy",
        r#"
weave-ctl policy apply -f - <<'END'
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: web, namespace: shop}
spec:
  podSelector: {matchLabels: {com.docker.compose.service: web}}
  policyTypes: [Ingress, Egress]
  ingress: [{from: [{podSelector: {matchLabels: {com.docker.compose.service: client}}}]}]
END
HOSTS='h1: [client], h2: [client, web]'
release 0 '' "$HOSTS"; weave up; address=$(look_up h1 client)
h2 'docker run -d --name stranger --net shop_default --stop-signal KILL box sleep 1000'
denied() { h2 "docker exec stranger sh -c 'timeout 0.5 wget -qO- $address'" 2>&1 | grep -v Terminated || echo denied; }

visit cached get $address
visit named within h2 client 'timeout 40 wget -qO- web'
visit stranger denied

release 1 '' "$HOSTS"; weave up
release broken '' "$HOSTS"; fails weave up
release 2 'deploy: {update_config: {order: start-first}}' "$HOSTS"; weave up

visited cached 0 1 2; visited named 0 1 2; visited stranger denied
"#,
    );
}
