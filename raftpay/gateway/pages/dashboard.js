// Keeps the page up to date. Each source is asked in a loop of its own, so that a slow one holds up no other.

import { drawCharts, startCharts } from "./charts.js";
import { byId, clock, count, element, money, show, span, table, withCode, write } from "./elements.js";
import { Failure, ask, repeat, signIn, signOut } from "./gateway.js";
import { reopenAfterOutage, reopenIfWithoutAccounts, startLedger } from "./ledger.js";
import { drawNodes } from "./nodes.js";
import { explained } from "./records.js";
import { adviceOf, cutOffNodes, drawTester, harmOf, startTester } from "./tester.js";
import { drawTimeline } from "./timeline.js";

const PAUSE_S = 0.7;
const TOTALS_PAUSE_S = 3;
// The totals read every account, so a large ledger is asked less often: for at most this many accounts a second.
const TOTALS_ACCOUNTS_PER_S = 200_000;
// Older answers no longer count as the present, whether or not a request has failed yet.
const FRESH_S = 6;

// seen: the last answers about the cluster, with their time. failure: of the last attempt. testing: see tester.js.
const state = { seen: null, failure: null, testing: null, isUnbalanced: false, accounts: 0 };
const openedAt = Date.now();
const windowSeconds = () => Number(byId("window").value);

// The doctor needs some seconds to be sure of a partition, whereas the tester knows it at once.
function verdictOnCut(cluster, testing, time) {
  const alone = cutOffNodes(testing);
  const cut = alone.length ? `${new Intl.ListFormat("en-GB").format(alone)} ${alone.length > 1 ? "are" : "is"} cut off` : testing.cuts[0].join(" cannot reach ");
  if (cluster.takes_payments && !alone.includes(cluster.leader)) return ["warn", `${cut}, and ${cluster.leader} leads.`, `It takes payments. ${time}`];
  return ["bad", `${cut}, and no node leads a majority yet.`, `Payments wait for a leader. ${time}`];
}

// The tone, the sentence, and the line below it.
function verdict() {
  const { seen, failure, testing } = state;
  const isLate = Date.now() - (seen?.at ?? openedAt) > FRESH_S * 1000;
  if (failure || isLate) {
    const age = seen ? `What you see is from ${clock(seen.at / 1000)}.` : "";
    if (!failure) return ["unknown", "No recent answer from the gateway: the state of the cluster is unknown.", age];
    if (!failure.status) return ["unknown", "The gateway does not answer: the state of the cluster is unknown.", age];
    return ["unknown", failure.status >= 500 ? "The cluster does not answer." : "The gateway refuses.", `${age} ${failure.message}`];
  }
  if (!seen) return ["unknown", "Asking the cluster…", ""];
  const { cluster, diagnosis } = seen;
  const time = `As of ${clock(seen.at / 1000)}.`;
  if (cluster.id === null) return ["bad", "The cluster does not answer: the gateway reaches none of its nodes.", time];
  if (state.isUnbalanced) return ["loss", "The ledger does not balance.", `Stop payments, and run raftpay check. ${time}`];
  const isUnapplied = cluster.leader === null && cluster.nodes.some((node) => node.last_index > node.applied_index);
  const journal = isUnapplied ? "A node has yet to apply its journal, so the counts may be too low until there is a leader. " : "";
  const harm = harmOf(testing?.load);
  const isHarmed = harm?.lost || harm?.doubled;
  if (testing?.cuts.length && !diagnosis.findings.length && !isHarmed) return verdictOnCut(cluster, testing, time);
  if (cluster.is_standby && cluster.leader !== null) {
    return [diagnosis.findings.length || diagnosis.pending.length ? "warn" : "good", diagnosis.summary, `It is a standby, and takes no payments. ${time}`];
  }
  if (!cluster.takes_payments) return ["bad", diagnosis.summary, `It takes no payments. ${journal}${time}`];
  if (isHarmed) return ["loss", `The load's check has failed: ${count(harm.lost)} lost, ${count(harm.doubled)} doubled.`, time];
  const loss = diagnosis.findings.find((one) => one.condition === "loss_open");
  if (loss) return ["loss", diagnosis.summary, `${loss.effect} ${time}`];
  const critical = diagnosis.findings.find((one) => one.is_critical);
  if (critical) return ["warn", diagnosis.summary, `${critical.effect} ${time}`];
  const isBehind = cluster.nodes.some((node) => node.catch_up);
  const tone = diagnosis.findings.length || diagnosis.pending.length || isBehind ? "warn" : "good";
  // The doctor needs some seconds to be sure of a partition. This sign comes at once.
  const term = cluster.nodes.find((node) => node.name === cluster.leader)?.term;
  const stray = cluster.nodes.find((node) => node.term < term);
  if (tone === "good" && stray) return ["warn", `${stray.name} has not heard from the leader ${cluster.leader}.`, `It takes payments. ${time}`];
  return [tone, diagnosis.summary, `It takes payments. ${time}`];
}

