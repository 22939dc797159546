# A lab has no registry, so the images that the pages name are made from this machine's programs.

# copy_libraries FILE...: copies the libraries of programs into the current directory, which becomes an image.
copy_libraries() {
    # ldd omits the loader of a program that needs no library.
    for file in $({ ldd /bin/sh | grep /ld-; ldd "$@" | grep -v ':$'; } | grep -o '/[^ ]*' | sort -u); do cp -L --parents "$file" .; done
}

# image NAME PROGRAM SCRIPT: starts Docker, and imports an image with busybox and PROGRAM, whose command is SCRIPT.
image() (
    systemctl start docker
    cd "$(mktemp -d)"
    chmod 755 .
    mkdir -p bin etc/nginx run var/lib/nginx var/log/nginx
    cp -L "$(command -v "$2")" bin/
    cp -L "$(command -v busybox)" bin/
    copy_libraries "bin/$2"
    for name in ping sh sleep touch wget; do ln -s busybox bin/$name; done
    printf 'root:x:0:0::/:\nnobody:x:65534:65534::/:\n' >etc/passwd
    printf 'root:x:0:\nnogroup:x:65534:\n' >etc/group
    cat >etc/nginx/nginx.conf <<'END'
events {}
http {
    access_log off;
    server {
        if (!-f /ready) { return 503; }
        location / { root /usr/share/nginx/html; try_files /index.html @welcome; }
        location @welcome { return 200 "<title>Welcome to nginx!</title>\n"; }
        location /hostname { return 200 $hostname; }
    }
}
END
    [ ! -e /run/acme-server.pem ] || install -D /run/acme-server.pem etc/ssl/certs/ca-certificates.crt
    echo "$3" >start
    tar -c . | docker import --change 'CMD ["sh", "/start"]' - "$1"
    rm -r "$PWD"
)

# Like Docker's image, this creates a database at its first start, with the password in POSTGRES_PASSWORD.
postgres_image() (
    systemctl start docker
    cd "$(mktemp -d)"
    chmod 755 .
    programs=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1)
    cp -rL --parents "$programs/initdb" "$programs/postgres" "$programs/pg_isready" /usr/share/postgresql .
    cp -L --parents "${programs%bin}lib/plpgsql.so" "${programs%bin}lib/dict_snowball.so" .
    copy_libraries "$programs/initdb" "$programs/postgres" "$programs/pg_isready"
    install -D "$(command -v busybox)" bin/sh
    install -d -o nobody tmp var/lib/postgresql var/run/postgresql usr/share/zoneinfo etc
    echo 'postgres:x:65534:65534::/:' >etc/passwd
    cat >start <<'END'
set -e
if [ ! -d "$PGDATA" ]; then
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --no-sync --pwfile=/tmp/password
    echo 'host all all all scram-sha-256' >>"$PGDATA/pg_hba.conf"
fi
exec postgres -h '*'
END
    tar -c . | docker import --change 'CMD ["sh", "/start"]' --change 'USER postgres' \
        --change "ENV PATH=/bin:$programs PGDATA=/var/lib/postgresql/data" - postgres
    rm -r "$PWD"
)

pull() {
    for name; do
        case $name in
        busybox) image busybox busybox true ;;
        caddy) image caddy caddy 'exec caddy run --config /etc/caddy/Caddyfile --adapter caddyfile' ;;
        haproxy) image haproxy haproxy 'exec haproxy -f /usr/local/etc/haproxy/haproxy.cfg' ;;
        nginx*) image "$name" nginx 'touch /ready; exec nginx -g "daemon off;"' ;;
        postgres) postgres_image ;;
        *) exit 2 ;;
        esac
    done
}

