// What all views of the ledger are made of: links, tables that grow page by page, filters and downloads.

import { element, money, table } from "./elements.js";
import { Failure, ask, download, report } from "./gateway.js";

const PAGE = 50;
// A page can be empty before the end. After so many the reader decides whether to go on.
const EMPTY_PAGES_MAX = 20;

const given = (query) => Object.fromEntries(Object.entries(query).filter(([, value]) => value));
// In a time, the gateway would not know whether + is a blank or begins an offset.
export const withQuery = (path, query) => `${path}?${String(new URLSearchParams(given(query))).replaceAll("+", "%20")}`;
export const isDay = (text) => /^\d{4}-\d\d-\d\d$/.test(text);
// Whether the text has no time of day, zone or week. The gateway reads a day in many forms, such as 31.12.2026.
export const namesDay = (text) => !/[:+]|\d[t_w]\d|-w|\dz$|utc|\d{4}-\d\d-\d\d \d/i.test(text);
export const statusOf = ({ status, freeze_only }) => (freeze_only ? `${status} for ${freeze_only}` : status);
export const link = (kind, id, more = {}, text = id) => element("a", { href: `#${new URLSearchParams({ [kind]: id, ...given(more) })}` }, text);
export const quiet = (...text) => element("p", { class: "quiet" }, ...text);
export const badge = (text, tone = "") => element("span", { class: `badge ${tone}` }, text);
export const time = (timestamp) => timestamp.slice(0, 19).replace("T", " ");
export const amount = (minor, { decimals, currency }) => `${money(minor, decimals)} ${currency}`;
export const figures = (named) =>
  element("dl", { class: "figures" }, ...Object.entries(named).map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value))));
// Whether raftpay keeps this account or group for its audit log or its record of paid files (ledger/internal_accounts.py).
export const isInternal = (id, currency) => currency === "XXX" && /^raftpay( |:(files|runs|$))/.test(id);
// A browser resolves these in a path, however they are encoded.
export const fitsPath = (id) => ![".", ".."].includes(id);

export function pathOf(kind, id) {
  if (!fitsPath(id)) throw new Failure(400, "A browser cannot ask for this id: use the command line.");
  return `v1/${kind}/${encodeURIComponent(id)}`;
}

export function remarks({ reference, metadata }) {
  const pairs = Object.entries(metadata).map(([name, value]) => element("bdi", { class: "pair" }, `${name}=${value}`));
  return [element("bdi", {}, reference), ...pairs];
}

export function explained(failure) {
  if (!(failure instanceof Failure)) throw failure;
  if (failure.status && failure.isOutage) return "The cluster cannot answer at the moment.";
  return failure.status === 403 ? `Your token may not see this: ${failure.message}` : failure.message;
}

// null if there is no such thing.
export const tryAsk = (path) => ask(path).catch((failure) => (failure.status === 404 ? null : Promise.reject(failure)));

// A button that does one thing at a time, and says beside it why that failed.
export function action(label, act, attributes = {}) {
  const [button, note] = [element("button", { type: "button", ...attributes }, label), element("span", { class: "bad", role: "alert" })];
  button.onclick = async () => {
    if (button.ariaBusy === "true") return;
    button.ariaBusy = "true";
    try {
      await act(button);
      report(note, null);
    } catch (failure) {
      report(note, failure, explained(failure));
    }
    button.ariaBusy = "false";
  };
  return element("span", { class: "action" }, button, note);
}

const typedIn = (form) => given(Object.fromEntries([...new FormData(form)].map(([name, value]) => [name, value.trim()])));

// A button in a form of filters. fileOf: gives the path and the name for what the fields say at the time of the click.
export function saving(label, fileOf) {
  async function save({ form }) {
    if (!form.reportValidity()) return;
    const [path, name] = fileOf(typedIn(form));
    await download(path, name.replace(/[^\w.-]+/g, "_"));
  }
  return action(label, save, { class: "download" });
}