// A finding keeps its element while it lasts, so that its explanation stays open and keeps the focus.
const findingCards = new Map();

function findingCard(key, finding, isPending) {
  const parts = findingCards.get(key) ?? {
    title: element("h3", {}),
    text: element("div", {}),
    reasons: element("ul", {}),
  };
  parts.card ??= element("article", {}, parts.title, parts.text, element("details", {}, element("summary", {}, "Why"), parts.reasons));
  findingCards.set(key, parts);
  const since = finding.since_s ? `since ${clock(finding.since_s)}` : "";
  show(parts.title, finding.title, " ", element("span", { class: "quiet" }, since));
  const advice = isPending ? "It may be a restart or an election." : adviceOf(finding, state.testing);
  show(parts.text, element("p", {}, ...withCode(`${finding.evidence} ${finding.effect}`)), element("p", { class: "quiet" }, ...withCode(advice)));
  show(parts.reasons, ...finding.explanation.map((line) => element("li", {}, line)));
  parts.reasons.parentNode.hidden = isPending || !finding.explanation.length;
  return parts.card;
}

function drawFindings({ findings, pending, notes }, isKnown) {
  const all = [...findings, ...pending];
  const keys = all.map((one, index) => `${index} ${one.node} ${one.condition}`);
  for (const key of findingCards.keys()) if (!keys.includes(key)) findingCards.delete(key);
  const cards = all.map((one, index) => findingCard(keys[index], one, pending.includes(one)));
  const list = byId("findings");
  if (cards.length !== list.children.length || cards.some((card, index) => card !== list.children[index])) list.replaceChildren(...cards);
  const lines = isKnown ? [all.length ? "" : "The doctor finds nothing wrong.", ...notes] : ["The doctor cannot be asked."];
  write(byId("doctor-notes"), lines.join(" "));
}

function drawRelays(endpoints = []) {
  const { whole, add } = table({ Endpoint: "text", State: "", "Events behind": "number", Lag: "number", Host: "text", Error: "text" });
  for (const one of endpoints) {
    const isWell = one.state === "ok";
    const word = element("span", { class: isWell ? "" : "bad" }, one.state);
    add([one.name, word, count(one.lag_events), span(one.lag_s), one.host, withCode(isWell ? "" : one.error)]);
  }
  byId("relays").hidden = !endpoints.length;
  show(byId("endpoints"), whole);
}

function draw() {
  const [tone, sentence, subline] = verdict();
  const isKnown = tone !== "unknown";
  byId("verdict").dataset.tone = tone;
  document.body.classList.toggle("stale", !isKnown);
  write(byId("sentence"), sentence);
  write(byId("subline"), subline);
  // The findings are far down, and only on one tab. The first is the most urgent.
  const findings = ["bad", "loss"].includes(tone) && !state.isUnbalanced ? state.seen.diagnosis.findings : [];
  const urgent = tone === "loss" ? findings.find((one) => one.condition === "loss_open") : findings[0];
  show(byId("advice"), ...(urgent ? withCode(adviceOf(urgent, state.testing)) : []));
  document.title = { good: "raftpay", warn: "Needs attention · raftpay", loss: "Needs attention · raftpay", bad: "No payments · raftpay", unknown: "No answer · raftpay" }[tone];
  drawTester(state.testing);
  drawTimeline(state.testing);
  drawNodes(state.seen, state.testing, isKnown);
  if (!state.seen) return;
  const { cluster, diagnosis, activity } = state.seen;
  drawFindings(diagnosis, isKnown);
  drawRelays(cluster.relays);
  drawCharts({ activity, names: cluster.nodes.map((node) => node.name), testing: state.testing, seconds: windowSeconds(), isKnown });
  if (cluster.id !== null) write(byId("cluster-id"), cluster.id);
  // The nodes count the whole ledger, which says nothing about the accounts of a limited token.
  for (const name of ["transfers", "holds"]) write(byId(name), count(cluster.caller_accounts ? null : cluster[name]));
  const noBackup = cluster.id === null ? "–" : "no backup";
  write(byId("backup"), cluster.backup_age_s === null ? noBackup : span(cluster.backup_age_s));
}

