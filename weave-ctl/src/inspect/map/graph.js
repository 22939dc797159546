// What each view shows: nodes and edges with their texts. A `tone` is a class in style.css.

/** Only the busiest domains get a box each: those of a crawler would bury the services. */
const MAX_DOMAINS = 8;
/** Among more hosts, labels would lie on crossings, so only links with a problem get one. */
const FEW_HOSTS = 5;
/** Singular and plural of the ends that are not containers. */
const OUTSIDE_KINDS = {
  host: ['host', 'hosts'], node: ['node', 'nodes'], service: ['Service', 'Services'],
  domain: ['domain', 'domains'], outside: ['address', 'addresses'],
};
/** Paths between hosts, the best first. */
const PATHS = { bypass: 'fast path', stack: 'fast path (stack)', relayed: 'relayed', sleeve: 'sleeve', down: 'down' };
const SILENCE = { unreachable: 'not reachable', no_connection: 'not reachable', no_answer: 'no answer', weave_net: 'Weave Net' };

const hasEnded = container => container.state === 'stopped';
const stateOf = container => hasEnded(container) ? 'ended' : container.state;
const networksOf = containers => unique(containers.flatMap(one => one.networks.map(network => network.name))).sort(byName);
const liveContainers = (data, network) => data.containers.filter(one => !hasEnded(one) && (!network || networksOf([one]).includes(network)));
const serviceId = end => JSON.stringify([end.namespace, end.service]);

function serviceGraph(data, network) {
  const nodes = new Map(), edges = new Map();
  const toDomains = data.flows.filter(flow => flow.to.kind === 'domain').sort((a, b) => a.denied - b.denied || b.connections - a.connections);
  const busiest = unique(toDomains.map(flow => flow.to.name)).slice(0, MAX_DOMAINS);
  // Outside clients and servers get separate boxes, since they are rarely the same machines.
  const nodeOf = (end, role) => {
    const isOutside = end.kind !== 'container';
    const id = isOutside ? `${role} ${end.kind} ${busiest.includes(end.name) ? end.name : ''}` : serviceId(end);
    if (!nodes.has(id)) nodes.set(id, { id, end, role, isOutside, members: [], names: new Set() });
    nodes.get(id).names.add(end.name);
    return nodes.get(id);
  };
  for (const container of liveContainers(data, network)) nodeOf(container).members.push(container);
  // A network shows the flows among its services, and those between them and the outside.
  const isShown = end => !network || end.kind !== 'container' || nodes.has(serviceId(end));
  for (const flow of data.flows.filter(flow => isShown(flow.from) && isShown(flow.to))) {
    const from = nodeOf(flow.from, 'client'), to = nodeOf(flow.to, 'server'), id = from.id + to.id + flow.denied;
    if (!edges.has(id)) edges.set(id, { id, from, to, flows: [] });
    edges.get(id).flows.push(flow);
  }
  // Stopped containers pile up in Docker, so they add no box of their own.
  for (const container of data.containers.filter(hasEnded)) nodes.get(serviceId(container))?.members.push(container);
  for (const node of nodes.values()) Object.assign(node, node.isOutside ? describeOutside(node) : describeService(node));
  for (const edge of edges.values()) Object.assign(edge, describeFlows(edge));
  return { nodes, edges };
}

function describeOutside(node) {
  const names = [...node.names], words = OUTSIDE_KINDS[node.end.kind] ?? OUTSIDE_KINDS.outside;
  const name = nameOrCount(names, ...words);
  // A host can have one box for each role.
  const caption = { outside: node.role, host: `host, as ${node.role}` }[node.end.kind] ?? words[0];
  return {
    name, title: name, words: names.join(' '),
    lines: [names.length > 1 ? `${node.role}s` : caption],
    details: () => [{ heading: words[1], rows: names.map(title => ({ title })) }],
  };
}

function describeService({ end, members }) {
  const group = end.namespace || 'without labels', live = members.filter(one => !hasEnded(one));
  const published = unique(live.flatMap(one => one.published.map(port => `${port} on ${one.host}`)));
  const ports = unique(published.map(port => `port ${port.match(/(\d+)->/)?.[1]}`));
  const inState = state => members.filter(one => stateOf(one) === state);
  const running = inState('running');
  const others = unique(members.map(stateOf)).filter(state => state !== 'running');
  const lines = [
    running.length && `${running.length} running on ${nameOrCount(unique(running.map(one => one.host)), 'host')}`,
    others.map(state => `${inState(state).length} ${state}`).join(', '),
    ports.length && `publishes ${nameOrCount(ports, 'port')}`,
  ];
  const toneOf = one => ({ running: 'running', ended: 'ended' })[stateOf(one)] ?? 'warning';
  const tone = ['warning', 'running'].find(tone => members.some(one => toneOf(one) === tone)) ?? 'ended';
  const memberRow = one => ({
    tone: toneOf(one), title: one.name,
    lines: [`${stateOf(one)} on ${one.host}`, ...one.networks.map(network => `${network.name} ${network.addresses.join(' ')}`)],
  });
  return {
    group, tone, name: end.service, title: `${group}/${end.service}`, isProblem: tone === 'warning',
    lines: live.length ? lines.filter(Boolean) : ['ended'],
    words: [tone, ...published, ...networksOf(members), ...members.flatMap(one => [one.name, one.host, stateOf(one), ...one.addresses])].join(' '),
    details: () => [
      { text: live.length ? '' : 'All its containers have ended. Its connections stay on the map for an hour.' },
      { heading: 'Published ports', rows: published.map(title => ({ title })) },
      { heading: count(members.length, 'container'), rows: members.map(memberRow) },
    ],
  };
}

