// Where edges and their labels are. A router's `route` returns the points of an edge, and the box of its label if there is room.

/** Labels have fixed sizes, so that changing figures move nothing. */
const FLOW_LABEL = { w: 70, h: 32 }, LINK_LABEL = { w: 132, h: 50 };
/** What a route avoids, each as the length of the detour that it is worth, in cells. */
const COST = { turn: 5, offCentre: .6, nearBox: 1.5, frame: 1, edge: 9, label: 60 };
/** Directions, clockwise. */
const RIGHT = 0, DOWN = 1, UP = 3;

/** Priority queue for small priorities, which it rounds. */
class Queue {
  buckets = [];
  lowest = Infinity;

  push(item, priority) {
    const index = Math.round(2 * priority);
    (this.buckets[index] ??= []).push(item);
    this.lowest = Math.min(this.lowest, index);
  }

  pop() {
    while (this.lowest < this.buckets.length && !this.buckets[this.lowest]?.length) this.lowest++;
    return this.buckets[this.lowest]?.pop();
  }
}

/** Leads edges along grid lines: around boxes and titles, and where possible around earlier edges and labels. */
class GridRouter {
  static MARGIN = 5 * CELL;

  constructor({ boxes, frames, w, h }, titles) {
    const { MARGIN } = GridRouter;
    this.boxes = boxes;
    this.taken = [...boxes.values(), ...titles];
    this.columns = (w + 2 * MARGIN) / CELL + 1;
    // The difference between neighbouring cells, for each direction.
    this.moves = [1, this.columns, -1, -this.columns];
    this.costs = new Float32Array(this.columns * ((h + 2 * MARGIN) / CELL + 1)).fill(Infinity);
    this.used = new Set();
    for (const cell of this.cells(grown({ x: 0, y: 0, w, h }, MARGIN - CELL))) this.costs[cell] = 1;
    for (const frame of frames) {
      this.charge(grown(frame, 4), COST.frame);
      this.charge(grown(frame, -4), -COST.frame);
    }
    for (const box of boxes.values()) this.charge(grown(box, CELL), COST.nearBox);
    for (const box of this.taken) this.charge(box, Infinity);
  }

  cell(x, y) {
    return (y + GridRouter.MARGIN) / CELL * this.columns + (x + GridRouter.MARGIN) / CELL;
  }

  point(cell) {
    return { x: cell % this.columns * CELL - GridRouter.MARGIN, y: Math.floor(cell / this.columns) * CELL - GridRouter.MARGIN };
  }

  /** Returns the cells in a box and on its border. */
  cells(box) {
    const found = [];
    for (let y = Math.ceil(box.y / CELL) * CELL; y <= box.y + box.h; y += CELL) {
      for (let x = Math.ceil(box.x / CELL) * CELL; x <= box.x + box.w; x += CELL) found.push(this.cell(x, y));
    }
    return found;
  }

  charge(box, cost) {
    for (const cell of this.cells(box)) this.costs[cell] += cost;
  }

  /** Returns the cells on a box's border where an edge may end, each with the direction that leads away. */
  anchors(box) {
    const across = { x: box.x + CELL, w: box.w - 2 * CELL, h: 0 }, down = { y: box.y + CELL, w: 0, h: box.h - 2 * CELL };
    const sides = [{ ...down, x: box.x + box.w }, { ...across, y: box.y + box.h }, { ...down, x: box.x }, { ...across, y: box.y }];
    return sides.flatMap((side, direction) => this.cells(side).map(cell => {
      return { cell, direction, cost: COST.offCentre * distance(this.point(cell), centre(side)) / CELL };
    }));
  }

  /** Returns the anchors at both ends of an edge, without those that would leave it too short for a label. */
  anchorsBetween(from, to) {
    const middleOf = (box, ...sides) => this.anchors(box).filter(anchor => sides.includes(anchor.direction) && anchor.cost <= 2 * COST.offCentre);
    if (from === to) return [middleOf(from, RIGHT), middleOf(to, DOWN)];
    const areSideBySide = from.y === to.y && distance(from, to) < NODE.w + FLOW_LABEL.w + 3 * CELL;
    return [from, to].map(box => areSideBySide ? middleOf(box, UP, DOWN) : this.anchors(box));
  }

