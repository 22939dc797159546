//! The usage text (cli.md 1.3).

/// Printed by `weave help` and after wrong arguments.
pub const TEXT: &str = "Usage:

weave --help | help
      setup
      version
      completion    bash | zsh | fish

weave launch        [--password <pass> | --password-file <file>]
                      [--no-password] [--trusted-subnets <cidr>,...]
                      [--peers-behind <cidr>,...] [--no-fastdp]
                      [--nickname <nickname>] [--name <mac>] [--port <port>]
                      [--host <address>] [--no-discovery]
                      [--conn-limit <count>] [--min-protocol-version 1|2]
                      [--resume] [--mtu auto|<bytes>]
                      [--ipalloc-range <cidr>] [--ipalloc-range6 <cidr> | none]
                      [--ipalloc-default-subnet <cidr>]
                      [--ipalloc-init <mode>] [--reclaim-after <duration>]
                      [--no-dns] [--dns-domain <domain>]
                      [--dns-listen-address <address>:<port>]
                      [--dns-ttl <seconds>] [--dns-fallback-timeout <duration>]
                      [--resolv-conf <file>] [--docker-bridge <name>]
                      [--no-esp] [--rekey-after <duration>]
                      [--rekey-packets <count>]
                      [--no-masq-local] [--xdp auto|native|generic|off]
                      [--datapath auto|bpf|ovs]
                      [--no-spoof-check] [--policy-dir <path>]
                      [--allow-mcast=<bool>] [--no-netkit]
                      [--http-addr <endpoint>] [--status-addr <endpoint>]
                      [--metrics-addr <endpoint>] [--log-level <level>]
                      [--weave-bridge <name>] [--docker-api <endpoint>]
                      [--proxy=<bool>] [-H <endpoint>] [--tls | --tlsverify]
                      [--tlscacert <file>] [--tlscert <file>]
                      [--tlskey <file>] [--no-detect-tls]
                      [--hostname-from-label <label>]
                      [--hostname-match <regexp>]
                      [--hostname-replacement <text>] [--rewrite-inspect]
                      [--no-default-ipalloc] [--no-rewrite-hosts]
                      [--no-multicast-route] [--without-dns]
                      [--plugin=<bool>] [--plugin-socket <file>]
                      [--plugin-mesh-socket <file>]
                      [--plugin-v2] [--plugin-v2-multicast]
                      [--data-dir <path>] [--no-restart] [--foreground]
                      <peer> ...

weave prime

weave env           [--restore]
      config
      dns-args

weave connect       [--replace] <peer> ...
      forget        <peer> ...

weave password      change [--password-file <file>] | status |
                      finish [--force]

weave run           [--without-dns | --with-dns] [--rewrite-hosts]
                      [<addr> ...] <docker run args> ...

weave attach        [<addr> ...] [--without-dns | --with-dns]
                      [--rewrite-hosts] [--rate <rate> [--burst <size>]]
                      [--namespace <name>] [--label <key>=<value> ...]
                      [--add-host <name>:<address> ...]
                      [--no-multicast-route] <container>
      detach        [<addr> ...] <container>
      move          [--ssh <command>] [--remote-command <command>]
                      <container> [<user>@]<host>

weave expose        [<addr> ...] [--without-masquerade | --for-services] [-h <fqdn>]
      hide          [<addr> ...]

weave policy        apply [--audit] --filename <file> ... |
                    delete [--namespace <name>] <name> ... |
                    delete --filename <file> ... |
                    list | show <container> | watch |
                    check <container> <container>:<port>[/udp]

weave service       export | import | route [--no-check] [--masquerade]
                      <listen> <target> ... |
                    bind <listen> <target> ... | remove <listen> | list

weave cni           install | uninstall [--conf-dir <path>]
                      [--bin-dir <path>]

weave attach-bridge [<bridge>]
      bridge-ip     [<bridge>]
      bridge-type
      docker-bridge-ip

weave dns-add       [<ip_address> ...] <container> [-h <fqdn>] |
                      <ip_address> ... -h <fqdn>
      dns-remove    [<ip_address> ...] <container> [-h <fqdn>] |
                      <ip_address> ... -h <fqdn>
      dns-lookup    <unqualified_name>

weave status        [targets | connections | peers | dns | ipam | services]
                      [--output text|json] [--watch[=<seconds>]]
      report        [-f <format>]
      ps            [<container> ...]
      doctor        [--fix] [--json]

weave kube          [<option of launch> ...]

weave stop          [--keep-traffic | --for-weave-net]

weave reset         [--force]
      rmpeer        [--force] <peer_id> ...

where <peer>      = <address or name>[:<port>]
      <cidr>      = <address>/<length>
      <addr>      = [ip:]<cidr> | net:<cidr> | net:default
      <endpoint>  = [tcp://][<address>]:<port> | [unix://]/path/to/socket
      <listen>    = [<interface or address>:]<port>[/tcp | /udp]
      <target>    = <address, name or container>:<port>
      <peer_id>   = <nickname> | <internal name>
      <mode>      = consensus[=<count>] | seed=<mac>,... | observer
      <container> = <name or ID> | netns:<name or path> | pid:<number>

'weave <command> --help' explains one command.
";
