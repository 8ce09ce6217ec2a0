// Chooses the view of the ledger by the address, such as #account=ID&from=DAY, and has the search.

import { balances } from "./balances.js";
import { byId, clock, element, money, write } from "./elements.js";
import { ownPrefix, report } from "./gateway.js";
import { TRANSFERS, declined, holds, payment } from "./payments.js";
import { amount, explained, fitsPath, isInternal, link, listing, pathOf, quiet, remarks, statusOf, tryAsk, visit } from "./records.js";
import { statement } from "./statement.js";

const ID = /^[!-~]{1,64}$/;
const REFERENCE_LENGTH_MAX = 140;
const KEPT_VIEWS_MAX = 10;
const NOTHING_FOUND = [
  "Nothing found. Ids, references and key=value must match exactly.",
  "A declined payment is found only by its id, and only if the refusal has used that id up. For a refused capture, search for its hold.",
  "The ledger keeps no reference of a declined payment. The program that sent it has the id and the reason, for example in its outbox.",
];

const ACCOUNTS = {
  columns: { Account: "id", Status: "", Reference: "text", Held: "number", Balance: "number" },
  cells: (one) => [link("account", one.id), statusOf(one), remarks(one), money(one.debits_pending, one.decimals), amount(one.balance, one)],
};

async function transaction(id) {
  const found = await tryAsk(pathOf("transactions", id));
  return found && listing(TRANSFERS, "", {}, { items: found.legs });
}

async function refusal(id) {
  const story = await tryAsk(`${pathOf("transfers", id)}/story`);
  return story?.declined && declined(story.declined);
}

// A limited token may ask only for prefixes within its own, and no account that it may see has another.
async function accountsBeginningWith(text) {
  const own = await ownPrefix();
  const [shorter, prefix] = text.length < own.length ? [text, own] : [own, text];
  return prefix.startsWith(shorter) ? listing(ACCOUNTS, "v1/accounts", { prefix }) : null;
}

// By their titles, the searches that this text can mean.
function searches(typed) {
  const text = typed.trim();
  const isId = ID.test(text);
  // Blanks at the ends may belong to a reference, or may have been copied by mistake.
  const exactOrTrimmed = async (find) => {
    if (typed === text || [...typed].length > REFERENCE_LENGTH_MAX) return find(text);
    return (await find(typed)) ?? find(text);
  };
  const by = (field) => ({
    [`Accounts with this ${field}`]: () => exactOrTrimmed(async (value) => listing(ACCOUNTS, "v1/accounts", { [field]: value, prefix: await ownPrefix() })),
    [`Transfers with this ${field}`]: () => exactOrTrimmed((value) => listing(TRANSFERS, "v1/transfers", { [field]: value, newest_first: true })),
  });
  return {
    ...(isId && {
      "Accounts that begin with it": () => accountsBeginningWith(text),
      "Transfer with this id": () => listing(TRANSFERS, "v1/transfers", { id: text }),
    }),
    ...(isId && fitsPath(text) && { "Transaction with this id": () => transaction(text), "Declined payment with this id": () => refusal(text) }),
    ...(text && [...text].length <= REFERENCE_LENGTH_MAX && by("reference")),
    ...(text.indexOf("=") > 0 && by("metadata")),
  };
}

// One request at a time: a browser has only six connections, and the live picture needs its own.
async function* search(text) {
  let isEmpty = true;
  const failed = new Map();
  for (const [title, find] of Object.entries(searches(text))) {
    try {
      const found = await find();
      if (found) yield element("div", {}, element("h3", {}, title), found);
      isEmpty &&= !found;
    } catch (failure) {
      if (!failure.status || failure.status >= 500) throw failure;
      failed.set(title, explained(failure));
    }
  }
  if (isEmpty && !failed.size) yield* NOTHING_FOUND.map((line) => quiet(line));
  for (const [title, why] of failed) yield quiet(`${title}: not searched. ${why}`);
}

