"use strict";
// Helpers for the curves and the timeline (DOM elements, number formats, theme colors, packed arrays), and sortable tables.
const data = JSON.parse(document.getElementById("data").textContent);

function filled(node, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) if (value !== null && value !== false) node.setAttribute(name, value);
  node.append(...children);
  return node;
}
/** Create an HTML element. String children become text nodes, so a name is never interpreted as markup. */
function make(tag, attributes = {}, ...children) {
  return filled(document.createElement(tag), attributes, children);
}
/** Create an SVG element with attributes and children. */
function draw(tag, attributes = {}, ...children) {
  return filled(document.createElementNS("http://www.w3.org/2000/svg", tag), attributes, children);
}
/** Create a labeled drop-down list. Each entry is [value, text]. */
function chooser(label, entries, chosen, changed) {
  const list = make("select", {}, ...entries.map(([value, text]) => make("option", { value }, text)));
  list.value = chosen;
  list.addEventListener("change", () => changed(list.value));
  return make("label", {}, label, " ", list);
}

/** Format a number with four significant digits (up to seven for large numbers). */
function formatNumber(value) {
  if (value === null || !Number.isFinite(value)) return "–";
  const size = Math.abs(value);
  if (size !== 0 && (size < 1e-3 || size >= 1e7)) return value.toExponential(3).replace("e+", "e");
  return Number(value.toPrecision(size >= 1e4 ? 7 : 4)).toLocaleString("en", { maximumSignificantDigits: 7 });
}
function seconds(value) {
  for (const [unit, size] of [["s", 1], ["ms", 1e-3], ["µs", 1e-6], ["ns", 1e-9]]) {
    if (Math.abs(value) >= size) return `${formatNumber(value / size)} ${unit}`;
  }
  return "0 s";
}
/** Return roughly `about` ticks between `low` and `high`, spaced by 1, 2 or 5 times a power of ten. */
function ticks(low, high, about) {
  const raw = (high - low) / Math.max(1, about);
  const power = 10 ** Math.floor(Math.log10(raw));
  const step = [1, 2, 5, 10].map((factor) => factor * power).find((one) => one >= raw * 0.999);
  const found = [];
  for (let k = Math.ceil(low / step - 1e-9); k * step <= high + step * 1e-9; k++) found.push(k === 0 ? 0 : k * step);
  return found;
}

// Colors follow the system theme, and are light when printing. The functions in `repaint` run when the theme changes.
const [night, printing] = ["(prefers-color-scheme: dark)", "print"].map((query) => window.matchMedia(query));
const repaint = [];
for (const media of [night, printing]) media.addEventListener("change", () => repaint.forEach((paint) => paint()));
/** Return a plot color for the current theme. Colors are lightened on a dark background. */
function ink(color) {
  if (!night.matches || printing.matches) return color;
  const parts = [1, 3, 5].map((at) => parseInt(color.slice(at, at + 2), 16));
  return `rgb(${parts.map((part) => Math.round(part + 0.32 * (255 - part))).join(" ")})`;
}
/** Return the current color of a CSS variable. */
function ofStyle(name) {
  const probe = make("span", { hidden: "" });
  probe.style.color = `var(${name})`;
  document.body.append(probe);
  const found = getComputedStyle(probe).color;
  probe.remove();
  return found;
}

/** Decode the output of packed() in decentral.plotting.report.page (little-endian values, zlib, base64) into a typed array. */
async function unpacked(text, Kind) {
  const bytes = Uint8Array.from(atob(text), (letter) => letter.charCodeAt(0));
  const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream("deflate"));
  return new Kind(await new Response(stream).arrayBuffer());
}

// Clicking a column header sorts the table. Numeric cells are ordered by their means and come before text cells.
for (const table of document.querySelectorAll("table")) {
  const heads = [...(table.tHead?.rows[0].cells ?? [])];
  heads.forEach((head, column) => {
    const text = (row) => row.cells[column].textContent;
    const mean = (row) => Number(text(row).replace(/^\((\S+) ± .*\)/, "$1").replace(/ ± .*/, ""));
    const order = (a, b) =>
      mean(a) - mean(b) || Number.isNaN(mean(a)) - Number.isNaN(mean(b)) || text(a).localeCompare(text(b), "en", { numeric: true });
    const button = make("button", { type: "button", title: "sort" }, ...head.childNodes);
    head.append(button);
    button.addEventListener("click", () => {
      const up = head.getAttribute("aria-sort") !== "ascending";
      const rows = [...table.tBodies[0].rows].sort(order);
      table.tBodies[0].append(...(up ? rows : rows.reverse()));
      for (const other of heads) other.removeAttribute("aria-sort");
      head.setAttribute("aria-sort", up ? "ascending" : "descending");
    });
  });
}
