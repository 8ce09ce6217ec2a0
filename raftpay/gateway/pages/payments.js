// Transfers, open holds, and the story of one payment.

import { element, money, withCode } from "./elements.js";
import { ask } from "./gateway.js";
import { amount, badge, field, figures, filters, link, listing, pathOf, quiet, remarks, time } from "./records.js";

const has = (transfer, flag) => transfer.flags.includes(flag);
const isSome = (minor) => Boolean(minor) && minor !== "0";
// A row that only continues a hold has that hold's id, a space and a number.
const isSuccessor = (one) => has(one, "pending") && one.id.includes(" ");
const deadline = (one) => `${time(new Date(Date.parse(`${one.time.slice(0, 19)}Z`) + one.timeout_s * 1000).toISOString())} UTC`;
const parties = (one) => [link("account", one.debit_account), link("account", one.credit_account)];

// The accounts that a hold closes.
const closedBy = (one) => ["debit", "credit"].filter((side) => has(one, `closing_${side}`)).map((side) => one[`${side}_account`]).join(" and ");
// A closing is made permanent by a forced capture of nothing, which is no charge. `withClosings` sets `ends_closing`.
const mayEndClosing = (one) => has(one, "forced") && has(one, "post_pending") && one.amount === "0";

export const marks = (transfer) => (has(transfer, "forced") && !transfer.ends_closing ? [" ", badge("forced", "warn")] : []);

export function kindOf(one) {
  if (one.ends_closing) return "closing made permanent";
  if (has(one, "pending") && closedBy(one)) {
    const isUndone = ["voided", "expired"].includes(one.pending_status);
    return `${isSome(one.amount) ? "hold, " : ""}account ${closedBy(one)} closed${isUndone ? ", and reopened" : ""}`;
  }
  if (has(one, "pending")) {
    const captured = isSome(one.captured) && `${money(one.captured, one.decimals)} captured`;
    const state = { pending: captured ? `${money(one.remaining, one.decimals)} still held` : "open", posted: !captured && "captured" }[one.pending_status] ?? one.pending_status;
    return ["hold", captured, state].filter(Boolean).join(", ");
  }
  const kinds = { adjust: "hold changed", post_pending: "capture", void_pending: "void", reversal: "refund" };
  return Object.entries(kinds).find(([flag]) => has(one, flag))?.[1] ?? "transfer";
}

// A hold may have been adjusted since it was placed. A node of 0.14.0 sends no `last_amount`.
function sumOf(one) {
  if (has(one, "adjust")) return one.hold_total ?? "0";
  if (one.last_amount) return one.last_amount;
  return one.pending_status === "pending" && one.remaining ? String(BigInt(one.captured) + BigInt(one.remaining)) : one.amount;
}

async function lookUp(ids) {
  const [asked, found] = [ids.map((id) => ["id", id]), []];
  while (asked.length) found.push(...(await ask(`v1/transfers?${new URLSearchParams(asked.splice(0, 20))}`)).items);
  return found;
}

function markClosings(transfers, holds) {
  for (const one of transfers.filter(mayEndClosing)) one.ends_closing = holds.some((hold) => hold.id === one.target_id && closedBy(hold));
}

// items: transfers, or lines that each have one.
export async function withClosings(items) {
  const transfers = items.map((one) => one.transfer ?? one);
  markClosings(transfers, await lookUp(transfers.filter(mayEndClosing).map((one) => one.target_id)));
  return items;
}

// Only a lookup by id tells how much of a hold was captured.
async function withWholeHolds(items) {
  const listed = await withClosings(items.filter((one) => !isSuccessor(one)));
  const found = await lookUp(listed.filter((one) => has(one, "pending") && one.captured == null).map((one) => one.id));
  return listed.map((one) => found.find((hold) => hold.id === one.id) ?? one);
}

export const TRANSFERS = {
  columns: { "Time (UTC)": "time", Id: "id", Kind: "", From: "id", To: "id", Reference: "text", Amount: "number" },
  cells: (one) => [time(one.time), link("payment", one.id), [kindOf(one), ...marks(one)], ...parties(one), remarks(one), amount(sumOf(one), one)],
  complete: withWholeHolds,
};
export const OPEN_HOLDS = {
  columns: { "Placed (UTC)": "time", Id: "id", From: "id", To: "id", Reference: "text", "Expires (UTC)": "time", Captured: "number", "Still held": "number" },
  cells: (one) => [time(one.time), link("payment", one.id), ...parties(one), remarks(one), one.expires_at ? time(one.expires_at) : "never", money(one.captured, one.decimals), amount(one.remaining, one)],
};