async function* allAccounts() {
  const complete = (items) => items.filter((one) => !isInternal(one.id, one.currency));
  const prefix = await ownPrefix();
  if (prefix) yield quiet("Your token is limited to the accounts that begin with ", element("code", {}, prefix), ".");
  const list = await listing({ ...ACCOUNTS, complete }, "v1/accounts", { prefix });
  yield list?.querySelector("td, .action:not([hidden])") ? list : element("p", { class: "quiet no-accounts" }, "There are no accounts yet.");
}

// By its key in the address: a view's title with and without a value, and its parts.
const VIEWS = {
  account: ["Statement of ", "", statement],
  payment: ["Payment ", "", payment],
  search: ["Search for ", "", search],
  balances: ["Balances of ", "Balances", balances],
  holds: ["Open holds of ", "Open holds", holds],
  accounts: ["", "Accounts", allAccounts],
};

// By their entry in the browser's history: the latest views, as the reader left them, each with its time.
const keptViews = new Map();

// leftAddress: of the view that the reader comes from. Without it, the view is read afresh.
async function open({ takesFocus, leftAddress }) {
  const asked = Object.fromEntries(new URLSearchParams(location.hash.slice(1)));
  const key = Object.keys(VIEWS).find((one) => one in asked && VIEWS[one][asked[one] ? 0 : 1]);
  const [value, [titleWith, title, view]] = [asked[key] ?? "", VIEWS[key ?? "accounts"]];
  document.body.classList.toggle("ledger-only", Boolean(key));
  for (const tab of byId("tabs").children) tab.ariaCurrent = tab.hash.slice(1) === (key ?? "") ? "page" : null;
  byId("ledger-title").replaceChildren(value ? titleWith : title, element("bdi", {}, value));
  const kept = leftAddress && keptViews.get(history.state);
  write(byId("ledger-time"), kept ? kept.time : "asking…");
  // A body of its own, so that a late answer to an earlier question goes nowhere.
  const body = kept ? kept.body : element("div", { id: "ledger-body" });
  byId("ledger-body").replaceWith(body);
  if (takesFocus && key) byId("ledger-title").focus();
  if (kept) {
    body.querySelector("form")?.reset();
    return [...body.querySelectorAll("a")].find((one) => one.href === leftAddress)?.focus();
  }
  history.replaceState(Math.random(), "");
  try {
    for await (const part of view(value, asked)) {
      if (!body.isConnected) return;
      body.append(part);
    }
  } catch (failure) {
    report(body.appendChild(element("p", { class: failure.status === 403 ? "quiet" : "bad" })), failure, explained(failure));
  }
  if (!body.isConnected) return;
  const time = `as of ${clock()}`;
  write(byId("ledger-time"), time);
  if (!isCutShort()) keptViews.set(history.state, { body, time });
  if (keptViews.size > KEPT_VIEWS_MAX) keptViews.delete(keptViews.keys().next().value);
}

const isCutShort = () => Boolean(document.querySelector("#ledger-body > .outage"));

export function reopenAfterOutage() {
  if (isCutShort()) open({ takesFocus: false });
}

export function reopenIfWithoutAccounts() {
  if (document.querySelector("#ledger-body > .no-accounts")) open({ takesFocus: false });
}

export function startLedger() {
  const form = byId("search");
  form.hidden = byId("tabs").hidden = false;
  form.onsubmit = (event) => {
    event.preventDefault();
    const text = form.querySelector("input").value;
    visit(text.trim() ? { search: text } : { accounts: "" });
  };
  window.onhashchange = (event) => open({ takesFocus: true, leftAddress: event.oldURL });
  // A link to the present address causes no event of its own.
  for (const tab of byId("tabs").children) tab.onclick = () => void (tab.href === location.href && open({ takesFocus: false }));
  byId("refresh").onclick = () => open({ takesFocus: false });
  open({ takesFocus: Boolean(location.hash) });
}
