// The nodes, as a picture and as a list, grouped by zone. Each has a colour, which the charts use too.

import { byId, count, element, shape, show, write } from "./elements.js";
import { nodeButtons } from "./tester.js";

const MIDDLE = 210;
const RADIUS = 27;
const CROWN = "M-11 0-13-13-6-7 0-16 6-7 13-13 11 0z";

export const colourOf = (index) => `colour-${index % 5}`;

// kind: leader, follower (or candidate), down, or unknown.
function describe(name, colour, seen, testing, isKnown) {
  const node = seen?.cluster.nodes.find((one) => one.name === name);
  const process = testing?.nodes.find((one) => one.name === name);
  const finding = seen?.diagnosis.findings.find((one) => one.node === name);
  const cutTo = (testing?.cuts ?? []).filter(([sender]) => sender === name).map(([, receiver]) => receiver);
  const cut = cutTo.length ? `cannot reach ${cutTo.join(", ")}` : "";
  const about = { name, colour, zone: node?.zone ?? "", process, cutTo, details: [cut, process?.sickness].filter(Boolean) };
  if (!isKnown || !node) return { ...about, kind: "unknown", role: "unknown" };
  const down = { ...about, kind: "down", details: node.is_spare ? ["spare", ...about.details] : about.details };
  if (process && process.state !== "running") return { ...down, role: process.state };
  if (node.role === "unreachable") return { ...down, role: "no answer" };
  // One that is cut off may still believe that it leads.
  const leads = name === seen.cluster.leader;
  const counted = node.is_voter ? node.role : node.is_spare ? "spare" : "learner";
  const role = node.role === "leader" && !leads ? "leader, not serving" : counted;
  const details = [`term ${node.term}`, `log ${count(node.last_index)}`, `lag ${count(node.lag)}`, ...about.details];
  return { ...about, kind: leads ? "leader" : "follower", role, details, term: node.term, cause: finding?.cause ?? (node.catch_up && "catching up") };
}

function placeOf(index, all) {
  const angle = (2 * Math.PI * index) / all;
  // An odd number of nodes reaches further up than down.
  const low = all % 2 ? Math.cos(Math.PI / all) : 1;
  const height = 128 / (1 + low);
  return { x: MIDDLE + (all > 3 ? 102 : 112) * Math.sin(angle), y: 52 + height * (1 - Math.cos(angle)) };
}

const causeInShort = (cause = "") => (cause.length > 11 || cause === "unknown" ? "see findings" : cause.replace("_", " "));

function drawRing(nodes) {
  const places = nodes.map((_, index) => placeOf(index, nodes.length));
  const links = nodes.flatMap((one, first) => nodes.slice(0, first).map((other, second) => {
    const kinds = [one.kind, other.kind];
    const isCut = one.cutTo.includes(other.name) || other.cutTo.includes(one.name);
    const kind = isCut ? "cut blocked" : kinds.includes("down") ? "cut" : kinds.includes("leader") ? "led" : "";
    const colour = (one.kind === "leader" ? one : other).colour;
    const [from, to] = [places[first], places[second]];
    return shape("line", { class: `link ${kind} ${colour}`, x1: from.x, y1: from.y, x2: to.x, y2: to.y });
  }));
  const discs = nodes.map((node, index) => {
    const { x, y } = places[index];
    const side = x < MIDDLE - 1 ? -1 : 1;
    const label = { x: side * (RADIUS + 13), "text-anchor": side < 0 ? "end" : "start" };
    // In a crowded ring, the top node's labels make room for its neighbour's crown.
    if (index === 0 && nodes.length > 3) label.transform = "translate(0 -22)";
    return shape(
      "g", { class: `node ${node.kind} ${node.colour}`, transform: `translate(${x} ${y})` },
      shape("circle", { class: "halo", r: RADIUS + 7 }),
      shape("circle", { class: "disc", r: RADIUS }),
      shape("path", { class: "crown", d: CROWN, transform: `translate(0 ${-RADIUS - 4})` }),
      shape("text", { class: "name", y: 6 }, node.name.length > 5 ? `…${node.name.slice(-4)}` : node.name),
      shape("text", { class: "role", y: node.cause ? -3 : 5, ...label }, node.role.split(",")[0]),
      shape("text", { class: "cause", y: 13, ...label }, causeInShort(node.cause)),
      shape("text", { class: "zone", y: node.cause ? -18 : -10, ...label }, node.zone.length > 11 ? `${node.zone.slice(0, 10)}…` : node.zone),
    );
  });
  const terms = nodes.map((node) => node.term).filter(Boolean);
  write(byId("term"), terms.length ? `term ${Math.max(...terms)}` : "");
  show(byId("ring"), ...links, ...discs);
}

// By name. They last, so that a button keeps the focus.
const rows = new Map();

function rowOf(name) {
  if (!rows.has(name)) {
    const [role, details, buttons] = [element("span", { class: "role" }), element("span", { class: "quiet" }), nodeButtons(name)];
    const whole = element("li", { "data-node": name }, element("p", { class: "live" }, element("b", {}, name), role, details), buttons.whole);
    rows.set(name, { whole, role, details, buttons });
  }
  return rows.get(name);
}

const headings = new Map();

function headingOf(zone, nodes) {
  if (!headings.has(zone)) headings.set(zone, element("li", {}, element("h3", {}, zone || "no zone"), element("span", { class: "quiet" })));
  const heading = headings.get(zone);
  const up = nodes.filter((node) => node.kind !== "down").length;
  heading.className = up ? "zone" : "zone down";
  write(heading.lastChild, nodes.some((node) => node.kind === "unknown") ? "" : `${up} of ${nodes.length} up`);
  return heading;
}

export function drawNodes(seen, testing, isKnown) {
  const names = (seen?.cluster.nodes ?? testing?.nodes ?? []).map((node) => node.name);
  const nodes = names.map((name, index) => describe(name, colourOf(index), seen, testing, isKnown));
  const zones = [...new Set(nodes.map((node) => node.zone))].map((zone) => [zone, nodes.filter((node) => node.zone === zone)]);
  drawRing(zones.flatMap(([, members]) => members));
  const hasZones = nodes.some((node) => node.zone);
  const shown = zones.flatMap(([zone, members]) => [...(hasZones ? [headingOf(zone, members)] : []), ...members.map((node) => rowOf(node.name).whole)]);
  const list = byId("node-list");
  if (shown.length !== list.children.length || shown.some((row, index) => row !== list.children[index])) list.replaceChildren(...shown);
  const answers = (node) => ["leader", "follower"].includes(node.kind);
  const areAllWell = nodes.every((node) => answers(node) && !node.cause);
  nodes.forEach((node) => {
    const row = rowOf(node.name);
    row.whole.className = `${node.kind} ${node.colour}`;
    write(row.role, node.role);
    write(row.details, node.details.join(" · "));
    row.details.title = row.details.textContent;
    row.buttons.update(node.process, { answers: answers(node), areAllWell });
  });
}
