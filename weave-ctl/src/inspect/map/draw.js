// Elements of the map, the legend and the panel. Names come from other hosts, so they only ever become text nodes.

const MAX_ROWS = 100;
const LEGENDS = {
  services: [
    ['box running', 'running'], ['box ended', 'ended'], ['line busy', 'client → server: port and traffic'],
    ['line idle', 'idle'], ['line ended', 'ended'], ['line denied', 'denied'], ['line audit', 'audit: would be denied'],
  ],
  hosts: ['bypass', 'sleeve', 'relayed', 'down'].map(path => [`line ${path}`, PATHS[path]]),
};
const ruler = document.createElement('canvas').getContext('2d');
const fontFamily = getComputedStyle(document.body).fontFamily;

function make(parent, tag, attributes = {}, text) {
  const element = document.createElementNS(parent.namespaceURI, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  if (text !== undefined) element.textContent = text;
  return parent.appendChild(element);
}
const drawBox = (parent, { x, y, w, h }, rx) => make(parent, 'rect', { x, y, width: w, height: h, rx });

function textWidth(text, { size, weight }) {
  ruler.textRendering = 'geometricPrecision';
  ruler.font = `${weight} ${size}px ${fontFamily}`;
  return ruler.measureText(text).width;
}

/** Draws text no wider than `room`. A long one shrinks a little, and then loses its middle, since names often differ at the end. */
function drawText(parent, text, { room, size, weight = 400, ...attributes }) {
  size *= Math.max(.72, Math.min(1, (room - 1) / textWidth(text, { size, weight })));
  let shown = text;
  for (let kept = Math.min(20, text.length >> 1); kept && textWidth(shown, { size, weight }) > room; kept--) {
    shown = `${text.slice(0, kept)}…${text.slice(-kept)}`;
  }
  make(parent, 'text', { ...attributes, 'font-size': size, 'font-weight': weight }, shown);
}

/** Returns the room for a frame's title. It ignores the font, so that edges take the same routes in every browser. */
function titleBox(frame) {
  const w = Math.min(10 * frame.name.length + CELL, frame.w - 2 * GROUP.padding);
  return { x: frame.x + GROUP.padding, y: frame.y + 10, w, h: 24 };
}

function drawFrame(parent, frame) {
  const element = make(parent, 'g', { class: frame.isOutside ? 'group outside' : 'group' }), title = titleBox(frame);
  drawBox(element, frame, 14);
  drawText(element, frame.name, { x: title.x, y: title.y + 19, room: title.w, size: 17, weight: 650 });
}

function drawNode(element, node, box) {
  const lines = node.lines.slice(0, 2), x = box.x + 10, y = box.y + (lines.length > 1 ? 20 : 26), room = box.w - 20;
  const indent = node.isOutside || node.tone === 'ended' ? 0 : 12;
  drawBox(element, box, 9);
  make(element, 'title', {}, [node.title, ...node.lines].join('\n'));
  drawText(element, node.name, { class: 'name distant', x, y: box.y + 39, room, size: 26, weight: 600 });
  drawText(element, node.name, { class: 'name detail', x, y, room, size: 15, weight: 600 });
  if (indent) make(element, 'circle', { class: 'detail', cx: x + 4, cy: y + 13, r: 3.5 });
  lines.forEach((line, i) => drawText(element, line, { class: 'sub detail', x: x + indent, y: y + 17 + 15 * i, room: room - indent, size: 12 }));
}

/** Returns the point on the way from `a` to `b` at `length` from `a`, but at most halfway, as SVG coordinates. */
function towards(a, b, length) {
  const part = Math.min(.5, length / distance(a, b));
  return `${a.x + part * (b.x - a.x)} ${a.y + part * (b.y - a.y)}`;
}

function drawEdge(element, edge, points) {
  const [before, end] = points.slice(-2);
  const corners = points.slice(1, -1).map((at, i) => `L${towards(at, points[i], CELL)}Q${at.x} ${at.y} ${towards(at, points[i + 2], CELL)}`);
  const d = `M${points[0].x} ${points[0].y}${corners.join('')}L${towards(end, before, edge.isLink ? 0 : 6)}`;
  make(element, 'path', { class: 'hit', d });
  make(element, 'path', { class: 'line', d, 'stroke-width': edge.width });
  const angle = Math.atan2(end.y - before.y, end.x - before.x) * 180 / Math.PI;
  if (!edge.isLink) make(element, 'path', { class: 'tip', d: 'M0 0l-10 5v-10z', transform: `translate(${end.x} ${end.y}) rotate(${angle})` });
}

function drawLabel(element, lines, box) {
  const { x, y } = centre(box), top = y + 11 - 7 * lines.length;
  drawBox(element, box, 7);
  lines.forEach((line, i) => drawText(element, line, { x, y: top + 14 * i, room: box.w - 6, size: 12, weight: i ? 400 : 600 }));
}

function drawLegend(legend, view) {
  legend.replaceChildren();
  for (const [sample, text] of LEGENDS[view]) make(legend, 'span', { class: sample }, text);
}

/** Fills the panel with sections of a `heading`, a `text` and `rows`. A row that is a node or an edge becomes a button. */
function drawPanel(panel, title, sections) {
  const drawSome = (items, drawOne) => {
    items.slice(0, MAX_ROWS).forEach(drawOne);
    if (items.length > MAX_ROWS) make(panel, 'p', {}, `and ${count(items.length - MAX_ROWS, 'more entry', 'more entries')}`);
  };
  const drawRow = row => {
    const element = make(panel, row.id ? 'button' : 'div', { class: `row ${row.tone ?? ''}` }, row.title);
    if (row.id) element.dataset.id = row.id;
    if (row.lines) make(element, 'small', {}, row.summary ?? row.lines.join(' · '));
  };
  panel.replaceChildren();
  make(panel, 'h2', {}, title);
  drawSome(sections, ({ heading, text, rows = [] }) => {
    if (heading && (text || rows.length)) make(panel, 'h3', {}, heading);
    if (text) make(panel, 'p', {}, text);
    drawSome(rows, drawRow);
  });
}
