// Keeps a page of the dashboard up to date, and answers pointer and keys: read-outs, a closer range, hidden series.
"use strict";

const [link, cursor, readout] = ["link", "cursor", "readout"].map((id) => document.getElementById(id));
const form = document.querySelector("#view form");
// The names of hidden series. They stay hidden when another range is loaded.
const hidden = new Set(JSON.parse(sessionStorage.getItem(location.pathname)));
// The figure that is being read; where, and where a drag began, as shares of its width.
let reading = null;

// Changes the children of a node into those of another. What stays keeps its focus, selection and scroll position.
function morph(node, wanted) {
  let child = node.firstChild;
  for (const next of [...wanted.childNodes]) {
    const old = child;
    child = child?.nextSibling;
    if (!old) node.append(next);
    else if (old.nodeName !== next.nodeName) old.replaceWith(next);
    else if (old.isEqualNode(next)) continue;
    else if (old.nodeType === Node.TEXT_NODE) old.data = next.data;
    else {
      for (const name of old.getAttributeNames()) if (!next.hasAttribute(name)) old.removeAttribute(name);
      for (const name of next.getAttributeNames()) {
        const value = next.getAttribute(name);
        if (old.getAttribute(name) !== value) old.setAttribute(name, value);
      }
      morph(old, next);
    }
  }
  while (child?.nextSibling) child.nextSibling.remove();
  child?.remove();
}

function hideSeries() {
  for (const part of document.querySelectorAll("[data-of]")) {
    const isHidden = hidden.has(part.dataset.of);
    if (part.matches("button")) part.setAttribute("aria-pressed", !isHidden);
    else part.style.display = isHidden ? "none" : "";
  }
}

// The plot area of a figure, in the one of its two drawings that is shown.
function plotOf(figure) {
  const plot = [...figure.querySelectorAll(".plot")].find((area) => area.getBoundingClientRect().width);
  const [low, high] = [Number(plot.dataset.low), Number(plot.dataset.high)];
  return { box: plot.getBoundingClientRect(), valueAt: (share) => low + share * (high - low) };
}

function read(now) {
  reading = now?.figure.isConnected ? { ...now, at: Math.min(Math.max(now.at, 0), 1) } : null;
  cursor.hidden = readout.hidden = !reading;
  if (!reading) return;
  const { figure, at, from = at } = reading;
  const { box, valueAt } = plotOf(figure);
  readout.textContent = JSON.parse(figure.dataset.readouts)
    .filter(({ name, texts }) => texts.length && !hidden.has(name))
    .map(({ name, texts }) => `${name}: ${(texts.findLast(([x]) => x <= valueAt(at)) ?? texts[0])[1]}`)
    .join("\n");
  const place = (share) => scrollX + box.left + share * box.width;
  cursor.style.top = readout.style.top = `${scrollY + box.top}px`;
  cursor.style.left = `${place(Math.min(at, from))}px`;
  cursor.style.width = `${Math.max(Math.abs(at - from) * box.width, 2)}px`;
  cursor.style.height = `${box.height}px`;
  const fits = place(at) + readout.offsetWidth + 12 < document.documentElement.clientWidth;
  readout.style.left = `${fits ? place(at) + 10 : Math.max(place(at) - readout.offsetWidth - 10, 0)}px`;
}

function showRange(from, to) {
  form.elements.from.value = from;
  form.elements.to.value = to;
  form.submit();
}

function point(event) {
  const figure = event.target.closest?.("figure > svg")?.closest("[data-readouts]");
  if (!figure) return read(null);
  const { box } = plotOf(figure);
  const at = (event.clientX - box.left) / box.width;
  const isDragged = form && event.buttons === 1;
  read({ figure, at, from: isDragged ? (reading?.from ?? Math.min(Math.max(at, 0), 1)) : undefined });
}

document.addEventListener("pointerdown", point);
document.addEventListener("pointermove", point);
document.addEventListener("pointerup", () => {
  if (reading?.from === undefined) return;
  const { figure, at, from } = reading;
  const [low, high] = [Math.min(at, from), Math.max(at, from)];
  const { valueAt } = plotOf(figure);
  read({ figure, at });
  if (high - low > 0.02) showRange(...[low, high].map((share) => Number(valueAt(share).toPrecision(5))));
});

document.addEventListener("keydown", (event) => {
  const step = { ArrowLeft: -0.02, ArrowRight: 0.02, Home: -1, End: 1 }[event.key];
  if (step && event.target.matches("[data-readouts]")) {
    event.preventDefault();
    read({ figure: event.target, at: (reading?.at ?? 0.5) + step });
  } else if (event.key === "Escape" && (form?.elements.from.value || form?.elements.to.value)) showRange("", "");
  else read(null);
});

document.addEventListener("click", (event) => {
  const name = event.target.closest(".legend button")?.dataset.of;
  if (name === undefined) return;
  if (!hidden.delete(name)) hidden.add(name);
  sessionStorage.setItem(location.pathname, JSON.stringify([...hidden]));
  hideSeries();
});

function update(event) {
  const template = document.createElement("template");
  for (const { id, html } of JSON.parse(event.data)) {
    template.innerHTML = html;
    morph(document.getElementById(id), template.content);
  }
  hideSeries();
  read(reading);
}

// A browser opens only six connections to a host, so that a tab that nobody sees gives up its own.
let events = null;
function follow() {
  events?.close();
  if (document.hidden) return;
  events = new EventSource(location.href);
  events.onmessage = update;
  events.onopen = () => Object.assign(link, { textContent: "live", className: "" });
  events.onerror = () => {
    Object.assign(link, { textContent: "disconnected, retrying", className: "lost" });
    events.close();
    setTimeout(follow, 1000);
  };
}

document.addEventListener("visibilitychange", follow);
hideSeries();
follow();
