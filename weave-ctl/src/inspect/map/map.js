// The page of `weave map`: its state, and what changes it. map.rs puts the other scripts before this one.

const $ = id => document.getElementById(id);
const snapshot = JSON.parse($('snapshot').textContent);
/** Edges beyond this number are drawn only for a selection. */
const MAX_EDGES = { services: 150, hosts: 1500 };
/** Below this scale small text is unreadable, so boxes show only their names. */
const MIN_DETAIL_SCALE = .5;
let data = snapshot, chosen, layout, camera = null;
// `#hosts`, `#dark` and `#denied` in the address choose what is shown first.
let view = location.hash.includes('hosts') ? 'hosts' : 'services';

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

/** Places the boxes anew if they are not the same as before. */
function updateLayout(graph) {
  const key = view + [...graph.nodes.keys()].sort();
  if (layout?.key === key) return;
  const places = view === 'hosts' ? placeHosts(graph) : placeServices(graph, $('map').getBoundingClientRect());
  const router = view === 'hosts' ? new RingRouter(places) : new GridRouter(places, places.frames.map(titleBox));
  layout = { ...places, key, router, routes: new Map() };
}

/** Returns the route of an edge, which it keeps as long as the layout lasts. */
function routeOf(edge) {
  const key = edge.id + edge.isQuiet;
  if (!layout.routes.has(key)) layout.routes.set(key, layout.router.route(edge));
  return layout.routes.get(key);
}

/** Returns what is selected or found, with its neighbours; `null` without a selection or search. */
function highlighted(all, item) {
  if (!item && !$('search').value) return null;
  const found = new Set(item ? [item] : all.filter(isFound));
  const edges = all.filter(edge => edge.from && [edge, edge.from, edge.to].some(one => found.has(one)));
  return new Set([...found, ...edges.flatMap(edge => [edge, edge.from, edge.to])]);
}

/** Returns the edges to draw. Short ones come first, as they have the fewest places for a label. */
function shownEdges(graph, lit) {
  const length = edge => distance(layout.boxes.get(edge.from.id), layout.boxes.get(edge.to.id));
  const byLength = (a, b) => length(a) - length(b), urgency = edge => 2 * !!lit?.has(edge) + edge.isProblem;
  const edges = [...graph.edges.values()].sort((a, b) => urgency(b) - urgency(a) || byLength(a, b));
  return edges.slice(0, MAX_EDGES[view]).sort(byLength);
}

function drawScene(graph, item, lit) {
  const add = (parent, kind, one) => {
    const classes = [kind, one.tone, one.isQuiet && 'quiet', one === item && 'chosen', lit && (lit.has(one) ? 'near' : 'dim')];
    const element = make(parent, 'g', { class: classes.filter(Boolean).join(' '), role: 'button', 'data-id': one.id, 'aria-label': one.title });
    if (kind === 'node' || kind === 'edge' && one.isProblem) element.setAttribute('tabindex', 0);
    return element;
  };
  $('scene').replaceChildren();
  const [frames, lines, problems, boxes, labels] = Array.from({ length: 5 }, () => make($('scene'), 'g'));
  for (const frame of layout.frames) drawFrame(frames, frame);
  for (const edge of shownEdges(graph, lit)) {
    const { points, label } = routeOf(edge);
    drawEdge(add(edge.isProblem ? problems : lines, 'edge', edge), edge, points);
    if (label) drawLabel(add(labels, 'label', edge), edge.lines, label);
  }
  for (const node of graph.nodes.values()) drawNode(add(boxes, 'node', node), node, layout.boxes.get(node.id));
  if (!graph.nodes.size) make(labels, 'text', { class: 'sub' }, 'No container is attached yet.');
}

/** Returns the title and the sections of the panel. */
function panelContents(all, item) {
  const edges = all.filter(one => one.from), noun = view === 'hosts' ? 'link' : 'connection';
  if (item) {
    const rows = edges.filter(edge => edge.from === item || edge.to === item).sort((a, b) => b.isProblem - a.isProblem);
    return [item.title, [...item.details(), { heading: `${noun}s`, rows }]];
  }
  const network = $('network').value;
  const title = `${count(liveContainers(data, network).length, 'container')} on ${network || count(data.hosts.length + data.silent.length, 'host')}`;
  if ($('search').value) return [title, [{ heading: 'Found', text: all.some(isFound) ? '' : 'Nothing matches.', rows: all.filter(isFound) }]];
  const hidden = edges.length - MAX_EDGES[view];
  const gaps = hidden > 0 ? [...data.gaps, `${count(hidden, noun)}. Select a box to see its own.`] : data.gaps;
  const withTone = tone => edges.filter(edge => edge.tone === tone);
  // Rounding keeps rows of similar traffic from trading places.
  const busiest = withTone('busy').sort((a, b) => Math.round(4 * b.width) - Math.round(4 * a.width));
  const paths = Object.keys(PATHS).filter(tone => withTone(tone).length);
  return [title, [
    { heading: 'Needs attention', rows: all.filter(one => one.isProblem) },
    { heading: 'Not shown', rows: gaps.map(title => ({ tone: 'warning', title })) },
    { heading: 'Busiest', rows: busiest.slice(0, 6) },
    { heading: 'Ended', rows: all.filter(one => !one.from && one.tone === 'ended') },
    { heading: 'Paths', rows: paths.map(tone => ({ tone, title: `${PATHS[tone]}: ${count(withTone(tone).length, 'link')}` })) },
  ]];
}

function draw() {
  if (!data) return;
  drawNetworks();
  drawLegend($('legend'), view);
  for (const name of ['services', 'hosts']) $(name).setAttribute('aria-pressed', view === name);
  const graph = (view === 'hosts' ? hostGraph : serviceGraph)(data, $('network').value);
  const all = [...graph.nodes.values(), ...graph.edges.values()];
  if (chosen === undefined) chosen = all.find(one => one.tone === 'denied' && location.hash.includes('denied'))?.id ?? null;
  const item = all.find(one => one.id === chosen), focused = document.activeElement;
  updateLayout(graph);
  drawScene(graph, item, highlighted(all, item));
  drawPanel($('panel'), ...panelContents(all, item));
  const replacesFocused = element => element.tagName === focused?.tagName && element.dataset.id === focused.dataset.id;
  [...document.querySelectorAll('[data-id]')].find(replacesFocused)?.focus({ preventScroll: true });
  aim();
}

/** Shows what `camera` says, or everything. */
function aim() {
  const box = $('scene').getBBox(), { width, height } = $('map').getBoundingClientRect();
  const k = Math.min(1.35, width / (box.width + 40), height / (box.height + 40));
  const now = camera ?? { k, x: width / 2 - k * (box.x + box.width / 2), y: height / 2 - k * (box.y + box.height / 2) };
  $('scene').setAttribute('transform', `translate(${now.x} ${now.y}) scale(${now.k})`);
  document.body.classList.toggle('far', now.k < MIN_DETAIL_SCALE);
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
  services: () => show('services'), hosts: () => show('hosts'), fit: () => { camera = layout = null; draw(); },
  larger: () => zoom(1.3), smaller: () => zoom(1 / 1.3),
  theme: () => document.documentElement.classList.toggle('dark'),
};
for (const [id, action] of Object.entries(actions)) $(id).onclick = action;
const keys = {
  1: actions.services, 2: actions.hosts, 0: actions.fit, t: actions.theme, '/': () => $('search').focus(),
  '+': actions.larger, '=': actions.larger, '-': actions.smaller,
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
$('panel').onclick = event => {
  const row = event.target.closest('button');
  if (row) choose(row.dataset.id);
};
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
