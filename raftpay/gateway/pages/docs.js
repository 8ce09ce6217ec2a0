// Shows openapi.json as a page.

import { element } from "./elements.js";

document.documentElement.style.colorScheme = localStorage.getItem("raftpay-theme") ?? "";
const api = await (await fetch("openapi.json")).json();
const main = document.querySelector("main");
const nav = document.querySelector("nav");

// The descriptions use only `code` and **bold**.
function marked(text = "") {
  return text.split(/(`[^`]+`|\*\*[^*]+\*\*)/).map((part, index) => {
    if (index % 2 === 0) return part;
    return part.startsWith("`") ? element("code", {}, part.slice(1, -1)) : element("b", {}, part.slice(2, -2));
  });
}

const paragraphs = (text = "") => text.split("\n\n").filter(Boolean).map((one) => element("p", {}, ...marked(one)));

function typeOf(schema) {
  if (schema.$ref) {
    const name = schema.$ref.split("/").pop();
    return [element("a", { href: `#${name}` }, name)];
  }
  if (schema.anyOf) return schema.anyOf.flatMap((one, index) => [index ? " or " : "", ...typeOf(one)]);
  if (schema.enum) return [schema.enum.map((value) => JSON.stringify(value)).join(", ")];
  if (schema.items) return ["list of ", ...typeOf(schema.items)];
  if (schema.additionalProperties) return ["map of ", ...typeOf(schema.additionalProperties)];
  return [schema.multipleOf === 1 ? "integer" : schema.type];
}

const RULES = {
  pattern: "pattern", minimum: "at least", maximum: "at most", minLength: "shortest", maxLength: "longest",
  minItems: "fewest items", maxItems: "most items", maxProperties: "most pairs", default: "default",
};

// What a value must satisfy besides its type, and its default.
function rulesOf(schema) {
  const all = Object.assign({}, ...(schema.anyOf ?? []), schema);
  const rules = Object.entries(RULES).filter(([key]) => key in all);
  return rules.map(([key, word]) => element("small", {}, `${word} `, element("code", {}, key === "pattern" ? all[key] : JSON.stringify(all[key]))));
}

// Commands for a shell, with this gateway's own address.
function firstRequest() {
  const hasTokens = api.security.length > 0;
  const token = hasTokens ? ' -H "Authorization: Bearer $TOKEN"' : "";
  const put = (path, body) => `curl -X PUT "$API/v1/${path}"${token} \\\n  -H 'Content-Type: application/json' -d '${JSON.stringify(body)}'`;
  const commands = [
    `API='${new URL(".", location).href.slice(0, -1)}'`,
    put("accounts/example:bank", { currency: "XTS" }),
    put("accounts/example:ann", { currency: "XTS", overdraft_limit: "0" }),
    put("transfers/example-1", { debit_account: "example:bank", credit_account: "example:ann", amount: "1234" }),
    `curl "$API/v1/accounts/example:ann"${token}`,
  ];
  return element(
    "section", { id: "first-request" },
    element("h2", {}, "A first request"),
    ...paragraphs(hasTokens ? "Set `TOKEN` to a payer's token. An administrator makes one with `raftpay access add NAME --role payer`." : "This cluster needs no token."),
    ...paragraphs("These commands open two accounts in the test currency XTS, pay one from the other, and read its balance. What they make stays in the ledger."),
    element("pre", {}, element("code", {}, commands.join("\n"))),
  );
}

function table(caption, rows) {
  if (!rows.length) return "";
  const cells = (row) => row.map((cell) => element("td", {}, ...cell));
  return element("table", {}, element("caption", {}, caption), ...rows.map((row) => element("tr", {}, ...cells(row))));
}

function row(name, schema, isRequired, description) {
  const text = description ?? schema.description ?? schema.anyOf?.[0].description;
  return [[element("code", {}, name), isRequired ? " *" : ""], [...typeOf(schema), ...rulesOf(schema)], marked(text)];
}

function fields(caption, schema) {
  const properties = Object.entries(schema.properties ?? {});
  return table(caption, properties.map(([name, one]) => row(name, one, schema.required?.includes(name))));
}

function operation(title, described) {
  const [mediaType, body] = Object.entries(described.requestBody?.content ?? {})[0] ?? [];
  const schema = body?.schema.$ref && api.components.schemas[body.schema.$ref.split("/").pop()];
  const replies = Object.entries(described.responses).filter(([, reply]) => reply.content).map(([status, reply]) => {
    const [[type, { schema: given }]] = Object.entries(reply.content);
    return [[status], given.$ref ? typeOf(given) : [type], marked(reply.description)];
  });
  return element(
    "section", { id: described.operationId },
    element("h3", {}, title),
    ...paragraphs(`**${described.summary}.** ${described.description}`),
    table("Parameters", described.parameters.map((one) => row(one.name, one.schema, one.required, `In the ${one.in}. ${one.description ?? ""}`))),
    schema ? fields("Body", schema) : body ? element("p", {}, `Body: ${mediaType}`) : "",
    table("Replies", replies),
  );
}

main.append(...paragraphs(api.info.description), element("p", {}, "* marks what is required."), firstRequest());
nav.append(element("a", { href: "#first-request" }, "A first request"));
const operations = Object.entries(api.paths).flatMap(([path, methods]) =>
  Object.entries(methods).map(([method, described]) => ({ title: `${method.toUpperCase()} ${path}`, described })));
for (const [tag, group] of Map.groupBy(operations, ({ described }) => described.tags[0])) {
  nav.append(element("h2", {}, tag));
  for (const { title, described } of group) {
    nav.append(element("a", { href: `#${described.operationId}` }, title));
    main.append(operation(title, described));
  }
}
nav.append(element("h2", {}, "errors"), element("a", { href: "#errors" }, "Statuses"));
const errors = Object.entries(api.components.responses).map(([status, reply]) =>
  [[status], typeOf(Object.values(reply.content)[0].schema), marked(reply.description)]);
main.append(element("section", { id: "errors" }, element("h2", {}, "Errors"), table("Any operation may answer", errors)));
for (const [name, schema] of Object.entries(api.components.schemas).sort()) {
  const content = schema.enum ? element("p", {}, ...typeOf(schema)) : fields("Fields", schema);
  main.append(element("section", { id: name }, element("h3", {}, name), ...paragraphs(schema.description), content));
}
document.getElementById(location.hash.slice(1))?.scrollIntoView();
