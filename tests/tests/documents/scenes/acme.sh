# The laptop plays Let's Encrypt, so that Caddy needs no settings for the lab. The other hosts trust its address.
[ "$(hostname)" = laptop ] || exit 0
mkdir /run/acme && cd /run/acme
name=acme-v02.api.letsencrypt.org
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=$name -addext subjectAltName=DNS:$name -keyout key.pem -out server.pem

cat >pebble.json <<'END'
{"pebble": {"listenAddress": "127.0.0.1:14000", "managementListenAddress": "127.0.0.1:15000",
            "certificate": "server.pem", "privateKey": "key.pem", "httpPort": 80, "tlsPort": 443}}
END
systemd-run --same-dir --setenv=PEBBLE_VA_NOSLEEP=1 --setenv=PEBBLE_WFE_NONCEREJECT=0 pebble -config pebble.json

# Pebble has its directory at another path.
cat >nginx.conf <<'END'
pid /run/acme/nginx.pid;
events {}
http {
    access_log off;
    server {
        listen 443 ssl;
        ssl_certificate server.pem;
        ssl_certificate_key key.pem;
        rewrite ^/directory$ /dir;
        location / { proxy_pass https://127.0.0.1:14000; proxy_set_header Host $host; }
    }
}
END
iptables -I INPUT -p tcp --dport 443 -j ACCEPT
mkdir -p /var/lib/nginx
nginx -e stderr -c "$PWD/nginx.conf" >nginx.log 2>&1

curl --silent --show-error --insecure --retry 60 --retry-delay 1 --retry-connrefused https://127.0.0.1:15000/roots/0 >root.pem
echo "cacert $PWD/root.pem" >/root/.curlrc
