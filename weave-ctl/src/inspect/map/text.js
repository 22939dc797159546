// Words and figures. Every number gets a unit.

const count = (n, one, many = `${one}s`) => `${n.toLocaleString('en')} ${n === 1 ? one : many}`;
const sum = (list, value) => list.reduce((total, one) => total + value(one), 0);
const unique = list => [...new Set(list)];
const byName = (a, b) => a.localeCompare(b, 'en', { numeric: true });
const latency = micros => micros < 1000 ? `${micros} µs` : `${(micros / 1000).toFixed(1)} ms`;
/** Names a single item, and counts several. */
const nameOrCount = (names, ...words) => names.length === 1 ? names[0] : count(names.length, ...words);

function rate(bytesPerSecond) {
  if (!bytesPerSecond) return 'idle';
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytesPerSecond, 1)) / 10));
  const value = bytesPerSecond / 1024 ** power;
  return `${value.toFixed(power && value < 10 ? 1 : 0)} ${['B', 'KiB', 'MiB', 'GiB', 'TiB'][power]}/s`;
}
