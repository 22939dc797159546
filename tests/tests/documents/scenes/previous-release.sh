pull busybox
dpkg -i previous/weave_*.deb
# This copy of the command stands for the programs that users have written for the API.
cp /usr/bin/weave-ctl previous/
echo 'conn-limit = 57' >>/etc/weave/config.toml
cat >policy.yaml <<'END'
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: closed}
spec:
  podSelector:
    matchLabels: {app: db}
END
