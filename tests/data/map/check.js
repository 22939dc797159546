// Runs in the page of `weave map` (tests/tests/inspect.rs), and judges it by what the browser has laid out.

const visible = (selector, parent = document) => [...parent.querySelectorAll(selector)].filter(one => one.getBoundingClientRect().width);
const nameOf = element => element.getAttribute('aria-label') ?? element.textContent;
const textsOf = element => visible('text', element).map(text => text.textContent);

function* geometryFaults() {
  const shapes = visible('.node, .label, .group text').map(element => ({ element, box: element.getBoundingClientRect() }));
  for (const [i, { element, box }] of shapes.entries()) {
    for (const { element: other, box: { left, right, top, bottom } } of shapes.slice(0, i)) {
      if (box.left < right && left < box.right && box.top < bottom && top < box.bottom) yield `${nameOf(element)} covers ${nameOf(other)}`;
    }
    const border = element.querySelector('rect')?.getBoundingClientRect() ?? box;
    if (box.width > border.width + 1) yield `the text of ${nameOf(element)} leaves its box`;
  }
  for (const line of document.querySelectorAll('.edge .line')) {
    const edge = line.parentNode, matrix = line.getScreenCTM();
    const points = Array.from({ length: line.getTotalLength() / 6 }, (_, i) => line.getPointAtLength(6 * i).matrixTransform(matrix));
    // The ID of an edge is also that of its label, and contains those of its ends.
    for (const { element, box } of shapes.filter(shape => !edge.dataset.id.includes(shape.element.dataset.id))) {
      const isInside = ({ x, y }) => x > box.left && x < box.right && y > box.top && y < box.bottom;
      if (points.some(isInside)) yield `${nameOf(edge)} passes under ${nameOf(element)}`;
    }
  }
}

function* labelFaults(edges) {
  const labels = visible('.label').length;
  if (labels !== edges) yield `${labels} labels for ${edges} edges`;
  if (!visible('#legend span').length) yield 'no legend';
  const labelled = /port \d+|[\d.]+(\/tcp|\/udp|% of| (\w*B\/s|[µm]s|bytes|running|ended|hosts|containers))/g;
  for (const text of visible('.label text, .node .sub')) {
    if (/\b\d/.test(text.textContent.replace(labelled, ''))) yield `a number without a unit: ${text.textContent}`;
  }
}

function* endedFaults() {
  const nodes = visible('.node');
  function* expect(what, test, expected) {
    const found = nodes.filter(test).map(nameOf).sort().join(' ');
    if (found !== expected) yield `${what}: "${found}" instead of "${expected}"`;
  }
  // The first job is stopped, and the second is removed.
  const jobs = 'nextcloud/cron voting-app/seed';
  yield* expect('called ended', node => textsOf(node).includes('ended'), jobs);
  yield* expect('hatched', node => getComputedStyle(node.querySelector('rect')).fill.includes('hatch'), jobs);
  yield* expect('partly ended', node => /1 running.*1 ended/.test(textsOf(node).join()), 'voting-app/worker');
}

/** Draws both views of `projects`, and replaces the page with the faults. */
function check(projects) {
  data = projects;
  show('services');
  const faults = [...geometryFaults(), ...labelFaults(projects.flows.length), ...endedFaults()];
  show('hosts');
  faults.push(...geometryFaults(), ...labelFaults(3));
  document.body.textContent = [`Found ${faults.length} faults`, ...faults].join('\n');
}
