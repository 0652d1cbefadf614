// Shows openapi.json. Text becomes text nodes and never markup.
const api = await (await fetch("openapi.json")).json();
const RATE = "`rate` per second; with history also `samples`, `avg` and `avg_rate`";

function element(tag, children, properties = {}) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

const prose = (text = "") => text.split("`").map((part, at) => (at % 2 ? element("code", [part]) : part));
const resolved = (schema = {}) => (schema.$ref ? api.components.schemas[schema.$ref.split("/").pop()] : schema);
const alternatives = (schema) => schema.oneOf?.filter((one) => one.type !== "null") ?? [schema];

function kind(schema = {}) {
  const one = resolved(schema);
  if (schema.$ref && (one.properties || one.allOf)) return schema.$ref.split("/").pop();
  if (one.oneOf) return [...new Set(alternatives(one).map(kind))].join(" | ");
  if (one.items) return `array of ${kind(one.items) || "values"}`;
  return (one.enum ?? [one.type].flat()).filter((word) => word !== "null").join(" | ");
}

// One row for each field of an object, or of the items of a list, followed by the rows of nested objects.
function fields(schema = {}, prefix = "", depth = 0) {
  const one = resolved(schema);
  if (one.oneOf) return fields(alternatives(one)[0], prefix, depth);
  if (one.items) return fields(one.items, prefix, depth);
  if (one.allOf) return one.allOf.flatMap((part) => fields(part, prefix, depth));
  return Object.entries(one.properties ?? {}).flatMap(([name, field]) => {
    const type = kind(field);
    const about = field.description ?? alternatives(field)[0].description ?? (type === "Rate" ? RATE : "");
    const row = [`\`${prefix}${name}\``, type, one.required?.includes(name) ? "required" : "", about];
    return [row, ...(depth < 2 && type !== "Rate" ? fields(field, `${prefix}${name}.`, depth + 1) : [])];
  });
}

function table(caption, rows) {
  const row = (cells) => element("tr", cells.map((cell) => element("td", prose(cell))));
  return rows.length ? element("table", [element("caption", [caption]), ...rows.map(row)]) : "";
}

function entry(method, path, operation) {
  const json = (body) => body?.content?.["application/json"]?.schema;
  const [sent, returned] = [fields(json(operation.requestBody)), json(operation.responses[200])];
  const options = (operation.parameters ?? []).filter((one) => one.in !== "path");
  const verb = method.toUpperCase();
  const address = location.origin + path.replace("{vhost}", "%2F").replace(/{(\w+)}/g, (_, name) => name.toUpperCase());
  return element("details", [
    element("summary", [
      element("b", [verb], { className: method }), element("code", [path]), element("span", prose(operation.summary)),
    ]),
    element("div", [
      element("p", prose(operation.description)),
      table("Parameters", options.map((one) => [`\`${one.name}\``, one.in, one.description])),
      table("Request body", sent),
      table("Responses", Object.entries(operation.responses).map(([status, one]) => [status, one.description])),
      table(returned?.$ref?.includes("Listing_") ? "Fields of each item" : "Response body", fields(returned)),
      element("pre", [`curl -u USER -X ${verb} ${address}${sent.length ? " -d @body.json" : ""}`]),
    ]),
  ]);
}

const byTag = {};
for (const [path, methods] of Object.entries(api.paths)) {
  for (const [method, operation] of Object.entries(methods)) {
    (byTag[operation.tags?.[0] ?? "other"] ??= []).push(entry(method, path, operation));
  }
}
for (const tag of Object.keys(byTag).sort()) {
  document.querySelector("nav").append(element("a", [tag], { href: `#${tag}` }));
  document.querySelector("main").append(element("section", [element("h2", [tag]), ...byTag[tag]], { id: tag }));
}
document.querySelector("input").addEventListener("input", ({ target }) => {
  for (const one of document.querySelectorAll("details")) {
    one.hidden = !one.firstChild.textContent.toLowerCase().includes(target.value.toLowerCase());
  }
});