export async function* holds(account) {
  yield filters({ holds: "" }, [field("Account", "holds", account, { placeholder: "all" })]);
  // A mistyped id must not read as an account without holds.
  if (account) await ask(pathOf("accounts", account));
  yield (await listing(OPEN_HOLDS, "v1/holds", { account })) ?? quiet("No hold is open.");
}

export const declined = ({ result, sentence, iso_reason }) =>
  element("article", { class: "declined" },
    element("p", {}, badge("Declined", "bad"), " ", element("code", {}, result), iso_reason ? ` (${iso_reason})` : ""),
    element("p", {}, ...withCode(sentence)),
    quiet("No money moved under this id. Its accounts, amount and time are known only to the program that sent it."));

function step(title, sum, details, attributes = {}) {
  const head = element("p", { class: "step" }, ...title, element("span", { class: "number" }, sum));
  return element("li", attributes, head, quiet(...details.filter(Boolean).flatMap((one, index) => (index ? [" · ", one] : [one]))));
}

// Follows the money from step to step. total: what the hold has captured and still reserves.
function retell(items, isComplete) {
  const [first] = items;
  const sums = { total: BigInt(first.amount), paid: 0n, refunded: 0n };
  const shown = (minor) => amount(String(minor), first);

  function titleOf(one, minor) {
    if (one.ends_closing) return ["Closing made permanent", minor];
    if (has(one, "pending")) return [closedBy(one) ? `Account ${closedBy(one)} closed by a hold of` : "Hold placed", minor, one.timeout_s && `until ${deadline(one)}`];
    if (has(one, "adjust")) {
      const [before, after] = [sums.total, (sums.total = BigInt(one.hold_total ?? 0))];
      return [after > before ? "Hold raised to" : after < before ? "Hold lowered to" : "Hold renewed for", after, one.timeout_s && `deadline moved to ${deadline(one)}`];
    }
    if (has(one, "void_pending")) return ["Hold voided, which released", minor];
    if (has(one, "reversal")) {
      const isBack = one.debit_account !== first.debit_account;
      sums.refunded += isBack ? minor : -minor;
      return [isBack ? "Refunded" : "Refund taken back", minor];
    }
    sums.paid += minor;
    const rest = sums.total - sums.paid;
    return [has(one, "post_pending") ? "Captured" : "Paid", minor, rest > 0 && `${shown(rest)} ${has(one, "keep_rest") ? "still held" : "released"}`];
  }

  const steps = items.map((one) => {
    const [title, minor, note] = titleOf(one, BigInt(one.amount));
    const details = [
      `${time(one.time)} UTC`, element("bdi", {}, one.id), one.value_date && `value date ${one.value_date}`, note, one.by && `by ${one.by}`,
      one.transaction_id && link("search", one.transaction_id, {}, `transaction ${one.transaction_id}`),
      one.reference && one.reference !== first.reference && element("bdi", {}, one.reference),
    ];
    return step([title, ...marks(one)], shown(minor), details, has(one, "pending") || has(one, "void_pending") ? {} : { class: "moves" });
  });
  if (first.pending_status === "expired" && isComplete) {
    const place = items.filter((one) => one.time < first.expires_at).length;
    steps.splice(place, 0, step(["Hold expired, which released"], shown(sums.total - sums.paid), [`${time(first.expires_at)} UTC`]));
  }
  return { steps, named: { Paid: shown(sums.paid), Refunded: shown(sums.refunded), Net: shown(sums.paid - sums.refunded) } };
}

export async function* payment(id) {
  const story = await ask(`${pathOf("transfers", id)}/story`);
  if (story.declined) return yield declined(story.declined);
  markClosings(story.items, story.items);
  const [first] = story.items;
  const [[from, to], { steps, named }] = [parties(first), retell(story.items, story.is_complete)];
  const open = first.pending_status === "pending" && first.remaining;
  yield figures({
    From: from,
    To: to,
    ...(story.is_complete && named),
    ...(open && { "Still held": amount(first.remaining, first) }),
  });
  yield element("p", { class: "text" }, ...remarks(first));
  yield element("ol", { class: "story" }, ...steps);
  if (open) yield quiet(`The hold is open, and ${first.expires_at ? `expires at ${time(first.expires_at)} UTC` : "never expires"}.`);
  if (!story.is_complete) yield element("p", { class: "warn" }, "There may be more steps: see the account's statement.");
}
