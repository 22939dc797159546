#!/usr/bin/env python3
"""Prints cases with random policies in the format of cases.json. The matrices come from evaluate.py.
Usage: generate.py SEED COUNT"""
import ipaddress, json, os, random, sys
from evaluate import World

PORTS = [1, 79, 80, 81, 82, 255, 256, 65535]
PROTOCOLS = ["TCP", "UDP", "SCTP"]
BLOCKS = [ipaddress.ip_network(text) for text in """0.0.0.0/0 10.32.0.0/16 10.32.0.0/23 10.32.1.0/24 10.32.2.0/23
    10.32.2.2/31 10.32.1.1/32 10.32.3.3/32 ::/0 ::/1 fd00:32::/64 fd00:32::2:0/111 fd00:32::1:2/127 fd00:32::3:1/128""".split()]
choice = random.choice

def some(make, least, most): return [make() for _ in range(random.randint(least, most))]

def selector(key, values):
    def expression():
        operator = choice(["In", "NotIn", "Exists", "DoesNotExist"])
        listed = {"values": random.sample(values, 2)} if operator.endswith("In") else {}
        return {"key": choice([key, key, "extra"]), "operator": operator, **listed}
    return choice([{}, {"matchLabels": {key: choice(values)}}, {"matchExpressions": some(expression, 1, 2)}])

def pods(): return {"podSelector": selector("pod", "abc")}
def namespaces(): return {"namespaceSelector": selector("ns", "xyz")}
def port_name(): return f"serve-{choice([80, 81, 99])}-{choice(PROTOCOLS).lower()}"

def ip_block():
    outer = choice(BLOCKS)
    inner = [b for b in BLOCKS if b.version == outer.version and b != outer and b.subnet_of(outer)]
    return {"ipBlock": {"cidr": str(outer), "except": [str(b) for b in inner if random.random() < 0.25]}}

def port():
    first, last = sorted(random.sample(PORTS, 2))
    return {"protocol": choice(PROTOCOLS), **choice([{}, {"port": last}, {"port": first, "endPort": last}, {"port": port_name()}])}

def network_policy(name):
    peer = lambda: choice([pods(), namespaces(), {**pods(), **namespaces()}, ip_block()])
    spec = {**pods(), "policyTypes": choice([[], ["Ingress"], ["Egress"], ["Ingress", "Egress"]])}
    for section, peers in random.sample([("ingress", "from"), ("egress", "to")], choice([1, 2, 2])):
        spec[section] = some(lambda: {peers: some(peer, 0, 3), "ports": some(port, 0, 3)}, 0, 4)
    return {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": name, "namespace": choice("xyz")}, "spec": spec}

def protocol():
    first, last = sorted(random.sample(PORTS, 2))
    numbered = {choice(PROTOCOLS).lower(): {"destinationPort": choice([{"number": first}, {"range": {"start": first, "end": last}}])}}
    return choice([numbered, numbered, {"destinationNamedPort": port_name()}])

def cluster_policy(name):
    group = lambda: choice([{"namespaces": selector("ns", "xyz")}, {"pods": {**pods(), **namespaces()}}])
    target = lambda: choice([group(), {"networks": some(lambda: str(choice(BLOCKS)), 1, 2)}])
    rule = lambda field, peer: {"action": choice(["Accept", "Deny", "Pass"]), field: some(peer, 1, 2), "protocols": some(protocol, 0, 2)}
    spec = {"tier": choice(["Admin", "Baseline"]), "priority": random.randint(0, 1000), "subject": group(),
            "ingress": some(lambda: rule("from", group), 0, 3), "egress": some(lambda: rule("to", target), 0, 3)}
    return {"apiVersion": "policy.networking.k8s.io/v1alpha2", "kind": "ClusterNetworkPolicy", "metadata": {"name": name}, "spec": spec}

def case(doc, name):
    actions = [{"op": "apply", "object": choice([network_policy, network_policy, cluster_policy])(f"p{n}")} for n in range(random.randint(3, 9))]
    actions.append({"op": "label-pod", "pod": choice(doc["pods"]), "labels": {"extra": choice("abc")}})
    world = World(doc)
    for action in actions: world.do(action)
    probes = [f"{choice(PROTOCOLS)}/{choice(ports)}" for ports in (PORTS, [80, 81])]
    expect = lambda family: {probe: world.matrix(doc["pods"], probe, family) for probe in probes}
    return {"id": name, "steps": [{"do": actions, "expect": expect("ip4"), "expect6": expect("ip6")}]}

seed, count = sys.argv[1], int(sys.argv[2])
random.seed(seed)
doc = json.load(open(os.path.join(os.path.dirname(__file__), "cases.json")))
doc["cases"] = [case(doc, f"seed {seed}, case {number}") for number in range(count)]
json.dump(doc, sys.stdout)
