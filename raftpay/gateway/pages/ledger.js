// The search and the statements. The address says what is shown: #search=TEXT or #account=ID.

import { byId, clock, element, money, table, write } from "./elements.js";
import { Failure, ask } from "./gateway.js";

const PAGE = 20;
// A page can be empty before the end. After so many the reader decides whether to go on.
const EMPTY_PAGES_MAX = 20;
const ID = /^[!-~]{1,64}$/;
const REFERENCE_LENGTH_MAX = 140;

const link = (kind, text) => element("a", { href: `#${new URLSearchParams({ [kind]: text })}` }, text);
const quiet = (...text) => element("p", { class: "quiet" }, ...text);
const time = (timestamp) => timestamp.slice(0, 19).replace("T", " ");
const amount = (minor, { decimals, currency }) => `${money(minor, decimals)} ${currency}`;
// A browser resolves these in a path, however they are encoded.
const fitsPath = (id) => ![".", ".."].includes(id);

function remarks({ reference, metadata }) {
  const pairs = Object.entries(metadata).map(([name, value]) => element("bdi", { class: "pair" }, `${name}=${value}`));
  return [element("bdi", {}, reference), ...pairs];
}

function kindOf({ pending_status, flags }) {
  if (pending_status) return `hold, ${pending_status}`;
  const kinds = { post_pending: "post", void_pending: "void", reversal: "reversal" };
  return flags.map((flag) => kinds[flag]).find(Boolean) ?? "transfer";
}

const ACCOUNTS = {
  columns: { Account: "id", Status: "", Reference: "text", Held: "number", Balance: "number" },
  cells: (one) => [link("account", one.id), one.status, remarks(one), money(one.debits_pending, one.decimals), amount(one.balance, one)],
};
const TRANSFERS = {
  columns: { "Time (UTC)": "time", Id: "id", Kind: "", From: "id", To: "id", Reference: "text", Amount: "number" },
  cells: (one) => [time(one.time), one.id, kindOf(one), link("account", one.debit_account), link("account", one.credit_account), remarks(one), amount(one.amount, one)],
};
const LINES = {
  columns: { "Time (UTC)": "time", Id: "id", Counterparty: "id", Reference: "text", Amount: "number", Balance: "number" },
  cells: ({ transfer, direction, counterparty, balance }) => [
    time(transfer.time), link("search", transfer.id), link("account", counterparty), remarks(transfer),
    `${direction === "debit" ? "-" : "+"}${money(transfer.amount, transfer.decimals)}`, money(balance, transfer.decimals),
  ],
};

async function nextPage(path, query, cursor) {
  let page = { next: cursor };
  for (let asked = 0; asked < EMPTY_PAGES_MAX; asked++) {
    page = await ask(`${path}?${new URLSearchParams({ ...query, limit: PAGE, ...(page.next && { cursor: page.next }) })}`);
    if (page.items.length || !page.next) break;
  }
  return page;
}

function explained(failure) {
  if (!(failure instanceof Failure)) throw failure;
  return failure.status === 403 ? `Your token may not see this: ${failure.message}` : failure.message;
}

// A table that grows page by page; null if there is nothing.
async function listing(kind, path, query) {
  let page = await nextPage(path, query);
  if (!page.items.length && !page.next) return null;
  const { whole, add } = table(kind.columns);
  const [more, note] = [element("button", { type: "button" }, "More"), element("span", { class: "bad", role: "alert" })];
  const take = () => {
    page.items.map(kind.cells).forEach(add);
    more.hidden = !page.next;
  };
  more.onclick = async () => {
    if (more.ariaBusy === "true") return;
    more.ariaBusy = "true";
    try {
      page = await nextPage(path, query, page.next);
      write(note, "");
      take();
    } catch (failure) {
      write(note, explained(failure));
    }
    more.ariaBusy = "false";
  };
  take();
  return element("div", {}, whole, element("p", { class: "row" }, more, note));
}

