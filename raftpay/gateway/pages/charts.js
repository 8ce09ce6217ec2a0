// Rate and latency over time: the leaders' samples, and where a tester runs a load, what its payers saw.

import { byId, count, element, shape, show, span, timeOfDay, write } from "./elements.js";
import { colourOf } from "./nodes.js";

const LEFT = 52;
const BOTTOM = 22;
const LABEL_ROW = 17;
const LABEL_ROWS = 2;
// In pixels, for the labels' bold 12px font. Too small a value cuts off a label at the right edge.
const LETTER_WIDTH = 7.6;
// A sample arrives up to a second after its end, and later while a node does not answer.
const RECENT_S = 4;

// By chart. Measuring at each drawing would make the browser lay the page out twice.
const sizes = new Map();

// draw: is called when a chart has another size.
export function startCharts(draw) {
  const observer = new ResizeObserver((entries) => {
    for (const { target } of entries) sizes.set(target, target.getBoundingClientRect());
    // Not at once, because the legends may change the size again.
    setTimeout(draw);
  });
  for (const id of ["rate", "latency"]) observer.observe(byId(id));
}

// The axes of one chart. ticks: the values with a grid line, the lowest first. scale: linear or logarithmic.
function frame(svg, { from_s, to_s }, { ticks, scale, words, top }) {
  const { width, height } = sizes.get(svg);
  const floor = height - BOTTOM;
  const [low, high] = [scale(ticks[0]), scale(ticks.at(-1))];
  const x = (time_s) => LEFT + (Math.max(0, time_s - from_s) / (to_s - from_s)) * (width - LEFT);
  const y = (value) => floor - (Math.max(0, scale(value) - low) / (high - low)) * (floor - top);
  const grid = ticks.flatMap((tick) => [
    shape("line", { class: "grid", x1: LEFT, x2: width, y1: y(tick), y2: y(tick) }),
    shape("text", { x: LEFT - 8, y: y(tick) + 4, "text-anchor": "end" }, words(tick)),
  ]);
  const step_s = (to_s - from_s) / (width < 500 ? 3 : 6);
  for (let time_s = Math.ceil(from_s / step_s) * step_s; x(time_s) < width - 26; time_s += step_s) {
    grid.push(shape("text", { x: x(time_s), y: height - 4, "text-anchor": "middle" }, timeOfDay(time_s)));
  }
  return { x, y, floor, width, grid };
}

// points: [time, value]. A value of null leaves a gap.
function line(axes, kind, points) {
  const steps = points.map(([time_s, value], index) => {
    if (value === null) return "";
    const place = `${axes.x(time_s).toFixed(1)} ${axes.y(value).toFixed(1)}`;
    return points[index - 1]?.[1] == null ? `M${place}h0.1` : `L${place}`;
  });
  return shape("path", { class: `line ${kind}`, d: steps.join("") });
}

// A sample is longer only if its node stood still. Drawn whole, it would show two leaders at once.
const withoutStall = (sample) => (sample.span_s > 2 ? { ...sample, time_s: sample.time_s - sample.span_s + 1, span_s: 1 } : sample);

// Consecutive samples of one leader.
function reigns(samples) {
  const found = [];
  for (const sample of samples) {
    const reign = found.findLast((one) => one[0].node === sample.node);
    if (reign && sample.time_s - sample.span_s - reign.at(-1).time_s < 0.5) reign.push(sample);
    else found.push([sample]);
  }
  return found;
}

// Later deeds get their labels first. One for which no row has room keeps only its line.
function marks(axes, deeds, hasLabels) {
  const freeUntil = Array(LABEL_ROWS).fill(axes.width + 6);
  return deeds.toReversed().flatMap(({ time_s, label }) => {
    const [x, length] = [axes.x(time_s), label.length * LETTER_WIDTH];
    const start = x + 5 + length > axes.width ? x - 5 - length : x + 5;
    const row = hasLabels ? freeUntil.findIndex((until) => Math.max(x, start + length) + 4 < until) : -1;
    const rule = shape("line", { class: "deed", x1: x, x2: x, y1: (row < 0 && hasLabels ? LABEL_ROWS : Math.max(0, row)) * LABEL_ROW + 2, y2: axes.floor }, shape("title", {}, label));
    if (row < 0) return [rule];
    freeUntil[row] = Math.min(x, start);
    const place = start < x ? { x: x - 5, "text-anchor": "end" } : { x: start };
    return [rule, shape("text", { class: "deed", y: row * LABEL_ROW + 12, ...place }, label)];
  });
}

