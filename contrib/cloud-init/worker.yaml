#cloud-config
# worker.yaml
runcmd:
  - |
    set -e
    systemctl start docker
    # Keep trying for ten minutes, in case the admin is rebooting.
    timeout 600 sh -c 'until weave join --token-file /etc/weave/token; do sleep 5; done'
    timeout 60 sh -c 'until docker network inspect weave >/dev/null; do sleep 1; done'
    # Replace this with your workload.
    docker run -d --net=weave --name=app --restart=always nginx
write_files:
  - path: /etc/weave/token
    permissions: "0600"
    # The token goes on the last line, indented by six spaces.
    content: |
