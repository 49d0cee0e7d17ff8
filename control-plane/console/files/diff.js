// The difference of two lists of lines, as hunks with context.
//
// After a mismatch, the texts are aligned again at the nearest line that occurs once in each. That takes linear time, and
// is always correct, but not always the shortest difference.

const CONTEXT_LINES = 3;

// The position of each line, or -1 for a line that occurs several times.
function positions(lines) {
  const found = new Map();
  for (const [index, line] of lines.entries()) found.set(line, found.has(line) ? -1 : index);
  return found;
}

// The changes, each of which replaces old[from..to] with the lines `added`.
function changes(old, now) {
  const [inOld, inNow] = [positions(old), positions(now)];
  const nextMatch = (i, j) => {
    for (let ahead = 0; i + ahead < old.length || j + ahead < now.length; ahead++) {
      for (const line of [old[i + ahead], now[j + ahead]]) {
        const [x, y] = [inOld.get(line), inNow.get(line)];
        if (x >= i && y >= j && x - i <= ahead && y - j <= ahead) return [x, y];
      }
    }
    return [old.length, now.length];
  };

  const found = [];
  for (let i = 0, j = 0; i < old.length || j < now.length; ) {
    if (old[i] === now[j]) {
      [i, j] = [i + 1, j + 1];
      continue;
    }
    let [x, y] = nextMatch(i, j);
    while (x > i && y > j && old[x - 1] === now[y - 1]) [x, y] = [x - 1, y - 1];
    found.push({ from: i, to: x, added: now.slice(j, y) });
    [i, j] = [x, y];
  }
  return found;
}

// Each hunk has `start`, its line number in the old text, and `lines` as [sign, text].
export function hunks(old, now) {
  const found = [];
  const add = (sign, lines) => {
    for (const line of lines) found.at(-1).lines.push([sign, line]);
  };
  const all = changes(old, now);
  for (const [index, { from, to, added }] of all.entries()) {
    if (index === 0 || from - all[index - 1].to > 2 * CONTEXT_LINES) {
      const first = Math.max(0, from - CONTEXT_LINES);
      found.push({ start: first + 1, lines: [] });
      add(" ", old.slice(first, from));
    }
    add("-", old.slice(from, to));
    add("+", added);
    const next = all[index + 1]?.from ?? Infinity;
    add(" ", old.slice(to, next - to > 2 * CONTEXT_LINES ? to + CONTEXT_LINES : next));
  }
  return found;
}