const key = (kind, text) => element("span", { class: kind }, text);

function drawRate({ period, samples, beats, deeds, colour, top }) {
  const rateOf = (sample) => sample.events / sample.span_s;
  const most = Math.max(4, ...samples.map(rateOf), ...beats.map(([, per_s]) => per_s));
  const power = 10 ** Math.floor(Math.log10(most / 4));
  const step = power * [1, 2, 5, 10].find((times) => times * power * 4 >= most);
  const ticks = Array.from({ length: Math.ceil(most / step) + 1 }, (_, index) => index * step);
  const words = (tick) => (step >= 1000 && tick ? `${tick / 1000}k` : count(tick));
  const axes = frame(byId("rate"), period, { ticks, scale: (value) => value, words, top });
  const bars = samples.map((sample) => {
    const [left, right] = [axes.x(sample.time_s - sample.span_s), axes.x(sample.time_s)];
    // An idle leader leaves a thin strip.
    const height = Math.max(2, axes.floor - axes.y(rateOf(sample)));
    const width = right - left - (right - left > 4 ? 1.5 : 0);
    return shape("rect", { class: `bar ${colour(sample.node)}`, x: left, y: axes.floor - height, width, height, rx: 1.5 });
  });
  const payers = line(axes, "payers", beats.map(([time_s, per_s]) => [time_s, per_s]));
  byId("rate").replaceChildren(...axes.grid, ...bars, payers, ...marks(axes, deeds, true));
  const leaders = [...new Set(samples.map((sample) => sample.node))].sort();
  show(byId("rate-legend"), ...leaders.map((name) => key(`box ${colour(name)}`, `${name} led`)), beats.length ? key("payers", "as payers saw it") : "");
}

function drawLatency({ period, samples, beats, deeds, colour }) {
  const times = [...samples.flatMap((one) => [one.commit_s, one.commit_max_s]), ...beats.map(([, , wait_s]) => wait_s)].filter(Boolean);
  const low = Math.max(-4, Math.floor(Math.log10(Math.min(0.001, ...times))));
  const high = Math.ceil(Math.log10(Math.max(0.1, ...times)));
  const ticks = Array.from({ length: high - low + 1 }, (_, index) => 10 ** (low + index));
  const axes = frame(byId("latency"), period, { ticks, scale: Math.log10, words: span, top: 8 });
  const lines = reigns(samples).flatMap((reign) => ["commit_max_s", "commit_s"].map((field) =>
    line(axes, `${field === "commit_s" ? "typical" : "longest"} ${colour(reign[0].node)}`, reign.map((one) => [one.time_s - one.span_s / 2, one[field]]))));
  const payers = line(axes, "payers", beats.map(([time_s, , wait_s]) => [time_s, wait_s]));
  byId("latency").replaceChildren(...axes.grid, ...lines, payers, ...marks(axes, deeds, false));
  show(byId("latency-legend"), key("typical", "typical commit"), key("longest", "longest"), beats.length ? key("payers", "payers' longest wait") : "");
}

export function drawCharts({ activity, names, testing, seconds, isKnown }) {
  if (!sizes.get(byId("rate"))?.width) return;
  const allDeeds = testing?.deeds ?? [];
  const allBeats = testing?.load?.beats ?? [];
  const to_s = Math.max(activity.time_s, allBeats.at(-1)?.[0] ?? 0, allDeeds.at(-1)?.time_s ?? 0);
  const from_s = to_s - seconds;
  const samples = activity.items.map(withoutStall).filter((sample) => sample.time_s > from_s).sort((a, b) => a.time_s - b.time_s);
  const shown = {
    period: { from_s, to_s },
    samples,
    beats: allBeats.filter(([time_s]) => time_s > from_s),
    deeds: allDeeds.filter((deed) => deed.time_s > from_s),
    colour: (name) => colourOf(names.indexOf(name)),
    top: testing ? LABEL_ROWS * LABEL_ROW + 6 : 8,
  };
  drawRate(shown);
  drawLatency(shown);
  const last = isKnown && samples.at(-1)?.time_s > activity.time_s - RECENT_S ? samples.at(-1) : null;
  write(byId("rate-now"), count(last && last.events / last.span_s));
  write(byId("latency-now"), last?.commit_s ? span(last.commit_s) : "–");
}
