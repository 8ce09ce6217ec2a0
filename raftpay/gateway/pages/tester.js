// The buttons and counts of a cluster of `raftpay up`. `testing` is the answer of GET /v1/tester.

import { byId, count, element, span, write } from "./elements.js";
import { ask, report } from "./gateway.js";

// The supervisor watches a starting node for a while, and takes one order after another.
const ORDER_TIMEOUT_S = 70;
// The reason why an order has failed is shown for at least this long.
const NOTE_S = 5;
let refresh;
let isLoadRunning = false;

// Not `disabled`, which would take the focus away.
const enable = (button, isEnabled) => button.setAttribute("aria-disabled", !isEnabled);

// orderOf: gives the path and the body at the time of the click, or nothing yet. note: says why the order failed.
function onClick(button, orderOf, note = byId("order-note")) {
  button.onclick = async (event) => {
    // The second click of a double click would undo the first, or kill the next leader.
    if (event.detail > 1 || button.ariaDisabled === "true" || button.ariaBusy === "true") return;
    const [path, body] = orderOf() ?? [];
    if (!path) return;
    button.ariaBusy = "true";
    report(note, null);
    await ask(path, { body, timeout_s: ORDER_TIMEOUT_S }).catch((failure) => {
      report(note, failure);
      Object.assign(note.dataset, { failedAt: Date.now(), action: body.action });
    });
    await refresh();
    button.ariaBusy = "false";
  };
  return button;
}

export function nodeButtons(node) {
  const note = element("p", { class: "bad", role: "alert" });
  // A wipe cannot be undone, so its button must be pressed a second time.
  let isWipeAsked = false;
  const wipeLabel = () => (isWipeAsked ? "Really wipe?" : "Wipe disk");
  function askForWipe(button, isAsked) {
    isWipeAsked = isAsked;
    label(button, wipeLabel());
  }
  function label(button, text) {
    button.ariaLabel = `${text} ${node}`;
    write(button, text);
  }
  function orderOf(button) {
    const { action } = button.dataset;
    if (action === "wipe") askForWipe(button, !isWipeAsked);
    return action === "wipe" && isWipeAsked ? null : ["v1/tester/node", { node, action }];
  }
  const make = () => {
    const button = element("button", { type: "button" });
    button.onblur = () => void (button.dataset.action === "wipe" && askForWipe(button, false));
    return onClick(button, () => orderOf(button), note);
  };
  const buttons = Array.from({ length: 10 }, make);
  const summary = element("summary", { "aria-label": `Faults of ${node}` }, "Faults");
  const whole = element("details", { class: "faults" }, summary, element("p", { class: "orders" }, ...buttons), note);
  let wasAlive = true;

  // A failed start is past once this node answers. Any other order may have failed because of another node.
  function update(process, { answers, areAllWell }) {
    whole.hidden = !process;
    if (!process) return;
    const isPast = note.dataset.action === "start" ? answers : areAllWell;
    if (isPast && Date.now() - note.dataset.failedAt > NOTE_S * 1000) report(note, null);
    const isAlive = ["running", "paused"].includes(process.state);
    // Show "Start" when the node dies, but let the tester fold the menu again.
    if (wasAlive && !isAlive) whole.open = true;
    wasAlive = isAlive;
    const offers = [
      isAlive ? ["kill", "Kill", true] : ["start", "Start", true],
      process.state === "paused" ? ["resume", "Resume", true] : ["pause", "Pause", isAlive],
      ["disk", "Slow disk", isAlive],
      ["cpu", "Slow CPU", isAlive],
      ["link", "Slow link", isAlive],
      ["cure", "Cure", Boolean(process.sickness)],
      ["cut", "Cut off", true],
      ["cut-in", "Cut incoming", true],
      ["cut-out", "Cut outgoing", true],
      ["wipe", wipeLabel(), true],
    ];
    offers.forEach(([action, text, isEnabled], index) => {
      const button = buttons[index];
      button.dataset.action = action;
      label(button, text);
      enable(button, isEnabled);
    });
  }
  return { whole, update };
}

function noteOf(load) {
  if (!load) return "The load pays 200 times a second in the test currency XTS. Its accounts and payments stay in this ledger. For a report to keep, run raftpay local load.";
  if (load.failure) return `The load has failed: ${load.failure}`;
  if (load.unchecked) return `The counts are from the last check: ${load.unchecked}.`;
  const refused = load.refused ? ` The ledger refused ${count(load.refused)}.` : "";
  const harm = harmOf(load);
  if (!load.is_running && harm) {
    const result = harm.lost || harm.doubled ? `${count(harm.lost)} were lost, and ${count(harm.doubled)} doubled` : "none was lost or doubled";
    return `The load has ended. Of ${count(load.count.judged)} payments checked, ${result}.${refused}`;
  }
  return `Every acknowledged payment of this load is looked up in the ledger, and the balances must add up.${refused}`;
}

// A payment that was altered is lost as it was made.
export const harmOf = (load) => load?.count && { lost: load.count.lost + load.count.altered, doubled: load.count.doubled };

// Under `raftpay up`, the state of the processes tells exactly how to bring the nodes back.
export function adviceOf(finding, testing) {
  const isMeant = (node) => (finding.condition === "node_down" ? node.name === finding.node : finding.cause === "no_quorum");
  const meant = (testing?.nodes ?? []).filter(isMeant);
  const missing = meant.filter((node) => node.state !== "running");
  if (meant.length && !missing.length) return "No process has to be started. Wait for a node that is still starting, or undo the faults on the tab Cluster.";
  const steps = missing.map(({ name, state }) => (state === "paused" ? `Resume ${name}, which is paused.` : `Start ${name}.`));
  return steps.length ? `${steps.join(" ")} The button is under the node's Faults, on the tab Cluster.` : finding.advice;
}

// The nodes that cannot reach any other, or that none can reach.
export function cutOffNodes({ nodes, cuts }) {
  const isAlone = (name, end) => cuts.filter((cut) => cut[end] === name).length === nodes.length - 1;
  return nodes.map((node) => node.name).filter((name) => isAlone(name, 0) || isAlone(name, 1));
}

export function drawTester(testing) {
  if (!testing) return;
  const { load } = testing;
  isLoadRunning = Boolean(load?.is_running);
  write(byId("load"), isLoadRunning ? "Stop load" : "Start load");
  enable(byId("heal"), testing.cuts.length > 0);
  write(byId("load-note"), noteOf(load));
  write(byId("acknowledged"), count(load?.acknowledged));
  write(byId("checked"), count(load?.count?.judged));
  write(byId("wait"), load?.acknowledged ? span(load.wait_max_s) : "–");
  const found = harmOf(load);
  for (const name of ["lost", "doubled"]) {
    write(byId(name), count(found?.[name]));
    byId(name).className = found?.[name] ? "bad" : found && !load.unchecked ? "good" : "";
  }
}

// askTester: fetches `testing` and draws the page.
export function startTester(askTester) {
  refresh = askTester;
  byId("tester").hidden = false;
  onClick(byId("load"), () => ["v1/tester/load", { is_running: !isLoadRunning }]);
  onClick(byId("kill-leader"), () => ["v1/tester/node", { node: "leader", action: "kill" }]);
  onClick(byId("cut-leader"), () => ["v1/tester/node", { node: "leader", action: "cut" }]);
  onClick(byId("heal"), () => ["v1/tester/node", { node: "", action: "heal" }]);
}
