// A typed client, generated from a gateway's OpenAPI document:
//   export API=$(cat ../../raftpay-data/gateway.url)
//   npm ci && npm start

import createClient from "openapi-fetch";
import type { components, paths } from "./raftpay.js";

type Schemas = components["schemas"];

// `code` and `kind` are strings, because a later release may add values. Compare them like this, and a typo does not compile.
const hasCode = (problem: Schemas["Problem"], code: Schemas["KnownCode"]) => problem.code === code;

const headers = process.env.TOKEN ? { Authorization: `Bearer ${process.env.TOKEN}` } : {};
const api = createClient<paths>({ baseUrl: process.env.API, headers });

/** Sends the same request until the ledger has answered. */
async function pay(id: string, body: Schemas["NewTransfer"]): Promise<Schemas["TransferView"] | Schemas["Problem"]> {
  for (;;) {
    const reply = await api.PUT("/v1/transfers/{id}", { params: { path: { id } }, body }).catch(() => undefined);
    if (reply?.data) return reply.data;
    // An error without `retry` comes from a proxy, and settles nothing.
    if (reply?.error.retry && reply.error.retry !== "same_id") return reply.error;
    await new Promise((resolve) => setTimeout(resolve, 1000));
  }
}

await api.PUT("/v1/accounts/{id}", { params: { path: { id: "ts-bank" } }, body: { currency: "EUR" } });
await api.PUT("/v1/accounts/{id}", { params: { path: { id: "ts-ann" } }, body: { currency: "EUR", overdraft_limit: "0" } });

// More than a number could hold exactly.
const amount = 2n ** 53n + 1n;
const paid = await pay("ts/1", { debit_account: "ts-bank", credit_account: "ts-ann", amount: `${amount}` });
const refused = await pay("ts/2", { debit_account: "ts-ann", credit_account: "ts-bank", amount: `${amount + 1n}` });
if ("happened" in refused && hasCode(refused, "exceeds_credits")) console.log("Ann has too little money");
for (const result of [paid, refused]) {
  console.log("happened" in result ? `refused: ${result.code}, retry: ${result.retry}` : `paid: ${BigInt(result.amount)}`);
}
