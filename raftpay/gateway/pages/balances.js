// The tree of balances. Every branch is read from the position of the first answer, so that the parts add up.

import { count, element, money, table } from "./elements.js";
import { LONG_TIMEOUT_S, ask, ownPrefix } from "./gateway.js";
import { action, amount, byField, field, filters, isInternal, link, namesDay, quiet, readCalendar, saving, withQuery } from "./records.js";

const COLUMNS = { Group: "id", Accounts: "number", Debits: "number", Credits: "number", Held: "number", Balance: "number" };
const DEPTH_MAX = 64;

const partsOf = (prefix) => prefix.split(":").length;
const sums = (query) => ask(withQuery("v1/balances", query), { timeout_s: LONG_TIMEOUT_S });
const isEmpty = (line) => [line.debits_posted, line.credits_posted, line.debits_pending, line.credits_pending].every((sum) => sum === "0");
// The empty lines of raftpay's own accounts, and their total, are shown only to a reader who asks for their prefix.
const shownLines = (page, prefix) => page.items.filter((line) => prefix || !(isEmpty(line) && isInternal(line.group || "raftpay:", line.currency)));

function rowOf(level, cells) {
  const { whole, add } = table(COLUMNS);
  add(cells);
  const row = whole.tBodies[0].rows[0];
  row.style.setProperty("--level", level);
  return row;
}

// One group: a row for each currency.
function rowsOf(level, name, lines) {
  return lines.map((line, index) => {
    const numbers = [line.debits_posted, line.credits_posted, line.debits_pending].map((sum) => money(sum, line.decimals));
    const row = rowOf(level, [index ? "" : name, count(line.accounts), ...numbers, amount(line.balance, line)]);
    row.classList.toggle("continued", index > 0);
    return row;
  });
}

// A page of the groups right below a prefix.
async function branch(when, prefix, level, cursor) {
  const page = await sums({ ...when, prefix, depth: partsOf(prefix), cursor });
  const rows = [...Map.groupBy(shownLines(page, prefix), (line) => line.group)].flatMap(([group, lines]) => {
    const name = (level && group.slice(prefix.length)) || group;
    if (partsOf(group) === partsOf(prefix)) return rowsOf(level, link("account", group, { to: when.at, by: when.by }, name), lines);
    const toggle = async (button) => {
      const [last, isOpen] = [own.at(-1), button.ariaExpanded === "true"];
      if (isOpen) while (last.nextSibling.style.getPropertyValue("--level") > level) last.nextSibling.remove();
      else last.after(...(await branch(when, group, level + 1)));
      button.ariaExpanded = String(!isOpen);
    };
    const own = rowsOf(level, action(name.slice(0, -1) || name, toggle, { "aria-expanded": "false", "data-group": group }), lines);
    return own;
  });
  if (!page.next) return rows;
  const more = rowOf(level, [action("More", async () => more.replaceWith(...(await branch(when, prefix, level, page.next))))]);
  return [...rows, more];
}

export async function* balances(typedPrefix, { at, by }) {
  const prefix = typedPrefix || (await ownPrefix());
  const { month, dating, note, zone } = await readCalendar();
  const atField = field(`At a day's end, or a time (${zone})`, "at", at, { placeholder: "YYYY-MM-DD hh:mm" });
  const form = filters(
    { balances: "" },
    [field("Accounts that begin with", "balances", prefix, { placeholder: "all" }), atField, byField(by)],
    link("balances", prefix, { by }, "Now"),
    link("balances", prefix, { at: month(1).to, by }, "End of last month"),
  );
  yield form;
  const total = await sums({ prefix, at, ...dating(by, at) }).catch((failure) => {
    if (failure.status === 403) failure.message += ". Enter its prefix above.";
    throw failure;
  });
  yield note(total);
  if (!total.items.length) return yield quiet(`There ${at ? "were" : "are"} no accounts ${prefix ? "that begin like this" : "yet"}.`);
  const when = { at, ...dating(by, at), position: total.position };
  const file = (label, depthOf) => saving(`${label} as CSV`, (typed) => {
    const asked = { prefix: typed.balances ?? "", at: typed.at, ...dating(typed.by, typed.at) };
    // While the fields are unchanged, the file has the figures that are shown.
    const position = asked.prefix === prefix && asked.at === at && asked.by === when.by && when.position;
    return [withQuery("v1/balances.csv", { ...asked, position, depth: depthOf(asked.prefix) }), `${label} ${asked.prefix} ${asked.at ?? "now"}.csv`];
  });
  form.append(element("span", { class: "files" }, file("Groups", partsOf), file("Accounts", () => DEPTH_MAX)));
  const [{ whole }, totals] = [table(COLUMNS), rowsOf(0, "Total", shownLines(total, prefix))];
  for (const row of totals) row.classList.add("total");
  whole.className = "tree";
  whole.tBodies[0].append(...(await branch(when, prefix, 0)), ...totals);
  yield whole;
  yield quiet(`A balance is credits less debits. All figures are of ${at ? `${namesDay(at) ? "the end of " : ""}${at}` : "one instant"}.`);
}