export async function nextPage(path, query, cursor) {
  let page = { next: cursor };
  let finality;
  for (let asked = 0; asked < EMPTY_PAGES_MAX; asked++) {
    page = await ask(withQuery(path, { limit: PAGE, ...query, cursor: page.next }));
    // Only the first page says whether the figures are final, and it may be an empty one.
    finality ??= { is_final: page.is_final, notice: page.notice };
    if (page.items.length || !page.next) break;
  }
  return { ...page, ...finality };
}

// A table that grows page by page; null if there is nothing. kind.complete: may replace the items of a page.
export async function listing(kind, path, query, first) {
  let page = first ?? (await nextPage(path, query));
  if (!page.items.length && !page.next) return null;
  const { whole, add } = table(kind.columns);
  const more = action("More", async () => take(await nextPage(path, query, page.next)));
  async function take(fresh) {
    ((await kind.complete?.(fresh.items)) ?? fresh.items).map(kind.cells).forEach(add);
    page = fresh;
    more.hidden = !page.next;
  }
  await take(page);
  return element("div", {}, whole, element("p", { class: "row" }, more));
}

export const field = (label, name, value, attributes) =>
  element("label", {}, label, element("input", { name, value: value ?? "", spellcheck: "false", autocapitalize: "off", ...attributes }));

export function byField(by) {
  const labels = { "": "Value date once a period is closed", booking: "Booking", value: "Value date" };
  const choice = element("select", { name: "by" }, ...Object.entries(labels).map(([value, label]) => new Option(label, value, by === value, by === value)));
  return element("label", {}, "Dated by", choice);
}

// The fields go into the address, so that every view can be sent to a colleague.
export function filters(kept, fields, ...beside) {
  const form = element("form", { class: "filters" }, ...fields, element("button", { class: "primary" }, "Show"), ...beside);
  form.onsubmit = (event) => {
    event.preventDefault();
    visit({ ...kept, ...typedIn(form) });
  };
  return form;
}

export function visit(asked) {
  history.pushState(null, "", `#${new URLSearchParams(asked)}`);
  dispatchEvent(new HashChangeEvent("hashchange"));
}

// Reads the ledger's calendar. The browser's own clock and zone decide no day.
export async function readCalendar() {
  const { closed_through } = await ask("v1/period");
  const { today, offset_minutes } = await ask("v1/clock");
  const [year, month] = today.split("-").map(Number);
  const day = (months, date) => new Date(Date.UTC(year, month - 1 + months, date)).toISOString().slice(0, 10);
  const offset = `${offset_minutes < 0 ? "-" : "+"}${new Date(Math.abs(offset_minutes) * 60_000).toISOString().slice(11, 16)}`;
  const lock = closed_through ? `The ledger is closed through ${closed_through}.` : "No period is closed.";
  const zone = `UTC${offset_minutes ? offset : ""}`;
  const summary = `${lock} Days end at midnight ${zone}.`;
  return {
    zone,
    // The first and the last day of the month so many before this one.
    month: (before) => ({ from: day(-before, 1), to: day(1 - before, 0) }),
    // Once a period is closed, days go by value date unless the reader has chosen. That gives the final figures, and the
    // open month begins with the balance at which the closed one ends.
    dating(by, ...bounds) {
      const named = bounds.filter(Boolean);
      return { by: by || (closed_through && named.length && named.every(namesDay) ? "value" : "booking"), zone: "ledger" };
    },
    // Says whether the first page of a statement or of sums is final.
    note({ is_final, notice }) {
      if (is_final) return quiet(badge("Final", "good"), ` By value date. ${summary}`);
      if (!notice) return quiet(summary);
      const sentence = notice.replace(/^Not final: (.)/, (_, first) => first.toUpperCase());
      return quiet(badge("Not final", "warn"), ` ${sentence} ${sentence.includes("midnight") ? lock : summary}`);
    },
  };
}
