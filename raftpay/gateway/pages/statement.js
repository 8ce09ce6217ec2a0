// One account: how it stands, and its statement for a range of days.

import { element, money } from "./elements.js";
import { ask } from "./gateway.js";
import { marks } from "./payments.js";
import { amount, byField, field, figures, filters, link, listing, nextPage, pathOf, quiet, readCalendar, remarks, saving, time, withQuery } from "./records.js";

const LINES = {
  columns: { "Booked (UTC)": "time", Id: "id", Counterparty: "id", Reference: "text", "Value date": "time", Amount: "number", Balance: "number" },
  cells: ({ transfer, direction, counterparty, balance, value_date }) => [
    time(transfer.time), [link("payment", transfer.id), ...marks(transfer)], link("account", counterparty), remarks(transfer), value_date ?? "",
    `${direction === "debit" ? "-" : "+"}${money(transfer.amount, transfer.decimals)}`, money(balance, transfer.decimals),
  ],
};

export async function* statement(id, { from, to, by }) {
  const path = pathOf("accounts", id);
  const account = await ask(path);
  const { month, dating, note } = await readCalendar();
  const period = { from, to, ...dating(to, by) };
  yield figures({
    "Balance now": amount(account.balance, account),
    Held: link("holds", id, {}, amount(account.debits_pending, account)),
    Available: account.available === null ? "no limit" : amount(account.available, account),
    ...(account.overdraft_limit !== null && { "Overdraft limit": amount(account.overdraft_limit, account) }),
    Status: account.status,
  });
  yield element("p", { class: "text" }, ...remarks(account));
  const name = ["Statement", id, from, to].filter(Boolean).join(" ");
  yield filters(
    { account: id },
    [field("From", "from", from, { type: "date" }), field("Through", "to", to, { type: "date" }), byField(by)],
    link("account", id, { ...month(0), by }, "This month"),
    link("account", id, { ...month(1), by }, "Last month"),
    link("account", id, {}, "Latest"),
    saving("Download CSV", withQuery(`${path}/statement.csv`, period), `${name}.csv`),
    saving("camt.053", withQuery(`${path}/camt053`, period), `${name}.xml`),
  );
  // A period reads from its opening balance on. Without one, the latest lines matter most.
  const query = { ...period, newest_first: !from && period.by !== "value" };
  const page = await nextPage(`${path}/statement`, query);
  if (from || to) {
    yield note(page);
    const change = String(BigInt(page.closing_balance) - BigInt(page.opening_balance));
    yield figures({ "Opening balance": amount(page.opening_balance, page), Change: amount(change, page), "Closing balance": amount(page.closing_balance, page) });
  }
  yield (await listing(LINES, `${path}/statement`, query, page)) ?? quiet(from || to ? "No money moved in this period." : "No money has moved yet.");
}
