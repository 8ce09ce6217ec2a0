// Requests to the gateway, and the token that goes with them. No cookie: a foreign page could make the browser send it.

import { byId, element, write } from "./elements.js";

const TOKEN = "raftpay-token";
const REFUSAL = "raftpay-refusal";
// Longer than the gateway's default deadline, so that its own explanation arrives.
const TIMEOUT_S = 15;
// For files and sums, which take many requests to the cluster.
export const LONG_TIMEOUT_S = 600;

// status: 0 if the gateway did not answer.
export class Failure extends Error {
  constructor(status, message) {
    super(message);
    this.status = status;
    this.isOutage = [0, 503, 504].includes(status);
  }
}

// Says why something failed, or with no failure that nothing did. dashboard.js empties the note when an outage ends.
export function report(note, failure, text = failure?.message ?? "") {
  write(note, text);
  note.title = failure?.message ?? "";
  note.classList.toggle("outage", Boolean(failure?.isOutage));
}

async function send(path, { body, isFile, timeout_s = TIMEOUT_S, token = sessionStorage.getItem(TOKEN) } = {}) {
  const headers = { ...(token && { Authorization: `Bearer ${token}` }), ...(body && { "Content-Type": "application/json" }) };
  const signal = AbortSignal.timeout(timeout_s * 1000);
  let reply, content;
  try {
    reply = await fetch(path, { method: body ? "POST" : "GET", headers, body: JSON.stringify(body), signal });
    content = await (isFile && reply.ok ? reply.blob() : reply.json());
  } catch {
    throw new Failure(0, "The gateway does not answer.");
  }
  if (!reply.ok) throw new Failure(reply.status, content.detail ?? reply.statusText);
  return content;
}

// Throws a Failure.
export async function ask(path, options) {
  try {
    return await send(path, options);
  } catch (failure) {
    if (failure.status === 401) signOut(failure.message);
    throw failure;
  }
}

let prefix;

// The prefix of the accounts to which the token is limited, or "".
export async function ownPrefix() {
  if (!sessionStorage.getItem(TOKEN)) return "";
  if (prefix === undefined) {
    const cluster = await ask("v1/cluster");
    if (cluster.id !== null) prefix = cluster.caller_accounts;
  }
  return prefix ?? "";
}

// A plain link would go without the token. Nothing is saved unless the whole file has arrived.
export async function download(path, name) {
  const href = URL.createObjectURL(await ask(path, { isFile: true, timeout_s: LONG_TIMEOUT_S }));
  element("a", { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), TIMEOUT_S * 1000);
}

// Reloads, so that nothing stays of what the token was allowed to see.
export function signOut(refusal = "") {
  sessionStorage.removeItem(TOKEN);
  sessionStorage.setItem(REFUSAL, refusal);
  location.reload();
}

const refused = (why) => `The token was refused: ${why}`;

// Why the token is not let in, or "". One request tries it, because the gateway counts each wrong one.
// wasAccepted: this tab has signed in with it before, so an outage need not keep it out.
async function objectionTo(token, { wasAccepted }) {
  try {
    await send("v1/cluster", { token });
  } catch (failure) {
    if ([401, 429].includes(failure.status)) return refused(failure.message);
    if (failure.isOutage && !wasAccepted) return "The token could not be checked, because the cluster or the gateway does not answer. Try again.";
  }
  return "";
}

export async function signIn() {
  const form = byId("sign-in");
  const input = form.querySelector("input");
  let token = sessionStorage.getItem(TOKEN);
  const refusal = sessionStorage.getItem(REFUSAL);
  sessionStorage.removeItem(REFUSAL);
  sessionStorage.removeItem(TOKEN);
  form.addEventListener("submit", (event) => event.preventDefault());
  let objection = token ? await objectionTo(token, { wasAccepted: true }) : refusal && refused(refusal);
  while (!token || objection) {
    write(byId("sign-in-error"), objection ?? "");
    form.hidden = false;
    input.select();
    input.focus();
    await new Promise((resolve) => form.addEventListener("submit", resolve, { once: true }));
    token = input.value.trim();
    write(byId("sign-in-error"), "");
    form.querySelector("button").ariaBusy = "true";
    objection = await objectionTo(token, { wasAccepted: false });
    form.querySelector("button").ariaBusy = "false";
  }
  sessionStorage.setItem(TOKEN, token);
  form.reset();
  form.hidden = true;
}

// Runs `step` again and again while the page is visible, until it returns false. The pause may be a function.
export async function repeat(pause_s, step) {
  while (document.hidden || (await step()) !== false) {
    await new Promise((resolve) => setTimeout(resolve, (typeof pause_s === "function" ? pause_s() : pause_s) * 1000));
  }
}
