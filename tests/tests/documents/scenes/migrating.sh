# host1 is as `weave stop` of Weave Net leaves it, with a data file that version 2.8.1 wrote. host2 has moved already.
dpkg -i weave_*.deb
pull busybox nginx
(umask 077 && echo 'the password of Weave Net, which is long enough' >password)
case $(hostname) in
host1)
    docker create --name weavedb -v /weavedb busybox
    docker create --name weave --net host --restart always --volumes-from weavedb -e "WEAVE_PASSWORD=$(cat password)" \
        busybox /home/weave/weaver --nickname host1 --ipalloc-range 10.32.0.0/12 --http-addr 127.0.0.1:6784 \
        --status-addr 127.0.0.1:6782 --plugin --proxy host2
    install -D -m 644 -t /etc/cni/net.d 10-weave.conflist
    install -D /dev/null /opt/cni/bin/weave-plugin-2.8.1
    ln -s weave-plugin-2.8.1 /opt/cni/bin/weave-net
    docker cp h1.db weavedb:/weavedb/weavedata.db
    docker run -d --name web nginx
    pid=$(docker inspect --format '{{.State.Pid}}' web)
    ip link add weave address 7a:00:00:00:00:01 up type bridge
    ip link add "vethwepl$pid" mtu 65535 master weave up type veth peer name ethwe mtu 65535 netns "$pid"
    ip link set weave mtu 65535
    nsenter --target "$pid" --net sh -ec 'ip address add 10.32.0.2/12 dev ethwe; ip link set ethwe up'
    ;;
host2)
    weave-ctl launch --password-file password --name 7a:00:00:00:00:02 --ipalloc-init seed=7a:00:00:00:00:01,7a:00:00:00:00:02
    ;;
esac
