# Creates an image of docs/guides/reverse-proxy.md from this machine's programs: sh -e reverse_proxy.sh KIND

# image NAME PROGRAM SCRIPT
image() {
    cp -L "$(command -v busybox)" "$(command -v "$2")" bin/
    for file in $(ldd "bin/$2" | grep -o '/[^ ]*'); do cp -L --parents "$file" .; done
    for name in sh sleep touch wget; do ln -s busybox bin/$name; done
    echo "$3" >start
    tar -c . | docker import --change 'CMD ["sh", "/start"]' - "$1"
}

root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
cd "$root"
chmod 755 .
mkdir -p bin etc run var/lib/nginx var/log/nginx
printf 'root:x:0:0::/:\nnobody:x:65534:65534::/:\n' >etc/passwd
printf 'root:x:0:\nnogroup:x:65534:\n' >etc/group
cat >shop.conf <<'END'
daemon off;
events {}
http {
    access_log off;
    server { listen 8000; if (!-f /ready) { return 503; } return 200 $hostname; }
}
END

case $1 in
nginx) image nginx nginx 'exec nginx -g "daemon off;"' ;;
caddy) image caddy caddy 'exec caddy run --config /etc/caddy/Caddyfile --adapter caddyfile' ;;
haproxy) image haproxy haproxy 'exec haproxy -f /usr/local/etc/haproxy/haproxy.cfg' ;;
# Exits at once, so requests fail unless the proxy tries another replica.
abrupt) image shop nginx 'touch /ready; exec nginx -c /shop.conf' ;;
# Starts with errors, so requests fail unless the name follows the health check.
draining) image shop nginx 'trap "sleep 5; exit" TERM; nginx -c /shop.conf & sleep 3; touch /ready; wait' ;;
*) exit 2 ;;
esac