function toneOfFlows({ from, to, flows }) {
  if (flows[0].denied) return 'denied';
  if (flows.some(flow => flow.rule)) return 'audit';
  if (from.tone === 'ended' || to.tone === 'ended') return 'ended';
  // A snapshot may have no rates. The time since the last packet is known to about ten seconds.
  return flows.some(flow => flow.bytes_per_second ?? flow.idle_seconds <= 10) ? 'busy' : 'idle';
}

function describeFlows(edge) {
  const { from, to, flows } = edge, tone = toneOfFlows(edge);
  const ports = unique(flows.map(flow => flow.port)), bytes = sum(flows, flow => flow.bytes_per_second);
  const target = to.isOutside ? nameOrCount(unique(flows.map(flow => flow.to.name)), 'destination') : to.title;
  const section = flow => ({
    heading: [flow.port, ...[flow.from, flow.to].filter(end => end.kind !== 'container').map(end => end.name)].join(' · '),
    text: flow.denied
      ? `${count(flow.connections, 'denied attempt')} in the last hour`
      : `${count(flow.connections, 'connection')} in the last hour${flow.bytes_per_second === null ? '' : `, now ${rate(flow.bytes_per_second)}`}`,
    rows: [{ tone, title: 'Rule', lines: [flow.rule] }, { tone: 'warning', title: 'Near miss', lines: [flow.near_miss] }].filter(row => row.lines[0]),
  });
  return {
    tone, title: `${from.title} → ${target}`, isProblem: tone === 'denied' || tone === 'audit',
    lines: [nameOrCount(ports, 'port'), tone === 'busy' && bytes ? rate(bytes) : tone],
    width: tone === 'denied' ? 2.2 : 1.4 + Math.max(0, Math.log10(bytes + 1) - 3.5) * .6,
    words: [...ports, tone].join(' '),
    details: () => flows.map(section),
  };
}

function hostGraph(data, network) {
  const containers = liveContainers(data, network), edges = new Map();
  const nodes = new Map([...data.hosts, ...data.silent].map(host => [host.peer, describeHost(host, containers)]));
  for (const host of data.hosts) {
    const from = nodes.get(host.peer);
    for (const to of nodes.values()) {
      // Most pairs of a large cluster have no path, and need none.
      const isIdle = host.has_idle_peers && !host.links[to.id] && !to.isSilent;
      if (to === from || isIdle) continue;
      const id = [from.id, to.id].sort().join();
      if (!edges.has(id)) edges.set(id, { id, from, to, ways: [], title: `${from.name} ↔ ${to.name}`, isLink: true });
      edges.get(id).ways.push(describeWay(`${from.name} → ${to.name}`, host.links[to.id] ?? {}, nodes.get(host.relays[to.id])));
    }
  }
  const rank = tone => Object.keys(PATHS).indexOf(tone);
  for (const edge of edges.values()) {
    const { tone, lines } = edge.ways.reduce((a, b) => rank(b.tone) > rank(a.tone) ? b : a);
    const isProblem = rank(tone) > rank('stack') && !edge.to.isSilent, isQuiet = nodes.size > FEW_HOSTS && !isProblem;
    Object.assign(edge, { tone, lines, isProblem, isQuiet, words: `${tone} ${lines[0]}`, width: isQuiet ? 1 : 2.4, details: () => edge.ways });
  }
  return { nodes, edges };
}

function describeHost(host, containers) {
  const own = containers.filter(one => one.host === host.name), findings = host.findings ?? [];
  const tone = host.why ? (host.why === 'weave_net' ? 'warning' : 'down') : findings[0]?.severity;
  const share = `${(host.share * 100).toFixed(host.share < .1 ? 1 : 0)}% of the IP range`;
  const lines = host.why ? [SILENCE[host.why]] : [count(own.length, 'container'), share];
  const rows = findings.map(finding => ({ tone: finding.severity, title: finding.what, lines: finding.run }));
  return {
    id: host.peer, name: host.name, title: host.name, tone: tone ?? 'running', isProblem: !!tone, isSilent: !!host.why,
    lines, summary: findings[0]?.what, words: own.map(one => one.name).join(' '),
    details: () => [{ text: lines.join(', ') }, { heading: 'Findings', rows }],
  };
}

/** Describes one direction of a link. `relay` is the host that forwards it, if any. */
function describeWay(heading, link, relay) {
  const tone = relay ? 'relayed' : link.path in PATHS ? link.path : 'down';
  const title = relay ? `relayed by ${relay.name}` : PATHS[tone], figures = [];
  const isUp = tone !== 'down' && link.path !== 'down';
  if (isUp && link.round_trip_micros) figures.push(`round trip ${latency(link.round_trip_micros)}`);
  if (isUp && link.mtu) figures.push(`MTU ${link.mtu} bytes`);
  const encryption = link.encrypted ? 'encrypted' : link.path && tone !== 'relayed' && 'not encrypted';
  const facts = [...figures, encryption, link.reason, link.mtu_limited].filter(Boolean);
  return { heading, tone, lines: [title, ...figures], rows: [{ tone, title, lines: facts }] };
}