  /** Returns the cells of a cheap way between two boxes (A*). There is always one, as the layout leaves a lane around each box. */
  search(from, to) {
    const [starts, ends] = this.anchorsBetween(from, to);
    const endCosts = new Map(ends.map(anchor => [anchor.cell, anchor.cost])), queue = new Queue(), seen = new Set();
    // On a large map, overestimating the remaining way trades the best route for speed.
    const haste = this.boxes.size > 40 ? 2.5 : 1;
    const add = step => {
      const point = this.point(step.cell);
      queue.push(step, step.cost + haste * distance(point, nearestIn(to, point)) / CELL);
    };
    starts.forEach(add);
    let step;
    while (!endCosts.has((step = queue.pop()).cell)) {
      const state = 4 * step.cell + step.direction;
      if (seen.has(state)) continue;
      seen.add(state);
      for (const turn of [1, 3, 0]) {
        const direction = (step.direction + turn) % 4, cell = step.cell + this.moves[direction];
        const cost = step.cost + (endCosts.get(cell) ?? this.costs[cell]) + (turn ? COST.turn : 0);
        if (cost < Infinity) add({ cell, direction, cost, previous: step });
      }
    }
    const cells = [];
    for (; step; step = step.previous) cells.unshift(step.cell);
    return cells;
  }

  route(edge) {
    const cells = this.search(this.boxes.get(edge.from.id), this.boxes.get(edge.to.id));
    const points = cells.map(cell => this.point(cell));
    const spots = freeSpots(points, FLOW_LABEL, this.taken);
    const label = spots.find(spot => !this.cells(grown(spot, 3)).some(cell => this.used.has(cell))) ?? spots[0];
    if (label) {
      this.taken.push(label);
      this.charge(grown(label, 4), COST.label);
    }
    for (const cell of cells) {
      if (!this.used.has(cell)) this.costs[cell] += COST.edge;
      this.used.add(cell);
    }
    const isCorner = (_, i) => cells[i] - cells[i - 1] !== cells[i + 1] - cells[i];
    return { points: points.filter(isCorner), label };
  }
}

/** Leads links through the middle of the hosts' ellipse. */
class RingRouter {
  constructor({ boxes }) {
    this.boxes = boxes;
    this.taken = [...boxes.values()];
  }

  route(edge) {
    // Among many hosts, a link bends to the middle, away from the others.
    const isBent = this.boxes.size > FEW_HOSTS, steps = 20;
    const [a, b] = [edge.from, edge.to].map(node => this.boxes.get(node.id)).map(box => isBent ? nearestIn(box, { x: 0, y: 0 }) : centre(box));
    const points = Array.from({ length: steps + 1 }, (_, i) => {
      const t = i / steps, pull = isBent ? 1 - 1.2 * t * (1 - t) : 1;
      return { x: (a.x + t * (b.x - a.x)) * pull, y: (a.y + t * (b.y - a.y)) * pull };
    });
    // Links between opposite hosts cross at the origin, where a label could belong to any of them.
    const crossings = this.boxes.size > 3 ? [around({ x: 0, y: 0 }, LINK_LABEL)] : [];
    const [label] = edge.isQuiet ? [] : freeSpots(points, LINK_LABEL, [...this.taken, ...crossings]);
    if (label) this.taken.push(label);
    return { points, label };
  }
}

function nearestIn(box, { x, y }) {
  return { x: Math.min(Math.max(x, box.x), box.x + box.w), y: Math.min(Math.max(y, box.y), box.y + box.h) };
}

/** Returns the places along an edge where a label covers neither the arrowhead nor what is `taken`, the middle first. */
function freeSpots(points, size, taken) {
  const middle = points[points.length >> 1], arrowhead = around(points.at(-1), { w: CELL, h: CELL });
  const isFree = spot => !overlap(spot, arrowhead) && !taken.some(box => overlap(spot, box));
  const sorted = [...points].sort((a, b) => distance(a, middle) - distance(b, middle));
  return sorted.map(point => around(point, size)).filter(spot => isFree(grown(spot, 4)));
}