async function transaction(id) {
  try {
    const { whole, add } = table(TRANSFERS.columns);
    (await ask(`v1/transactions/${encodeURIComponent(id)}`)).legs.map(TRANSFERS.cells).forEach(add);
    return whole;
  } catch (failure) {
    if (failure.status === 404) return null;
    throw failure;
  }
}

// By their titles, the searches that this text can mean.
function searches(text) {
  const isId = ID.test(text);
  const by = (field) => ({
    [`Accounts with this ${field}`]: () => listing(ACCOUNTS, "v1/accounts", { [field]: text }),
    [`Transfers with this ${field}`]: () => listing(TRANSFERS, "v1/transfers", { [field]: text, newest_first: true }),
  });
  return {
    ...(isId && {
      "Accounts that begin with it": () => listing(ACCOUNTS, "v1/accounts", { prefix: text }),
      "Transfer with this id": () => listing(TRANSFERS, "v1/transfers", { id: text }),
    }),
    ...(isId && fitsPath(text) && { "Transaction with this id": () => transaction(text) }),
    ...([...text].length <= REFERENCE_LENGTH_MAX && by("reference")),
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
  if (isEmpty && !failed.size) yield quiet("Nothing found. Ids, references and key=value must match exactly.");
  for (const [title, why] of failed) yield quiet(`${title}: not searched. ${why}`);
}

async function* statement(id) {
  if (!fitsPath(id)) throw new Failure(400, "A browser cannot ask for this id: use `raftpay statement`.");
  const path = `v1/accounts/${encodeURIComponent(id)}`;
  const account = await ask(path);
  const figures = {
    Balance: amount(account.balance, account),
    Held: amount(account.debits_pending, account),
    Available: account.available === null ? "no limit" : amount(account.available, account),
    Status: account.status,
  };
  yield element("dl", { class: "figures" }, ...Object.entries(figures).map(([name, value]) => element("div", {}, element("dt", {}, name), element("dd", {}, value))));
  yield element("p", { class: "text" }, ...remarks(account));
  yield (await listing(LINES, `${path}/statement`, { newest_first: true })) ?? quiet("No money has moved yet.");
}

async function* allAccounts() {
  yield (await listing(ACCOUNTS, "v1/accounts", {})) ?? quiet("There are no accounts yet.");
}

async function open({ takesFocus }) {
  const asked = new URLSearchParams(location.hash.slice(1));
  const [id, text] = [asked.get("account"), asked.get("search")];
  const [title, parts] = id ? ["Statement of ", statement(id)] : text ? ["Search for ", search(text)] : ["Accounts", allAccounts()];
  byId("ledger-title").replaceChildren(title, element("bdi", {}, id || text || ""));
  write(byId("ledger-time"), "asking…");
  // A body of its own, so that a late answer to an earlier question goes nowhere.
  const body = element("div", { id: "ledger-body" });
  byId("ledger-body").replaceWith(body);
  if (takesFocus) byId("ledger-title").focus();
  try {
    for await (const part of parts) {
      if (!body.isConnected) return;
      body.append(part);
    }
  } catch (failure) {
    body.append(element("p", { class: failure.status === 403 ? "quiet" : "bad" }, explained(failure)));
  }
  if (!body.isConnected) return;
  write(byId("ledger-time"), `as of ${clock()}`);
  if (takesFocus) byId("ledger").scrollIntoView();
}

export function startLedger() {
  const form = byId("search");
  form.hidden = false;
  form.onsubmit = (event) => {
    event.preventDefault();
    history.pushState(null, "", `#${new URLSearchParams({ search: form.querySelector("input").value.trim() })}`);
    open({ takesFocus: true });
  };
  window.onhashchange = () => open({ takesFocus: true });
  byId("refresh").onclick = () => open({ takesFocus: false });
  open({ takesFocus: Boolean(location.hash) });
}
