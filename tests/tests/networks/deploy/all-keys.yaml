# Each key of Compose's schema that version 2.26 has, except those of builds. No container can start with them.
services:
  other: {image: box}
  all:
    image: box
    annotations: {a: b}
    attach: false
    blkio_config: {weight: 300, weight_device: [{path: /dev/vda, weight: 400}], device_read_bps: [{path: /dev/vda, rate: 12mb}], device_read_iops: [{path: /dev/vda, rate: 120}], device_write_bps: [{path: /dev/vda, rate: 1024k}], device_write_iops: [{path: /dev/vda, rate: 30}]}
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    cgroup: host
    cgroup_parent: p
    command: []
    configs: [{source: c, target: /c, mode: 0440, uid: "1", gid: "2"}, empty, {source: f, mode: 0}]
    container_name: own
    cpu_count: 1
    cpu_percent: 50
    cpu_period: 100000
    cpu_quota: 50000
    cpu_rt_period: 1000
    cpu_rt_runtime: 100
    cpu_shares: 73
    cpus: 0.3
    cpuset: "0"
    credential_spec: {file: x}
    depends_on: {other: {condition: service_started, required: false, restart: true}}
    deploy: {replicas: 1, labels: {a: b}, resources: {limits: {cpus: "0.3", memory: 1g, pids: 10}, reservations: {cpus: 0.1, memory: 20M, devices: [{capabilities: [gpu], count: all, driver: nvidia}, {capabilities: [gpu], device_ids: ["0"]}], generic_resources: [{discrete_resource_spec: {kind: a, value: 2}}]}}, restart_policy: {condition: on-failure, delay: 5s, max_attempts: 3, window: 2m}, update_config: {parallelism: 0, delay: 10s, monitor: 0s, max_failure_ratio: 0.3}, placement: {constraints: [a]}}
    device_cgroup_rules: ['c 1:3 mr']
    devices: ["/dev/null:/dev/other:rwm", "/dev/zero:/dev/z:r", "/dev/full", "vendor.com/gpu=all"]
    dns: 8.8.8.8
    dns_opt: [use-vc]
    dns_search: example.com
    domainname: d
    entrypoint: ""
    env_file: a.env
    environment: {B: "", C: , D: "$$x"}
    expose: [3000, "80-81/udp"]
    external_links: [a:b]
    extra_hosts: ["a:1.2.3.4", "b=::1", "a:1.2.3.5", "h:host-gateway"]
    group_add: [mail, 5]
    healthcheck: {test: "true", interval: 90s, retries: 0, start_period: 0s, start_interval: 1s, timeout: 1s}
    hostname: h
    init: false
    ipc: shareable
    isolation: default
    labels: [a, b=c]
    logging: {driver: json-file, options: {max-size: 1m, max-file: 3}}
    mac_address: 02:00:00:00:00:01
    mem_limit: 1g
    mem_reservation: 20M
    mem_swappiness: 10
    memswap_limit: -1
    networks: {default: {aliases: [x], priority: 5, link_local_ips: [169.254.1.1]}}
    oom_kill_disable: true
    oom_score_adj: -5
    pid: host
    pids_limit: 10
    platform: linux/amd64
    ports: ["80", "127.0.0.1:81:81/udp", "8000-8001:90-91", "9000-9005:92", {target: 1, published: "0", mode: host, protocol: tcp}, "[::1]:6001:6001"]
    privileged: true
    read_only: true
    restart: "no"
    runtime: runc
    secrets: [s, {source: e, target: e2, mode: 0400}]
    security_opt: ["seccomp:./sec.json", no-new-privileges]
    shm_size: 64m
    stdin_open: true
    stop_grace_period: 0s
    stop_signal: SIGKILL
    storage_opt: {size: 1G}
    sysctls: {net.core.somaxconn: 1024}
    tmpfs: [/run, "/t:size=1m"]
    tty: true
    ulimits: {core: {soft: 0, hard: 0}, nproc: 65535, nofile: {soft: 0, hard: 10}, memlock: -1, rtprio: 0}
    user: "1:1"
    userns_mode: host
    uts: host
    volumes: ["./conf:/conf:ro,z", "/var/x:/x:rshared", "data:/data:nocopy", /anon, {type: bind, source: /a, target: /a}, {type: bind, source: /b, target: /b, bind: {create_host_path: false}}, {type: bind, source: /p, target: /p, bind: {propagation: rslave, create_host_path: false}}, {type: tmpfs, target: /tm, tmpfs: {size: 1m, mode: 0777}}, {type: volume, source: v, target: /v, consistency: cached}]
    volumes_from: ["other:ro"]
    working_dir: /w
configs: {c: {content: "te$$xt"}, empty: {content: ""}, f: {file: key, labels: {a: b}}}
secrets: {s: {file: key}, e: {environment: SECRET}}
volumes: {data: {driver: local, driver_opts: {type: none, o: bind, device: ./data}}, v: {external: true, name: vv}}
x-weave: {hosts: {h1: [all, other]}}
