// Where the boxes are. Places depend on names and on who calls whom, never on traffic, so a live map holds still.

/** Distance between the grid lines that boxes and edges lie on. */
const CELL = 12;
const NODE = { w: 14 * CELL, h: 5 * CELL };
/** Distance between the boxes of a group. Rows leave room for a label. */
const STEP = { x: NODE.w + 2 * CELL, y: NODE.h + 6 * CELL };
const GROUP = { padding: 2 * CELL, title: 4 * CELL, gap: 2 * CELL };
/** Bounds the search for short edges, counted in boxes and edges that it measures. */
const LAYOUT_EFFORT = 300_000;

const snap = length => Math.round(length / CELL) * CELL;
const centre = box => ({ x: box.x + box.w / 2, y: box.y + box.h / 2 });
const around = (point, { w, h }) => ({ x: point.x - w / 2, y: point.y - h / 2, w, h });
const grown = (box, by) => around(centre(box), { w: box.w + 2 * by, h: box.h + 2 * by });
const overlap = (a, b) => a.x < b.x + b.w && b.x < a.x + a.w && a.y < b.y + b.h && b.y < a.y + a.h;
const distance = (a, b) => Math.abs(a.x - b.x) + Math.abs(a.y - b.y);
const chunks = (list, size) => Array.from({ length: Math.ceil(list.length / size) }, (_, i) => list.slice(i * size, (i + 1) * size));

/** Sorts nodes into layers, each client just above its servers. Calls that close a cycle do not count. */
function layers(nodes, edges) {
  const servers = new Map(nodes.map(node => [node, []])), heights = new Map(), result = [];
  for (const { from, to, tone } of edges) if (tone !== 'denied' && servers.has(to)) servers.get(from)?.push(to);
  const height = node => {
    if (!heights.has(node)) {
      heights.set(node, -1);
      heights.set(node, Math.max(-1, ...servers.get(node).map(height)) + 1);
    }
    return heights.get(node);
  };
  // Where all call each other, the result would otherwise be one long column.
  const highest = Math.ceil(Math.sqrt(nodes.length));
  for (const node of nodes) (result[Math.min(height(node), highest)] ??= []).push(node);
  return result.filter(Boolean).reverse();
}

/** Returns a namespace as rows of equal length, with `null` in empty places. */
function makeGroup(name, nodes, edges) {
  const longest = Math.max(4, Math.ceil(Math.sqrt(nodes.length)));
  const rows = layers(nodes, edges).flatMap(layer => chunks(layer, longest));
  const length = Math.max(...rows.map(row => row.length));
  return {
    name, rows: rows.map(row => Array.from({ length }, (_, i) => row[i] ?? null)),
    w: (length - 1) * STEP.x + NODE.w + 2 * GROUP.padding,
    h: (rows.length - 1) * STEP.y + NODE.h + GROUP.title + GROUP.padding,
  };
}

/** Puts groups on shelves no wider than `limit`, and stretches their frames to fill a rectangle. */
function shelve(groups, limit) {
  const widthOf = shelf => sum(shelf, group => group.w + GROUP.gap), shelves = [];
  for (const group of groups) {
    if (!shelves.length || widthOf(shelves.at(-1)) + group.w > limit) shelves.push([]);
    shelves.at(-1).push(group);
  }
  const layout = { boxes: new Map(), frames: [], w: Math.max(0, ...shelves.map(widthOf)), h: 0 };
  for (const shelf of shelves) {
    const h = Math.max(...shelf.map(group => group.h)), spare = (layout.w - widthOf(shelf)) / shelf.length;
    let x = 0;
    for (const group of shelf) {
      const left = snap(x + spare / 2) + GROUP.padding, top = layout.h + snap((h - group.h) / 2) + GROUP.title;
      layout.frames.push({ name: group.name, x, y: layout.h, w: group.w + spare, h });
      group.rows.forEach((row, j) => row.forEach((node, i) => {
        if (node) layout.boxes.set(node.id, { x: left + i * STEP.x, y: top + j * STEP.y, ...NODE });
      }));
      x += group.w + spare + GROUP.gap;
    }
    layout.h += h + GROUP.gap;
  }
  return layout;
}

