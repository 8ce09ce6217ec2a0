// A typed client, generated from a gateway's OpenAPI document:
//   export API=$(cat ../../raftpay-data/gateway.url)
//   npm ci && npm start
// For a gateway whose certificate is from a private CA, also set NODE_EXTRA_CA_CERTS to the file of that CA.

import createClient from "openapi-fetch";
import type { components, paths } from "./raftpay.js";

type Schemas = components["schemas"];

// `code` and `kind` are strings, because a later release may add values. Compare them like this, and a typo does not compile.
const hasCode = (problem: Schemas["Problem"], code: Schemas["KnownCode"]) => problem.code === code;

const headers = process.env.TOKEN ? { Authorization: `Bearer ${process.env.TOKEN}` } : {};
const api = createClient<paths>({ baseUrl: process.env.API, headers });

// An attempt must outlast the gateway's own deadline, which is 10 s for each of its steps.
const ATTEMPT_MS = 30_000;
const GIVE_UP_MS = 120_000;
const UNKNOWN = "The request may have taken effect: keep it, and send it again later with the same id";

/** Sends a request that has an id until the ledger has answered. If this throws, the outcome is unknown. */
async function settle<Data>(send: (signal: AbortSignal) => Promise<{ data?: Data; error?: Schemas["Problem"] }>) {
  const deadline = AbortSignal.timeout(GIVE_UP_MS);
  let cause: unknown;
  while (!deadline.aborted) {
    try {
      const reply = await send(AbortSignal.any([deadline, AbortSignal.timeout(ATTEMPT_MS)]));
      if (reply.data) return reply.data;
      // An error without `retry` comes from a proxy, and settles nothing. It may have no body at all.
      if (reply.error?.retry && reply.error.retry !== "same_id") return reply.error;
      cause = reply;
    } catch (error) {
      cause = error;
      const code = (error as { cause?: { code?: string } }).cause?.code ?? "";
      if (/CERT|UNABLE_TO_VERIFY/.test(code)) {
        throw new Error(`The gateway's certificate is refused (${code}): see NODE_EXTRA_CA_CERTS. ${UNKNOWN}`, { cause });
      }
    }
    // The random part keeps many callers from retrying at the same moment.
    await new Promise((resolve) => setTimeout(resolve, 1000 + 1000 * Math.random()));
  }
  throw new Error(`The ledger has not answered. ${UNKNOWN}`, { cause });
}

const open = (id: string, body: Schemas["NewAccount"]) =>
  settle((signal) => api.PUT("/v1/accounts/{id}", { params: { path: { id } }, body, signal }));
const pay = (id: string, body: Schemas["NewTransfer"]) =>
  settle((signal) => api.PUT("/v1/transfers/{id}", { params: { path: { id } }, body, signal }));

await open("ts-bank", { currency: "EUR" });
await open("ts-ann", { currency: "EUR", overdraft_limit: "0" });

// More than a number could hold exactly.
const amount = 2n ** 53n + 1n;
const paid = await pay("ts/1", { debit_account: "ts-bank", credit_account: "ts-ann", amount: `${amount}` });
const refused = await pay("ts/2", { debit_account: "ts-ann", credit_account: "ts-bank", amount: `${amount + 1n}` });
if ("happened" in refused && hasCode(refused, "exceeds_credits")) console.log("Ann has too little money");
for (const result of [paid, refused]) {
  console.log("happened" in result ? `refused: ${result.code}, retry: ${result.retry}` : `paid: ${BigInt(result.amount)}`);
}
