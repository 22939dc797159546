// The page of `weave map`. Names come from other hosts, so they only ever become text nodes.
'use strict';
const $ = id => document.getElementById(id);
const snapshot = JSON.parse($('snapshot').textContent);
const NODE = { w: 148, h: 48 }, PAD = 22, TITLE = 30;
let data = snapshot, graph, chosen, shape = '', places, camera = null;
// `#hosts`, `#dark` and `#denied` in the address choose what is shown first.
let view = location.hash.includes('hosts') ? 'hosts' : 'services';

function make(parent, tag, attributes = {}, text) {
  const isSvg = parent instanceof SVGElement;
  const element = isSvg ? document.createElementNS(parent.namespaceURI, tag) : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  if (text !== undefined) element.textContent = text;
  return parent.appendChild(element);
}
const cut = (text, length) => text.length > length ? text.slice(0, length - 1) + '…' : text;
const count = (n, word) => `${n.toLocaleString('en')} ${word}${n === 1 ? '' : 's'}`;
const sum = (list, key) => list.reduce((total, one) => total + one[key], 0);
const byName = (a, b) => a.localeCompare(b, 'en', { numeric: true });
const latency = micros => micros < 1000 ? `${micros} µs` : `${(micros / 1000).toFixed(1)} ms`;
function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10)), value = bytes / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}`;
}
function rate(flows) {
  const bytes = sum(flows, 'bytes_per_second');
  return flows[0].denied ? 'denied' : flows.some(flow => flow.rule) ? 'audit' : bytes ? `${size(bytes)}/s` : 'idle';
}

// ---- What is shown: nodes and edges with their details.

const networksOf = containers => [...new Set(containers.flatMap(one => one.networks.map(network => network.name)))].sort(byName);
const shownContainers = () => data.containers.filter(one => !$('network').value || one.networks.some(network => network.name === $('network').value));

function services() {
  const nodes = new Map(), edges = new Map();
  // Only the busiest domains get a box each: those of a crawler would bury the services.
  const toDomains = data.flows.filter(flow => flow.to.kind === 'domain').sort((a, b) => a.denied - b.denied || b.connections - a.connections);
  const busiest = [...new Set(toDomains.map(flow => flow.to.name))].slice(0, 8);
  const node = end => {
    const isContainer = end.kind === 'container';
    const name = { container: end.service, host: 'hosts', domain: busiest.includes(end.name) ? end.name : 'other domains' }[end.kind] ?? 'addresses';
    const group = isContainer ? end.namespace || 'without labels' : 'outside ', id = JSON.stringify([group, name]);
    if (!nodes.has(id)) nodes.set(id, { id, group, name, title: isContainer ? `${group}/${name}` : end.kind === 'outside' ? 'outside addresses' : name, members: [], others: new Set() });
    if (!isContainer) nodes.get(id).others.add(end.name);
    return nodes.get(id);
  };
  for (const container of shownContainers()) node(container).members.push(container);
  // A network shows the flows among its services, and those between them and the outside.
  const key = end => `${end.namespace}/${end.service}`, shown = new Set(shownContainers().map(key));
  const isShown = end => !$('network').value || end.kind !== 'container' || shown.has(key(end));
  for (const flow of data.flows.filter(flow => isShown(flow.from) && isShown(flow.to))) {
    const from = node(flow.from), to = node(flow.to), id = from.id + to.id + flow.denied;
    if (!edges.has(id)) edges.set(id, { id, from, to, flows: [], title: `${from.title} → ${to.title}` });
    edges.get(id).flows.push(flow);
  }
  for (const edge of edges.values()) {
    const ports = [...new Set(edge.flows.map(flow => flow.port.replace('/tcp', '')))], bytes = sum(edge.flows, 'bytes_per_second');
    const targets = [...new Set(edge.flows.map(flow => flow.to.name))];
    if (edge.to.others.size) edge.title = `${edge.from.title} → ${targets.slice(0, 3).join(', ')}${targets.length > 3 ? ` and ${targets.length - 3} more` : ''}`;
    edge.tone = edge.flows[0].denied ? 'denied' : edge.flows.some(flow => flow.rule) ? 'audit' : bytes ? 'busy' : '';
    edge.label = `${ports.length > 2 ? count(ports.length, 'port') : ports.join(', ')} · ${rate(edge.flows)}`;
    edge.width = edge.tone === 'denied' ? 2.4 : 1.2 + Math.max(0, Math.log10(bytes + 1) - 2.5) * .6;
    edge.isProblem = edge.tone === 'denied' || edge.tone === 'audit';
    edge.isQuiet = edges.size > 60 && edge.from.group !== edge.to.group && !edge.isProblem;
    edge.words = ports.join(' ') + ' ' + edge.tone;
    edge.details = panel => edge.flows.slice(0, 200).forEach(flow => {
      make(panel, 'h3', {}, [flow.port, ...[flow.from, flow.to].filter(end => end.kind !== 'container').map(end => end.name)].join(' · '));
      make(panel, 'p', {}, `${count(flow.connections, flow.denied ? 'denied attempt' : 'connection')} in the last hour` + (flow.denied ? '' : `, now ${rate([flow])}`));
      if (flow.rule) row(panel, edge.tone, 'Rule', flow.rule);
      if (flow.near_miss) row(panel, 'warning', 'Near miss', flow.near_miss);
    });
  }
  for (const one of nodes.values()) {
    const hosts = new Set(one.members.map(member => member.host));
    const published = [...new Set(one.members.flatMap(member => member.published.map(port => `${port} on ${member.host}`)))];
    one.sub = one.others.has(one.name) ? 'domain' : one.others.size > 1 ? `${one.others.size} of them` : [...one.others][0]
      ?? (one.members.length > 1 ? `${one.members.length} on ${count(hosts.size, 'host')}` : hosts.size ? `on ${[...hosts][0]}` : 'has ended');
    if (published.length) one.sub += published.length > 1 ? ' · published' : ` · port ${published[0].match(/(\d+)->/)?.[1]}`;
    one.hasEnded = !one.members.length && !one.others.size;
    one.words = [...one.others, ...published, ...networksOf(one.members), ...one.members.flatMap(member => [member.name, member.host, ...member.addresses])].join(' ');
    one.details = panel => {
      if (published.length) row(panel, '', 'Published', published.slice(0, 50).join(', '));
      if (one.members.length) make(panel, 'h3', {}, count(one.members.length, 'container'));
      one.members.forEach(member => row(panel, '', member.name, [member.host, ...member.networks.map(network => `${network.name} ${network.addresses.join(' ')}`)].join(' · ')));
    };
  }
  return { nodes, edges };
}

function hosts() {
  const nodes = new Map(), edges = new Map(), rank = ['bypass', 'stack', 'relayed', 'sleeve', 'down'];
  const silence = { unreachable: 'not reachable', no_connection: 'not reachable', no_answer: 'no answer', weave_net: 'Weave Net' };
  for (const host of [...data.hosts, ...data.silent]) {
    const own = shownContainers().filter(container => container.host === host.name), findings = host.findings ?? [];
    const tone = host.why ? (host.why === 'weave_net' ? 'warning' : 'down') : findings[0]?.severity ?? '';
    const share = host.why ? '' : `${(host.share * 100).toFixed(host.share < .1 ? 1 : 0)} %`;
    nodes.set(host.peer, {
      id: host.peer, name: host.name, title: host.name, tone, share: host.share, host, isProblem: !!tone,
      sub: silence[host.why] ?? `${count(own.length, 'container')} · ${share}`,
      label: silence[host.why] ?? findings[0]?.what,
      words: own.map(container => container.name).join(' '),
      details: panel => {
        make(panel, 'p', {}, silence[host.why] ?? `${count(own.length, 'container')}, and ${share} of the addresses`);
        if (findings.length) make(panel, 'h3', {}, 'Findings');
        findings.forEach(finding => row(panel, finding.severity, finding.what, finding.run.join('; ')));
      },
    });
  }
  for (const host of data.hosts) {
    for (const to of nodes.values()) {
      if (to.id === host.peer) continue;
      // Most pairs of a large cluster have no path, and need none.
      if (host.has_idle_peers && !host.links[to.id] && data.hosts.some(other => other.peer === to.id)) continue;
      const link = host.links[to.id] ?? {}, via = nodes.get(host.relays[to.id]), from = nodes.get(host.peer);
      const path = via ? 'relayed' : rank.includes(link.path) ? link.path : 'down', id = [from.id, to.id].sort().join();
      const facts = [via ? `relayed by ${via.name}` : path === 'stack' ? 'fast path by the stack' : path];
      if (path !== 'down' && link.path !== 'down') facts.push(link.round_trip_micros && latency(link.round_trip_micros), link.mtu && `MTU ${link.mtu}`);
      const way = { title: `${from.name} → ${to.name}`, path, label: facts.filter(Boolean).join(' · '), link };
      if (!edges.has(id)) edges.set(id, { id, from, to, ways: [], title: `${from.name} ↔ ${to.name}`, isLink: true });
      edges.get(id).ways.push(way);
    }
  }
  for (const edge of edges.values()) {
    const worst = edge.ways.reduce((a, b) => rank.indexOf(b.path) > rank.indexOf(a.path) ? b : a);
    Object.assign(edge, { tone: worst.path, label: worst.label, words: worst.path });
    edge.isProblem = rank.indexOf(worst.path) > 1 && !edge.to.host.why;
    edge.isQuiet = nodes.size > 6 && !edge.isProblem;
    edge.width = edge.isQuiet ? (nodes.size > 20 ? .6 : 1.4) : 2.6;
    edge.details = panel => edge.ways.forEach(way => {
      make(panel, 'h3', {}, way.title);
      row(panel, way.path, way.label, way.link.encrypted ? 'encrypted' : way.link.path && way.path !== 'relayed' ? 'not encrypted' : '');
      for (const why of [way.link.reason, way.link.mtu_limited]) if (why) make(panel, 'p', {}, why);
    });
  }
  return { nodes, edges };
}

// ---- Where it is shown. Places depend on names and on who calls whom, never on numbers.

/** Gives each item the number of its column: one right of all that call it. Calls that close a circle do not count. */
function columns(items, calls) {
  const callers = new Map(items.map(item => [item, []])), depth = new Map();
  for (const [from, to] of calls) if (from !== to && callers.has(from) && callers.has(to)) callers.get(to).push(from);
  const visit = item => {
    if (!depth.has(item)) {
      depth.set(item, -1);
      depth.set(item, Math.max(-1, ...callers.get(item).map(visit)) + 1);
    }
    return depth.get(item);
  };
  // Where all call each other, that alone would give one long row.
  const nearest = item => Math.min(Infinity, ...callers.get(item).map(visit).filter(found => found < visit(item)));
  const result = [];
  items.forEach(visit);
  for (const item of items) (result[Math.min(visit(item), nearest(item) + 2)] ??= []).push(item);
  return result.filter(Boolean);
}

function placeServices({ nodes, edges }) {
  const sorted = [...nodes.values()].sort((a, b) => byName(a.id, b.id)), at = new Map(), isLarge = nodes.size > 40;
  const calls = [...edges.values()].map(edge => [edge.from, edge.to]);
  const allowed = [...edges.values()].filter(edge => edge.tone !== 'denied').map(edge => [edge.from, edge.to]);
  const step = { x: NODE.w + (isLarge ? 44 : 146), y: NODE.h + (isLarge ? 14 : 52) };
  const groups = [...new Set(sorted.map(node => node.group))].map(name => {
    const own = sorted.filter(node => node.group === name), most = Math.max(6, Math.ceil(Math.sqrt(own.length) * 1.4));
    const all = columns(own, allowed).flatMap(column => Array.from({ length: Math.ceil(column.length / most) }, (_, i) => column.slice(i * most, (i + 1) * most)));
    const rows = Math.max(...all.map(column => column.length));
    return { name, all, rows, w: (all.length - 1) * step.x + NODE.w + 2 * PAD, h: (rows - 1) * step.y + NODE.h + 2 * PAD + TITLE };
  });
  // The largest group comes first, and the others fill shelves as wide as suits a screen.
  groups.sort((a, b) => isLarge ? 0 : b.w - a.w);
  const gap = isLarge ? 26 : 76, area = groups.reduce((total, group) => total + (group.w + gap) * (group.h + gap), 0);
  const width = Math.max(Math.sqrt(area * 1.9), ...groups.map(group => group.w));
  let x = 0, y = 0, shelf = 0;
  for (const group of groups) {
    if (x && x + group.w > width) [x, y, shelf] = [0, y + shelf + gap, 0];
    Object.assign(group, { x, y });
    group.all.forEach((column, i) => {
      const height = node => {
        const known = calls.filter(([from, to]) => to === node && from.group === node.group && at.has(from.id)).map(([from]) => at.get(from.id));
        return known.length ? sum(known, 'y') / known.length : Infinity;
      };
      const heights = new Map(column.map(node => [node, height(node)]));
      column.sort((a, b) => heights.get(a) - heights.get(b) || 0).forEach((node, j) => at.set(node.id, {
        x: x + PAD + i * step.x + NODE.w / 2,
        y: y + PAD + TITLE + (j + (group.rows - column.length) / 2) * step.y + NODE.h / 2,
      }));
    });
    [x, shelf] = [x + group.w + gap, Math.max(shelf, group.h)];
  }
  return { at, groups };
}

/** Places hosts on an ellipse, where no link crosses a host. */
function placeHosts({ nodes }) {
  const sorted = [...nodes.values()].sort((a, b) => byName(a.name, b.name)), n = sorted.length, steps = 3600;
  const [a, b] = [Math.max(340, n * 19), Math.max(230, n * 14.5)], point = i => ({ x: a * Math.sin(i * 2 * Math.PI / steps), y: -b * Math.cos(i * 2 * Math.PI / steps) });
  // Distances are measured in hosts, which are wider than high.
  const lengths = [0];
  for (let i = 1; i <= steps; i++) lengths.push(lengths[i - 1] + Math.max(Math.abs(point(i).x - point(i - 1).x) / (n > 12 ? NODE.w : NODE.h), Math.abs(point(i).y - point(i - 1).y) / NODE.h));
  return { at: new Map(sorted.map((node, i) => [node.id, point(lengths.findIndex(length => length >= lengths[steps] * i / n))])), groups: [] };
}

const along = ([a, b, c, d], t) => {
  const at = k => (1 - t) ** 3 * a[k] + 3 * t * (1 - t) ** 2 * b[k] + 3 * t * t * (1 - t) * c[k] + t ** 3 * d[k];
  return { x: at('x'), y: at('y') };
};
const touches = (point, margin) => places.all.some(q => Math.abs(point.x - q.x) < NODE.w / 2 + margin.x && Math.abs(point.y - q.y) < NODE.h / 2 + margin.y);

/** Returns the four points of an edge's curve: of a few ways, the first that passes behind the fewest services. */
function curve(edge) {
  const [p, q] = [places.at.get(edge.from.id), places.at.get(edge.to.id)], [w, h] = [NODE.w / 2, NODE.h / 2];
  // Among many hosts, a link bends to the middle, away from the others.
  const inward = at => places.all.length > 6 ? { x: at.x * .62, y: at.y * .62 } : at;
  if (edge.isLink) return [p, inward(p), inward(q), q];
  // Denied and allowed edges between two services take different lanes.
  const lane = edge.tone === 'denied' ? 14 : 0, [dx, dy] = [q.x - p.x, q.y - p.y], [sx, sy] = [Math.sign(dx) || 1, Math.sign(dy) || 1];
  const shift = (point, x, y) => ({ x: point.x + x, y: point.y + y });
  const side = (at, s, bend, y, round = 0) => [shift(at, s * w, y), shift(at, s * (w + bend), y + round)];
  const end = (at, s, bend, x = lane * 3 + sy * 14) => [shift(at, x, s * h), shift(at, x, s * (h + bend))];
  const join = (from, to) => [...from, ...to.reverse()], across = (Math.abs(dx) - NODE.w) * .45, up = Math.abs(dy) * .45, y = lane - (sx < 0 ? 8 : 0);
  if (p === q) return join(end(p, -1, 30, -22), end(p, -1, 30, 22));
  const sideways = across > 0 ? [0, 62 * sy, -62 * sy].map(round => join(side(p, sx, across, y, round), side(q, -sx, across, y, round))) : [];
  const upright = Math.abs(dy) > NODE.h ? [join(end(p, sy, up), end(q, -sy, up))] : [];
  const others = [...Math.abs(dy) > NODE.h && across > 0 ? [join(end(p, sy, up), side(q, -sx, 70, 14 * -sy))] : [], join(side(p, 1, 46, lane), side(q, 1, 46, lane))];
  const ways = edge.from.group !== edge.to.group && Math.abs(dy) > 2 * NODE.h ? [...upright, ...others, ...sideways] : [...sideways, ...upright, ...others];
  const hidden = way => Array.from({ length: 23 }, (_, i) => along(way, (i + 1) / 24)).filter(point => touches(point, { x: -1, y: -1 })).length;
  return edge.isQuiet ? ways[0] : ways.map(way => [way, hidden(way)]).reduce((best, one) => one[1] < best[1] ? one : best)[0];
}

// ---- Drawing.

function row(panel, tone, text, small, item) {
  const element = make(panel, item ? 'button' : 'div', { class: `row ${tone ?? ''}`, 'data-id': `row${item?.id}` }, text);
  if (small) make(element, 'small', {}, small);
  if (item) element.onclick = () => choose(item.id);
}

function drawPanel(item) {
  const panel = $('panel'), all = [...graph.nodes.values(), ...graph.edges.values()];
  const list = (title, items) => {
    if (items.length) make(panel, 'h3', {}, title);
    items.slice(0, 100).forEach(one => row(panel, one.tone, one.title, one.label ?? one.sub, one));
    if (items.length > 100) make(panel, 'p', {}, `and ${items.length - 100} more`);
  };
  panel.replaceChildren();
  if (item) {
    make(panel, 'h2', {}, item.title);
    item.details(panel);
    return list(view === 'hosts' ? 'Links' : 'Edges', all.filter(edge => edge.from === item || edge.to === item).sort((a, b) => b.isProblem - a.isProblem));
  }
  make(panel, 'h2', {}, `${count(shownContainers().length, 'container')} on ${$('network').value || count(data.hosts.length + data.silent.length, 'host')}`);
  if ($('search').value) return list('Found', all.filter(isFound));
  list(view === 'hosts' ? 'Needs a look' : 'Denied, or marked by audit', all.filter(one => one.isProblem));
  if (view === 'services') list('Busiest', all.filter(one => one.tone === 'busy').sort((a, b) => Math.round(2 * b.width) - Math.round(2 * a.width)).slice(0, 6));
  if (data.gaps.length) make(panel, 'h3', {}, 'Not shown');
  data.gaps.forEach(gap => row(panel, 'warning', gap));
  if (view === 'hosts') {
    make(panel, 'h3', {}, 'Links');
    for (const [paths, text] of [[['bypass', 'stack'], 'on the fast path'], [['sleeve'], 'on sleeve'], [['relayed'], 'relayed'], [['down'], 'down']]) {
      row(panel, paths[0], `${[...graph.edges.values()].filter(edge => paths.includes(edge.tone)).length} ${text}`);
    }
  }
}

const isFound = item => `${item.title} ${item.words}`.toLowerCase().includes($('search').value.trim().toLowerCase());

/** Fills the menu of networks. It is left alone while they are the same, because it may be open. */
function drawNetworks() {
  const menu = $('network'), selected = menu.value, names = networksOf(data.containers);
  if (menu.dataset.names === names.join()) return;
  menu.dataset.names = names.join();
  menu.replaceChildren();
  for (const name of ['', ...names]) make(menu, 'option', { value: name }, name || 'All networks');
  menu.value = names.includes(selected) ? selected : '';
  menu.hidden = names.every(name => name === 'weave');
}

function draw() {
  drawNetworks();
  graph = view === 'hosts' ? hosts() : services();
  const wanted = view + [...graph.nodes.keys()].sort();
  if (shape !== wanted) [shape, places] = [wanted, view === 'hosts' ? placeHosts(graph) : placeServices(graph)];
  places.all ??= [...places.at.values()];
  if (chosen === undefined) chosen = [...graph.edges.values()].find(edge => edge.tone === 'denied' && location.hash.includes('denied'))?.id ?? null;
  const scene = $('scene'), focused = document.activeElement?.dataset?.id, item = graph.nodes.get(chosen) ?? graph.edges.get(chosen);
  const lit = item ? new Set([item, item.from, item.to]) : $('search').value ? new Set([...graph.nodes.values(), ...graph.edges.values()].filter(isFound)) : null;
  for (const edge of lit ? [...graph.edges.values()].filter(edge => lit.has(edge) || !item?.from && (lit.has(edge.from) || lit.has(edge.to))) : []) {
    [edge, edge.from, edge.to].forEach(one => lit.add(one));
  }
  const isDimmed = !item?.from || graph.nodes.size > 12;
  const classes = one => [one.tone, one.hasEnded && 'ended', one.isQuiet && 'quiet', one === item && 'chosen', lit && (lit.has(one) ? 'near' : isDimmed && 'dim')].filter(Boolean).join(' ');
  const clickable = (parent, kind, one) => {
    const element = make(parent, 'g', { class: `${kind} ${classes(one)}`, role: 'button', 'data-id': one.id, 'aria-label': one.title });
    if (kind === 'node' || one.isProblem) element.setAttribute('tabindex', 0);
    return element;
  };
  scene.replaceChildren();
  const [groups, lines, boxes, labels] = [0, 1, 2, 3].map(() => make(scene, 'g'));
  for (const group of places.groups) {
    const element = make(groups, 'g', { class: 'group' });
    make(element, 'rect', { x: group.x, y: group.y, width: group.w, height: group.h, rx: 14 });
    make(element, 'text', { x: group.x + PAD, y: group.y + TITLE + 2 }, cut(group.name, Math.floor(group.w / 11)));
  }
  const taken = [];
  // The first edges get the best places for their labels, and are drawn on top.
  const urgency = edge => 2 * !!lit?.has(edge) + edge.isProblem;
  for (const edge of [...graph.edges.values()].sort((a, b) => urgency(b) - urgency(a))) {
    if (edge.isQuiet && graph.edges.size > 3000 && !lit?.has(edge)) continue;
    const [a, b, c, d] = curve(edge), element = clickable(lines, 'edge', edge), path = `M${a.x} ${a.y}C${b.x} ${b.y} ${c.x} ${c.y} ${d.x} ${d.y}`;
    lines.prepend(element);
    if (!edge.isQuiet || lit?.has(edge)) make(element, 'path', { class: 'hit', d: path });
    make(element, 'path', { class: 'line', d: path, 'stroke-width': edge.width });
    if (!edge.isLink) make(element, 'path', { class: 'tip', d: 'M1 0l-10 5v-10z', transform: `translate(${d.x} ${d.y}) rotate(${Math.atan2(d.y - c.y, d.x - c.x) * 180 / Math.PI})` });
    if (edge.isQuiet && !lit?.has(edge)) continue;
    const half = edge.label.length * 3.05 + 7;
    const isFree = p => taken.every(q => Math.abs(p.x - q.x) > half + q.half || Math.abs(p.y - q.y) > 19) && !touches(p, { x: half, y: 10 });
    const spot = [.5, .56, .44, .62, .38, .68, .32, .74, .26, .82, .18].map(t => along([a, b, c, d], t)).find(isFree) ?? (edge.isLink && urgency(edge) ? along([a, b, c, d], .5) : null);
    if (!spot) continue;
    taken.push({ ...spot, half });
    const label = make(labels, 'g', { class: `label ${classes(edge)}`, transform: `translate(${spot.x} ${spot.y})` });
    make(label, 'rect', { x: -half, y: -9, width: 2 * half, height: 18, rx: 9 });
    make(label, 'text', { y: 4 }, edge.label);
  }
  for (const node of graph.nodes.values()) {
    const { x, y } = places.at.get(node.id), element = clickable(boxes, 'node', node), inner = NODE.w - 24;
    element.setAttribute('transform', `translate(${x - NODE.w / 2} ${y - NODE.h / 2})`);
    make(element, 'rect', { width: NODE.w, height: NODE.h, rx: 9 });
    make(element, 'title', {}, node.title);
    make(element, 'text', { class: node.name.length > 13 ? 'name long' : 'name', x: 12, y: 20 }, cut(node.name, graph.nodes.size > 40 ? 11 : 16));
    make(element, 'text', { class: 'sub', x: 12, y: 36 }, cut(node.sub, 21));
    for (const [kind, part] of node.share === undefined ? [] : [['track', 1], ['bar', node.share]]) make(element, 'rect', { class: kind, x: 12, y: 41, width: inner * part, height: 3, rx: 1.5 });
  }
  if (!graph.nodes.size) make(labels, 'text', { class: 'sub' }, 'No container is attached yet.');
  for (const name of ['services', 'hosts']) $(name).setAttribute('aria-pressed', view === name);
  drawPanel(item);
  [...document.querySelectorAll('[data-id]')].find(element => element.dataset.id === focused)?.focus({ preventScroll: true });
  aim();
}

/** Shows what `camera` says, or everything. */
function aim() {
  const box = $('scene').firstChild?.childElementCount ? $('scene').firstChild.getBBox() : $('scene').getBBox(), { width, height } = $('map').getBoundingClientRect();
  const k = Math.min(1.35, width / (box.width + 90), height / (box.height + 90));
  const now = camera ?? { k, x: width / 2 - k * (box.x + box.width / 2), y: height / 2 - k * (box.y + box.height / 2) };
  $('scene').setAttribute('transform', `translate(${now.x} ${now.y}) scale(${now.k})`);
  $('scene').setAttribute('class', `${view} ${now.k < .68 ? 'far' : ''}`);
  $('scene').style.setProperty('--boost', Math.min(2, Math.max(1, .85 / now.k)));
  return now;
}
function zoom(factor, x = $('map').clientWidth / 2, y = $('map').clientHeight / 2) {
  const now = aim(), k = Math.min(3, Math.max(.1, now.k * factor));
  camera = { k, x: x - (x - now.x) * k / now.k, y: y - (y - now.y) * k / now.k };
  aim();
}
function pan(x, y) {
  const now = aim();
  camera = { k: now.k, x: now.x + x, y: now.y + y };
  aim();
}
function choose(id) { chosen = id; draw(); }
function show(name) { [view, camera, location.hash] = [name, null, name]; choose(null); }

// ---- Input.

const actions = {
  services: () => show('services'), hosts: () => show('hosts'), fit: () => { camera = null; aim(); },
  theme: () => document.documentElement.classList.toggle('dark'),
};
for (const [id, action] of Object.entries(actions)) $(id).onclick = action;
const keys = {
  1: actions.services, 2: actions.hosts, 0: actions.fit, t: actions.theme, '/': () => $('search').focus(),
  '+': () => zoom(1.3), '=': () => zoom(1.3), '-': () => zoom(1 / 1.3),
  ArrowLeft: () => pan(80, 0), ArrowRight: () => pan(-80, 0), ArrowUp: () => pan(0, 80), ArrowDown: () => pan(0, -80),
};
document.onkeydown = event => {
  if (event.key === 'Escape') { $('search').value = ''; $('search').blur(); return choose(null); }
  if (event.key === 'Enter' && event.target === $('search')) return $('panel').querySelector('button')?.click();
  if (event.key === 'Enter' && event.target instanceof SVGElement) return choose(event.target.dataset.id);
  if (event.target === $('search') || event.target === $('network') || event.ctrlKey || event.metaKey || event.altKey || !keys[event.key]) return;
  event.preventDefault();
  keys[event.key]();
};
$('search').oninput = () => choose(null);
$('network').onchange = () => { camera = null; choose(null); };
let press = null;
$('map').onpointerdown = event => press = { id: event.target.closest('[data-id]')?.dataset.id ?? null, moved: 0 };
$('map').onpointermove = event => { if (press && event.buttons && (press.moved += Math.hypot(event.movementX, event.movementY)) > 4) pan(event.movementX, event.movementY); };
$('map').onpointerup = () => { if (press?.moved <= 4) choose(press.id); press = null; };
$('map').addEventListener('wheel', event => {
  event.preventDefault();
  const { left, top } = $('map').getBoundingClientRect();
  zoom(event.deltaY < 0 ? 1.15 : 1 / 1.15, event.clientX - left, event.clientY - top);
}, { passive: false });
onresize = aim;
if (location.hash.includes('dark') || matchMedia('(prefers-color-scheme: dark)').matches) actions.theme();

async function refresh() {
  try {
    const response = await fetch('data');
    if (!response.ok) throw new Error(await response.text());
    data = await response.json();
    [$('state').textContent, $('state').className] = [`● live, from ${data.hosts[0].name}`, ''];
    draw();
  } catch (error) {
    [$('state').textContent, $('state').className] = [`Not live: ${error.message}`, 'bad'];
  }
  setTimeout(refresh, 2000);
}
if (snapshot) $('state').textContent = `snapshot of ${new Date(snapshot.time * 1000).toLocaleString()}`, draw(); else refresh();
