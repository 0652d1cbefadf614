// Shows openapi.json. Text becomes text nodes and never markup.
const api = await (await fetch("openapi.json")).json();

function element(tag, children, properties = {}) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

const prose = (text = "") => text.split("`").map((part, at) => (at % 2 ? element("code", [part]) : part));
const resolved = (schema = {}) => (schema.$ref ? api.components.schemas[schema.$ref.split("/").pop()] : schema);
const kind = (schema) => (schema.enum ?? [schema.type].flat()).filter((word) => word !== "null").join(" | ");

function table(caption, rows) {
  const row = (cells) => element("tr", cells.map((cell) => element("td", prose(cell))));
  return rows.length ? element("table", [element("caption", [caption]), ...rows.map(row)]) : "";
}

function entry(method, path, operation) {
  const whole = resolved(operation.requestBody?.content["application/json"]?.schema);
  const body = whole.allOf?.at(-1) ?? whole;
  const fields = Object.entries(body.properties ?? {}).map(([name, field]) =>
    [`\`${name}\``, kind(resolved(field)), body.required?.includes(name) ? "required" : "", field.description]);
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
      table("Request body", fields),
      table("Responses", Object.entries(operation.responses).map(([status, one]) => [status, one.description])),
      element("pre", [`curl -u USER -X ${verb} ${address}${fields.length ? " -d @body.json" : ""}`]),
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