async function askCluster() {
  const isOut = () => Boolean(state.failure) || state.seen?.cluster.leader === null;
  const wasOut = isOut();
  try {
    const paths = ["v1/cluster", "v1/findings", `v1/activity?seconds=${windowSeconds()}`];
    const [cluster, diagnosis, activity] = await Promise.all(paths.map((path) => ask(path)));
    Object.assign(state, { seen: { cluster, diagnosis, activity, at: Date.now() }, failure: null });
  } catch (failure) {
    state.failure = failure;
  }
  if (wasOut && !isOut()) {
    reopenAfterOutage();
    for (const note of document.querySelectorAll(".outage")) write(note, "");
  }
  draw();
}

async function askTester() {
  // Without an answer the last one stays, and the verdict says how old it is.
  state.testing = await ask(`v1/tester?seconds=${windowSeconds()}`).catch(() => state.testing);
  draw();
}

// A sum that is too wide for its column may then break only after a comma.
const inGroups = (sum) => sum.split(/(?<=,)/).map((digits) => element("span", { class: "digits" }, digits));

async function askTotals() {
  try {
    // raftpay's own accounts have no currency, and no money.
    const isOwn = (line) => line.currency === "XXX" && [line.debits_posted, line.credits_posted, line.debits_pending, line.credits_pending].every((sum) => sum === "0");
    const items = (await ask("v1/trial-balance")).items.filter((line) => !isOwn(line));
    const accounts = items.reduce((sum, line) => sum + line.accounts, 0);
    if (accounts && accounts !== state.accounts) reopenIfWithoutAccounts();
    state.accounts = accounts;
    write(byId("accounts"), count(accounts));
    state.isUnbalanced = items.some((line) => !line.is_balanced);
    const { whole, add } = table({ Currency: "", Accounts: "number", Debits: "number", Credits: "number", Held: "number", Balanced: "number" });
    for (const line of items) {
      const sums = [line.debits_posted, line.credits_posted, line.debits_pending].map((sum) => inGroups(money(sum, line.decimals)));
      add([line.currency, count(line.accounts), ...sums, line.is_balanced ? "yes" : element("b", { class: "bad" }, "NO")]);
    }
    show(byId("totals"), items.length ? whole : element("p", { class: "quiet" }, "There are no accounts yet."));
    write(byId("totals-time"), `as of ${clock()}`);
  } catch (failure) {
    if (!(failure instanceof Failure)) throw failure;
    const why = failure.status === 403 ? "Your token may not see the totals." : `The totals are unknown. ${explained(failure)}`;
    show(byId("totals"), element("p", { class: "quiet" }, why));
    write(byId("totals-time"), "");
    write(byId("accounts"), count(null));
    return failure.status !== 403;
  }
  return true;
}

function startTheme() {
  const system = matchMedia("(prefers-color-scheme: dark)");
  const other = () => ((localStorage.getItem("raftpay-theme") ?? (system.matches ? "dark" : "light")) === "dark" ? "light" : "dark");
  const apply = () => {
    document.documentElement.style.colorScheme = localStorage.getItem("raftpay-theme") ?? "";
    write(byId("theme"), other() === "dark" ? "Dark" : "Light");
  };
  byId("theme").onclick = () => {
    localStorage.setItem("raftpay-theme", other());
    apply();
  };
  system.onchange = apply;
  apply();
}

startTheme();
const gateway = await ask("gateway.json").catch(() => ({ more_paths: [] }));
if (gateway.has_tokens) await signIn();
byId("sign-out").hidden = !gateway.has_tokens;
byId("sign-out").onclick = () => signOut();
document.querySelector("main").hidden = false;
if (gateway.more_paths.includes("/v1/tester")) {
  startTester(askTester);
  repeat(PAUSE_S, askTester);
}
repeat(PAUSE_S, askCluster);
repeat(() => Math.max(TOTALS_PAUSE_S, state.accounts / TOTALS_ACCOUNTS_PER_S), askTotals);
startCharts(draw);
startLedger();
// An answer ages even while no other arrives.
repeat(1, () => void (verdict()[0] === "unknown" && draw()));
document.addEventListener("visibilitychange", draw);