/** Adds a column on the right for all that is not a container, each box level with the services that it talks to. */
function addOutside(layout, nodes, edges) {
  const level = node => {
    const peers = edges.filter(({ from, to }) => from === node || to === node).map(({ from, to }) => from === node ? to : from);
    return snap(sum(peers, peer => layout.boxes.get(peer.id)?.y ?? 0) / peers.length);
  };
  const wanted = nodes.map(node => [node, level(node)]).sort((a, b) => a[1] - b[1]);
  const x = layout.w + 3 * CELL, w = NODE.w + 2 * GROUP.padding, step = NODE.h + GROUP.padding;
  const h = Math.max(layout.h - GROUP.gap, GROUP.title + nodes.length * step);
  let top = GROUP.title;
  wanted.forEach(([node, wantedY], i) => {
    const y = Math.min(Math.max(top, wantedY), h - (nodes.length - i) * step);
    layout.boxes.set(node.id, { x: x + GROUP.padding, y, ...NODE });
    top = y + step;
  });
  layout.frames.push({ name: 'outside', isOutside: true, x, y: 0, w, h });
  Object.assign(layout, { w: x + w, h });
}

/** Swaps items within each list while that lowers `cost`, for at most `attempts` swaps. */
function improve(lists, cost, attempts) {
  let best = cost(), before;
  do {
    before = best;
    for (const list of lists) {
      const swap = (i, j) => [list[i], list[j]] = [list[j], list[i]];
      for (let i = 0; i < list.length; i++) {
        for (let j = 0; j < i && attempts-- > 0; j++) {
          swap(i, j);
          const found = cost();
          if (found < best) best = found; else swap(i, j);
        }
      }
    }
  } while (best < before);
}

/** Places services so that the map fills `screen`, and edges are short. */
function placeServices(graph, screen) {
  const nodes = [...graph.nodes.values()].sort((a, b) => byName(a.id, b.id)), edges = [...graph.edges.values()];
  const inside = nodes.filter(node => !node.isOutside), outside = nodes.filter(node => node.isOutside);
  const groups = unique(inside.map(node => node.group)).map(name => makeGroup(name, inside.filter(node => node.group === name), edges));
  const arrange = limit => {
    const layout = shelve(groups, limit);
    if (outside.length) addOutside(layout, outside, edges);
    return layout;
  };
  const shrinkage = layout => Math.max(layout.w / screen.width, layout.h / screen.height);
  const limits = Array.from({ length: 60 }, (_, i) => (i + 1) * STEP.x);
  const limit = limits.reduce((best, one) => shrinkage(arrange(one)) < shrinkage(arrange(best)) ? one : best);
  const cost = () => {
    const layout = arrange(limit);
    const length = ({ from, to }) => distance(layout.boxes.get(from.id), layout.boxes.get(to.id));
    // Large text matters more than short edges, and a tidy project more than the edges that leave it.
    return shrinkage(layout) ** 3 * sum(edges, edge => edge.from.group === edge.to.group ? length(edge) ** 2 / NODE.h : length(edge));
  };
  improve([...groups.flatMap(group => group.rows), groups], cost, LAYOUT_EFFORT / (nodes.length + edges.length));
  return arrange(limit);
}

/** Places hosts on an ellipse around the origin, which leaves the middle to the links. */
function placeHosts(graph) {
  const nodes = [...graph.nodes.values()].sort((a, b) => byName(a.name, b.name)), n = nodes.length, steps = 3600;
  const radius = { x: Math.max(n > 3 ? 540 : 260, n * 26), y: Math.max(n > 3 ? 400 : 200, n * 19) };
  const point = i => ({ x: radius.x * Math.sin(i * 2 * Math.PI / steps), y: -radius.y * Math.cos(i * 2 * Math.PI / steps) });
  // On a crowded ellipse, distances are measured in boxes, which are wider than high.
  const stride = (a, b) => n > 12 ? Math.max(Math.abs(a.x - b.x) / NODE.w, Math.abs(a.y - b.y) / NODE.h) : 1;
  const lengths = [0];
  for (let i = 1; i <= steps; i++) lengths.push(lengths[i - 1] + stride(point(i - 1), point(i)));
  const place = i => point(lengths.findIndex(length => length >= lengths[steps] * i / n));
  return { boxes: new Map(nodes.map((node, i) => [node.id, around(place(i), NODE)])), frames: [] };
}
