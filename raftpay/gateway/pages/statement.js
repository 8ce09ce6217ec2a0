// One account: how it stands, and its latest activity, or its statement and holds for a range of days.

import { element, money } from "./elements.js";
import { Failure, ask } from "./gateway.js";
import { OPEN_HOLDS, kindOf, marks, withClosings } from "./payments.js";
import { amount, byField, field, figures, filters, isDay, link, listing, nextPage, pathOf, quiet, readCalendar, remarks, saving, statusOf, time, withQuery } from "./records.js";

const LINES = {
  columns: { "Booked (UTC)": "time", Id: "id", Counterparty: "id", Reference: "text", "Value date": "time", Amount: "number", Balance: "number" },
  cells: ({ transfer, direction, counterparty, balance, value_date }) => [
    time(transfer.time), [link("payment", transfer.id), ...marks(transfer)], link("account", counterparty), remarks(transfer), value_date ?? "",
    `${direction === "debit" ? "-" : "+"}${money(transfer.amount, transfer.decimals)}`, money(balance, transfer.decimals),
  ],
  complete: withClosings,
};

const ACTIVITY = {
  columns: { "Booked (UTC)": "time", Id: "id", Counterparty: "id", Reference: "text", Kind: "", "Value date": "time", Amount: "number", Balance: "number" },
  cells({ transfer, kind, amount, counterparty, balance }) {
    const signed = `${amount.startsWith("-") || amount === "0" ? "" : "+"}${money(amount, transfer.decimals)}`;
    return [
      time(transfer.time), [link("payment", transfer.id), ...marks(transfer)], link("account", counterparty), remarks(transfer), kindOf(transfer), transfer.value_date ?? "",
      // A hold does not change the balance.
      kind === "hold" ? element("span", { class: "quiet" }, `(${signed})`) : signed, money(balance, transfer.decimals),
    ];
  },
  complete: withClosings,
};

// Activity has its balances by booking time, which would contradict those of a statement by value date.
const ACTIVITY_WITHOUT_BALANCES = {
  ...ACTIVITY,
  columns: Object.fromEntries(Object.entries(ACTIVITY.columns).slice(0, -1)),
  cells: (line) => ACTIVITY.cells(line).slice(0, -1),
};

const titled = (title, list) => (list ? [element("div", {}, element("h3", {}, title), list)] : []);

// The address may have an instant, which a field for dates would not show.
const dayField = (label, name, value) => field(label, name, value, { type: !value || isDay(value) ? "date" : "text" });

function limitsOf(account) {
  const isOpen = account.status === "open";
  // A freeze of one direction leaves the other as it is.
  const roomFor = (side, room) => (isOpen || (account.freeze_only && account.freeze_only !== side) ? room : `nothing while it is ${account.status}`);
  const room = account.available && amount(account.available, account);
  if (account.flags.includes("debits_must_not_exceed_credits")) return { Available: roomFor("debits", room), "Overdraft limit": amount(account.overdraft_limit, account) };
  const limits = { Available: roomFor("debits", "no limit") };
  return account.flags.includes("credits_must_not_exceed_debits") ? { ...limits, "May be paid in": roomFor("credits", room) } : limits;
}

export async function* statement(id, { from, to, by }) {
  const path = pathOf("accounts", id);
  const account = await ask(path);
  const { month, dating, note } = await readCalendar();
  function periodOf({ from, to, by }) {
    if (isDay(from) && isDay(to) && from > to) throw new Failure(400, "From is after Through: choose an earlier From, or a later Through.");
    return { from, to, ...dating(by, from, to) };
  }
  yield figures({
    "Balance now": amount(account.balance, account),
    Held: link("holds", id, {}, amount(account.debits_pending, account)),
    ...(account.credits_pending !== "0" && { "Held in its favour": link("holds", id, {}, amount(account.credits_pending, account)) }),
    ...limitsOf(account),
    Status: statusOf(account),
    ...(account.freeze_reason && { "Reason for the freeze": element("bdi", {}, account.freeze_reason) }),
  });
  yield element("p", { class: "text" }, ...remarks(account));
  const file = (label, route, suffix) =>
    saving(label, (typed) => [withQuery(`${path}/${route}`, periodOf(typed)), `${["Statement", id, typed.from, typed.to].filter(Boolean).join(" ")}.${suffix}`]);
  yield filters(
    { account: id },
    [dayField("From", "from", from), dayField("Through", "to", to), byField(by)],
    link("account", id, { ...month(0), by }, "This month"),
    link("account", id, { ...month(1), by }, "Last month"),
    link("account", id, {}, "Latest"),
    element("span", { class: "files" }, file("Download CSV", "statement.csv", "csv"), file("camt.053", "camt053", "xml")),
  );
  if (!from && !to && by !== "value") {
    yield* titled("Open holds", await listing(OPEN_HOLDS, "v1/holds", { account: id }));
    const lines = await listing(ACTIVITY, `${path}/activity`, {});
    return yield* lines ? titled("Activity, the latest first", lines) : [quiet("No money has moved yet.")];
  }
  const period = periodOf({ from, to, by });
  // A period reads from its opening balance on. Without one, the latest lines matter most.
  const query = { ...period, newest_first: !from && period.by !== "value" };
  const page = await nextPage(`${path}/statement`, query);
  if (from || to) {
    yield note(page);
    const change = String(BigInt(page.closing_balance) - BigInt(page.opening_balance));
    yield figures({ "Opening balance": amount(page.opening_balance, page), Change: amount(change, page), "Closing balance": amount(page.closing_balance, page) });
  }
  yield (await listing(LINES, `${path}/statement`, query, page)) ?? quiet(from || to ? "No money moved in this period." : "No money has moved yet.");
  // A hold moves no money, so the statement has no line for it.
  const [title, kind] = period.by === "value" ? ["Holds by booking time", ACTIVITY_WITHOUT_BALANCES] : ["Holds", ACTIVITY];
  yield* titled(`${title}, the latest first`, await listing(kind, `${path}/activity`, { from, to, zone: period.zone, holds_only: true }));
}
