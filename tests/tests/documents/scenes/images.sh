# A lab has no registry, so the images that the pages name are made from this machine's programs.

# image NAME PROGRAM SCRIPT: starts Docker, and imports an image with busybox and PROGRAM, whose command is SCRIPT.
image() (
    systemctl start docker
    cd "$(mktemp -d)"
    chmod 755 .
    mkdir -p bin etc/nginx run var/lib/nginx var/log/nginx
    cp -L "$(command -v "$2")" bin/
    cp -L "$(command -v busybox)" bin/
    # ldd omits the loader of a program that needs no library.
    for file in $({ ldd /bin/sh | grep /ld-; ldd "bin/$2"; } | grep -o '/[^ ]*'); do cp -L --parents "$file" .; done
    for name in ping sh sleep touch wget; do ln -s busybox bin/$name; done
    printf 'root:x:0:0::/:\nnobody:x:65534:65534::/:\n' >etc/passwd
    printf 'root:x:0:\nnogroup:x:65534:\n' >etc/group
    cat >etc/nginx/nginx.conf <<'END'
events {}
http {
    access_log off;
    server {
        if (!-f /ready) { return 503; }
        location / { return 200 "<title>Welcome to nginx!</title>\n"; }
        location /hostname { return 200 $hostname; }
    }
}
END
    echo "$3" >start
    tar -c . | docker import --change 'CMD ["sh", "/start"]' - "$1"
    rm -r "$PWD"
)

pull() {
    for name; do
        case $name in
        busybox) image busybox busybox true ;;
        caddy) image caddy caddy 'exec caddy run --config /etc/caddy/Caddyfile --adapter caddyfile' ;;
        haproxy) image haproxy haproxy 'exec haproxy -f /usr/local/etc/haproxy/haproxy.cfg' ;;
        nginx*) image "$name" nginx 'touch /ready; exec nginx -g "daemon off;"' ;;
        redis) image redis redis-server 'exec redis-server --protected-mode no' ;;
        *) exit 2 ;;
        esac
    done
}

