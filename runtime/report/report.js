"use strict";
// Draws what report.py has computed, with Plotly: nothing is averaged, named or fitted here.
let DATA = JSON.parse(document.getElementById("data").textContent);
const MARKS = ["circle", "square", "triangle-up", "diamond", "triangle-down", "x", "cross", "star"];
const BUTTONS = [["zoomIn2d", "zoomOut2d", "resetScale2d"]];
const main = document.querySelector("main");
const state = { hidden: new Set(), filters: {}, logx: false, logy: true, logtau: true, timeline: 0, round: 0 };
const touch = matchMedia("(pointer: coarse)").matches;
const boxes = {}; // of figures, by name: a page that follows a job keeps their zoom
const redraws = [];
const redraw = () => redraws.forEach((one) => one());

// -- Small things ------------------------------------------------------------------------------

const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
const colour = (at) => css(`--c${at % 8}`);
function num(v, digits = 4) {
  if (typeof v !== "number") return v ?? "";
  const small = v !== 0 && (Math.abs(v) >= 1e6 || Math.abs(v) < 1e-3);
  const notation = small ? "scientific" : "standard";
  const counted = Number.isInteger(v) && !small; // a count is exact
  return v.toLocaleString("en-US", { notation, maximumSignificantDigits: counted ? 6 : digits });
}
function el(tag, attributes = {}, ...children) {
  const made = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) made.addEventListener(key.slice(2), value);
    else if (value !== null) made.setAttribute(key, value);
  }
  made.append(...children);
  return made;
}
function section(id, title, note, ...tools) {
  const top = el("div", { class: "top" }, el("h2", {}, title), ...tools);
  const made = el("section", { id }, top, el("p", { class: "note" }, note));
  if (id !== "table") top.append(el("button", { type: "button", onclick: () => save(made) }, "save"));
  main.append(made);
  return made;
}
function save(host) {
  host.querySelectorAll("[role=img]").forEach((box, at) => {
    for (const format of ["svg", "png"])
      Plotly.downloadImage(box, { format, scale: 2, filename: `${host.id}-${at + 1}` });
  });
}
function select(label, values, chosen, change) {
  const made = el("select", { "aria-label": label, onchange: () => { change(made.value); redraw(); } });
  for (const [value, text] of values)
    made.append(el("option", { value, selected: value === chosen ? "" : null }, text));
  return el("label", {}, label, made);
}
function toggle(text, key) {
  const made = el("button", { type: "button", "aria-pressed": state[key], onclick: () => {
    state[key] = !state[key];
    made.setAttribute("aria-pressed", state[key]);
    redraw();
  } }, text);
  return made;
}

// -- Figures -----------------------------------------------------------------------------------

// Plotly reads tags and entities in its texts; names of runs, metrics and nodes have to stay as they are.
const literal = (text) => (Array.isArray(text) ? text.map(literal)
  : String(text).replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;"));
const TEXTS = new Set(["name", "text", "ticktext"]);
function literally(part) {
  if (Array.isArray(part)) return typeof part[0] === "object" ? part.map(literally) : part;
  if (part === null || typeof part !== "object") return part;
  return Object.fromEntries(Object.entries(part).map(([key, value]) => [key, TEXTS.has(key) ? literal(value) : literally(value)]));
}

// `describe` answers traces and layout; what a reader has zoomed to stays while `view` is the same.
function figure(host, name, label, describe) {
  const begun = name in boxes, box = (boxes[name] ??= el("div", { role: "img" }));
  box.setAttribute("aria-label", label);
  host.append(box);
  const draw = () => {
    const { traces, view = "", legend = true, ...layout } = literally(describe(box.clientWidth || 600));
    const names = new Set(traces.filter((one) => legend && one.showlegend !== false).map((one) => one.name));
    const widest = 45 + 7 * Math.max(0, ...[...names].map((one) => one.length));
    const rows = Math.ceil(names.size / Math.max(1, Math.floor((box.clientWidth - 70) / widest)));
    const lines = { gridcolor: css("--grid"), linecolor: css("--line"), mirror: true, zeroline: false };
    lines.exponentformat = "power";
    for (const one of traces) if (legend && state.hidden.has(one.name)) one.visible = "legendonly";
    Plotly.react(box, traces, {
      margin: { l: 60, r: 14, t: (touch ? 30 : 8) + 20 * rows, b: 44 },
      paper_bgcolor: css("--card"), plot_bgcolor: css("--card"), hoverlabel: { namelength: -1 },
      font: { color: css("--ink"), family: "system-ui, DejaVu Sans, sans-serif", size: 12 },
      dragmode: touch ? false : "zoom", // a finger scrolls the page, and buttons zoom
      showlegend: legend && names.size > 1, uirevision: view,
      legend: { orientation: "h", x: 0, y: 1, yanchor: "bottom" },
      template: { layout: { xaxis: lines, yaxis: lines } },
      ...layout, height: layout.height + 20 * rows,
    }, { responsive: true, displaylogo: false, displayModeBar: touch && legend, modeBarButtons: BUTTONS });
  };
  redraws.push(draw);
  draw();
  if (begun) return;
  // A name in a legend stands for the same in all figures: a click hides it, two leave it alone.
  const others = ({ data, curveNumber }) => data.map((one) => one.name).filter((one) => one !== data[curveNumber].name);
  box.on("plotly_legendclick", ({ data, curveNumber }) => {
    const { name } = data[curveNumber];
    if (!state.hidden.delete(name)) state.hidden.add(name);
    redraw();
    return false;
  });
  box.on("plotly_legenddoubleclick", (event) => {
    const rest = others(event);
    state.hidden = new Set(rest.every((one) => state.hidden.has(one)) ? [] : rest);
    redraw();
    return false;
  });
}
const axis = (text, log) => ({ title: { text }, type: log ? "log" : "linear" });
const styled = ({ colour: c, line }) => ({
  color: colour(c), width: 1.2 * line.linewidth,
  dash: line.linestyle === "-" ? "solid" : line.linestyle[1].map((v) => `${v * line.linewidth}px`).join(),
});
function range(mid, lo, hi) { // bars from the least to the greatest
  const minus = mid.map((v, i) => v - lo[i]), plus = mid.map((v, i) => hi[i] - v);
  return { type: "data", symmetric: false, array: plus, arrayminus: minus, width: 0, thickness: 1.2 };
}

// What is chosen is kept by its name, not by its place: a page that follows a job gets new data.
const fits = (one) => DATA.axes.every(({ key, values }, i) => [null, undefined, values[one.at[i]]].includes(state.filters[key]));
const shown = () => DATA.settings.map((one, s) => ({ ...one, s })).filter(fits);
const runsOf = (settings) => settings.reduce((sum, one) => sum + one.runs, 0);
const seeded = (text) => (DATA.settings.some((one) => one.runs > 1) ? text : "");
const label = (key) => DATA.columns[key]?.label ?? key;

function curves() {
  if (!DATA.curves.length) return;
  if (!DATA.y.includes(state.y)) state.y = DATA.y[0];
  const host = section("curves", "Progress", seeded("Lines: median over the seeds. Bands: from the least to the greatest."),
    select("of", DATA.y.map((key) => [key, label(key)]), state.y, (value) => { state.y = value; }),
    toggle("log x", "logx"), toggle("log y", "logy"));
  const bar = el("div", { class: "top" }), count = el("p", { class: "note" });
  host.append(bar, count);
  DATA.axes.forEach(({ key, label, values, first }, i) => {
    if (values.length < 2 || (i === DATA.colour && DATA.settings.length <= 12)) return;
    if (!(key in state.filters)) state.filters[key] = first === null ? null : values[first];
    const options = [["-1", "all"], ...values.map((v, at) => [String(at), v || "none"])], at = values.indexOf(state.filters[key]);
    bar.append(select(label, options, String(at), (value) => { state.filters[key] = values[value] ?? null; }));
  });
  figure(host, "curves", "progress", (width) => {
    const runs = runsOf(shown()), every = runsOf(DATA.settings);
    count.textContent = runs === every ? ""
      : `Shown: ${runs} of ${every} runs; “all” above shows more. The page opens where the best setting is.`;
    return curvePanels(state.y, width);
  });
}

function testCurves() {
  if (!DATA.curves.length || !DATA.test_y.length) return;
  const host = section("test", "On the test set", "Of the runs that are shown under Progress.");
  for (const key of DATA.test_y) figure(host, key, label(key), (width) => curvePanels(key, width));
}

function curvePanels(metric, width) {
  const columns = width < 700 ? 1 : DATA.x.length, rows = DATA.x.length / columns;
  const log = state.logy && DATA.columns[metric]?.better !== "higher";
  const layout = { grid: { rows, columns, pattern: "independent" }, height: 330 * rows, traces: [] };
  layout.view = [metric, state.logx, log, columns, JSON.stringify(state.filters)].join();
  DATA.x.forEach((key, panel) => {
    const end = panel ? panel + 1 : "", at = { xaxis: `x${end}`, yaxis: `y${end}` };
    layout[`xaxis${end}`] = axis(label(key), state.logx);
    layout[`yaxis${end}`] = axis(panel % columns ? "" : label(metric), log);
    for (const one of shown()) {
      const curve = DATA.curves.find((c) => c.s === one.s && c.x === key), x = curve?.at;
      if (!curve?.bands[metric]) continue;
      const [mid, lo, hi] = curve.bands[metric], line = styled(one);
      const common = { ...at, mode: "lines", name: one.short, legendgroup: one.short };
      if (lo) {
        const least = log ? Math.min(...mid.filter((v) => v > 0)) : -Infinity; // a logarithm has no 0
        layout.traces.push({ ...common, showlegend: false, hoverinfo: "skip", fill: "toself", line: { width: 0 },
          x: [...x, ...[...x].reverse()], fillcolor: `${line.color}28`,
          y: [...hi, ...[...lo].reverse()].map((v) => Math.max(v, least)) });
      }
      layout.traces.push({ ...common, showlegend: !panel, line, x, y: mid,
        text: x.map((_, i) => (lo ? ` (${num(lo[i])} to ${num(hi[i])})` : "")),
        hovertemplate: "%{x:.4~g}: %{y:.4~g}%{text}" });
    }
    if (DATA.target?.metric === metric)
      (layout.shapes ??= []).push({ type: "line", xref: `x${end} domain`, yref: `y${end}`, x0: 0, x1: 1,
        y0: DATA.target.level, y1: DATA.target.level, line: { color: css("--soft"), width: 1, dash: "dot" } });
  });
  return layout;
}

function targets() {
  const measures = DATA.measures.filter((m) => DATA.reached.some((one) => one.key === m.key && one.mid !== null));
  if (!measures.length || DATA.settings.length < 2) return;
  if (!measures.some((m) => m.key === state.measure)) state.measure = measures[0].key;
  const title = DATA.target ? `To ${label(DATA.target.metric)} ${num(DATA.target.level)}` : "Where runs end";
  const host = section("targets", title, seeded("Marks: median over the seeds. Lines: from the least to the greatest."),
    select("", measures.map((m) => [m.key, m.label]), state.measure, (value) => { state.measure = value; }));
  const missing = el("p", { class: "note" });
  figure(host, "targets", title, (width) => {
    const measure = measures.find((m) => m.key === state.measure), sign = measure.better === "higher" ? -1 : 1;
    const every = shown().filter((one) => !state.hidden.has(literal(one.short)))
      .map((one) => ({ ...one, ...DATA.reached.find((r) => r.s === one.s && r.key === measure.key) }));
    const rows = every.filter((one) => one.mid !== null).sort((a, b) => sign * (a.mid - b.mid));
    const never = every.filter((one) => one.mid === null).map((one) => one.short);
    missing.textContent = never.length ? `Not reached in at least half of the runs: ${never.join("; ")}.` : "";
    const mids = rows.map((one) => one.mid), log = Math.min(...mids) > 0 && Math.max(...mids) > 5 * Math.min(...mids);
    const most = Math.floor(width / 18), cut = (text) => text.length > most ? `${text.slice(0, most)}…` : text;
    const places = { tickvals: rows.map((_, i) => i), ticktext: rows.map((one) => cut(one.short)) };
    return {
      legend: false, view: measure.key,
      height: 70 + 24 * Math.max(2, rows.length), margin: { l: 20, r: 14, t: 8, b: 44 },
      xaxis: { ...axis(measure.label, log), rangemode: "tozero" },
      yaxis: { ...places, range: [rows.length - 0.5, -0.5], automargin: true },
      traces: rows.map((one, i) => ({
        x: [one.mid], y: [i], name: one.short, error_x: range([one.mid], [one.lo], [one.hi]),
        marker: { color: colour(one.colour), symbol: MARKS[one.colour % 8], size: 9 }, hovertemplate: "%{x:.4~g}",
      })),
    };
  });
  host.append(missing);
}

function against(one) {
  const host = section(one.id, one.title, `A mark for each setting, median over the seeds; what did not get there has none.
    Lines: least squares on the logarithms of the marks.`);
  figure(host, one.id, one.title, () => ({
    height: 400, xaxis: axis(one.x, true), yaxis: axis(one.y, true),
    traces: one.series.flatMap((series) => {
      const { name, fit, x, y, lo, hi, labels } = series, line = styled(series);
      const common = { name, legendgroup: name };
      const marks = { ...common, x, y, mode: "markers", text: labels, error_y: range(y, lo, hi),
        marker: { color: line.color, symbol: MARKS[series.mark], size: 9 },
        hovertemplate: "%{text}<br>%{x:.4~g}: %{y:.4~g}<extra></extra>" };
      if (!fit) return [marks];
      return [marks, { ...common, x: fit.x, y: fit.y, mode: "lines", line, showlegend: false, hoverinfo: "skip" }];
    }),
  }));
}

function staleness() {
  if (!DATA.staleness.length) return;
  const note = "Steps between the model a result was computed at and its use.";
  const host = section("staleness", "Staleness", note, toggle("log y", "logtau"));
  figure(host, "staleness", "staleness", () => ({
    height: 360, view: state.logtau, xaxis: axis("staleness, steps"), yaxis: axis("share of results", state.logtau),
    traces: shown().flatMap((one) => DATA.staleness.filter((h) => h.s === one.s).map((h) => ({
      x: h.x, y: h.y, name: one.short, mode: "lines", line: { ...styled(one), shape: "hv" },
      hovertemplate: `%{x}: %{y:.3~g}<br>mean ${num(h.mean, 3)}, most ${h.most}`,
    }))),
  }));
}

function timelines() {
  if (!DATA.timelines.length) return;
  state.timeline = Math.min(state.timeline, DATA.timelines.length - 1);
  const names = DATA.timelines.map((one, at) => [String(at), one.name]);
  const some = DATA.timelines_of > names.length ? ` of ${names.length} of ${DATA.timelines_of} runs` : "";
  const note = `Shown: the first jobs${some}. In the table: shares of all workers’ time in the whole run.`;
  const host = section("timeline", "Who computed when", note,
    select("", names, String(state.timeline), (value) => { state.timeline = +value; }));
  const kinds = [["computes", 0, 0, 0.8], ["sends", 4, 0, 0.4], ["jobs are queued", 3, 0.27, 0.25]];
  figure(host, "timeline", "workers' timeline", () => {
    const one = DATA.timelines[state.timeline], lane = Math.max(7, Math.min(22, 320 / one.workers));
    return {
      height: 60 + lane * one.workers, view: state.timeline, barmode: "overlay", plot_bgcolor: css("--lane"),
      xaxis: { ...axis("seconds"), range: [0, one.until_s] },
      yaxis: { ...axis("worker"), range: [one.workers - 0.5, -0.5], fixedrange: true },
      traces: kinds.map(([name, c, place, width], kind) => {
        const spans = one.spans.filter((span) => span[0] === kind); // kind, worker, start, end, whether odd
        return {
          type: "bar", orientation: "h", name, width, hovertemplate: "%{base:.4~g} s, for %{x:.4~g} s",
          base: spans.map((span) => span[2]), x: spans.map((span) => span[3] - span[2]), y: spans.map((span) => span[1] + place),
          marker: { color: colour(c), line: { width: 0 }, opacity: spans.map((span) => (kind === 0 && span[4] ? 0.55 : 1)) },
        };
      }),
    };
  });
  const heads = [["run", 0], ["computes", 1], ["sends", 1], ["waits", 1], ["queued jobs, mean", 1]];
  const rows = DATA.timelines.map(({ name, shares: { compute, communicate, wait, queue } }) =>
    [name, ...[compute, communicate, wait].map((share) => `${(100 * share).toFixed(0)}%`), queue]);
  host.append(el("div", { class: "scroll" }, sheet(heads, rows)));
}

// -- Graphs ------------------------------------------------------------------------------------

function graphs() {
  if (!DATA.graphs.length) return;
  const host = section("graphs", "Who talks to whom", "");
  const player = el("div", { class: "player" }), grid = el("div", { class: "graphs" });
  host.append(player, grid);
  const most = Math.max(...DATA.graphs.map((one) => one.frames.length));
  const slider = el("input", { type: "range", min: 0, max: most - 1, value: state.round, "aria-label": "round" });
  const draws = DATA.graphs.map((one) => graph(grid, one));
  const show = (round) => { state.round = slider.value = round % most; draws.forEach((draw) => draw()); };
  slider.addEventListener("input", () => show(+slider.value));
  const play = el("button", { type: "button", onclick: () => { state.playing = !state.playing; run(); } });
  const run = () => {
    clearInterval(state.timer);
    play.textContent = state.playing ? "❚❚ pause" : "▶ play";
    if (state.playing) state.timer = setInterval(() => show(state.round + 1), 350);
  };
  run();
  if (most > 1) player.append(play, slider);
}
function graph(host, one) {
  const caption = el("figcaption"), box = el("figure", {}, el("b", {}, one.name));
  host.append(box);
  const x = one.at.map((at) => at[0]), y = one.at.map((at) => at[1]);
  const size = Math.max(6, Math.min(20, 120 / Math.sqrt(one.n)));
  const losses = one.frames.flatMap((frame) => frame.loss ?? []).filter((v) => v > 0);
  const ends = [Math.min(...losses), Math.max(...losses)], logs = ends.map(Math.log10);
  const lines = (edges, color, width) => ({
    x: edges.flatMap(([i, j]) => [x[i], x[j], null]), y: edges.flatMap(([i, j]) => [y[i], y[j], null]),
    mode: one.directed ? "lines+markers" : "lines", line: { color, width }, hoverinfo: "skip",
    marker: { symbol: "arrow", angleref: "previous", standoff: size / 2, color, line: { width: 0 }, // at each second end
      size: edges.flatMap(() => [0, 8, 0]) },
  });
  const nodes = ({ loss }, busy) => {
    const edge = { color: x.map((_, i) => (busy.has(i) ? colour(1) : css("--card"))), width: busy.size ? 3 : 1 };
    const marker = { size, opacity: 1, color: colour(0), line: edge };
    if (loss) Object.assign(marker, { color: loss.map(Math.log10), colorscale: "Cividis", cmin: logs[0], cmax: logs[1] });
    if (loss) marker.colorbar = { orientation: "h", thickness: 7, y: 0, yanchor: "top", tickvals: logs,
      ticktext: ends.map((v) => num(v, 3)), title: { text: `${label("loss")} at the node’s model`, side: "bottom" } };
    const text = one.names.map((name, i) => (loss ? `${name}: ${label("loss")} ${num(loss[i])}` : name));
    return { x, y, mode: "markers", marker, text, hovertemplate: "node %{text}<extra></extra>" };
  };
  const hidden = { visible: false, fixedrange: true }, room = losses.length ? 50 : 5;
  figure(box, `graph ${one.name}`, one.name, () => {
    const frame = one.frames[state.round % one.frames.length], busy = new Set(frame.active), used = one.rounds[frame.edges];
    const lit = busy.size ? used.filter(([i, j]) => busy.has(i) || busy.has(j)) : used;
    caption.textContent = `${one.facts}; ${frame.said}`;
    return {
      legend: false, height: 275 + room, margin: { l: 5, r: 5, t: 5, b: room }, dragmode: false,
      xaxis: { ...hidden, range: [-0.08, 1.08] }, yaxis: { ...hidden, range: [1.08, -0.08], scaleanchor: "x" },
      traces: [lines(one.rounds.flat(), css("--line"), 0.7), lines(lit, colour(1), one.n > 40 ? 0.9 : 1.6), nodes(frame, busy)],
    };
  });
  box.append(caption);
  return redraws.at(-1);
}

// -- The table ---------------------------------------------------------------------------------

function sheet(columns, rows) {
  const body = el("tbody"), kind = (i) => ({ class: columns[i][1] ? "" : "text" });
  const line = (row) => el("tr", {}, ...row.map((v, i) => el("td", kind(i), num(v))));
  const fill = () => body.replaceChildren(...rows.map(line));
  const compare = (a, b) => (a === null) - (b === null)
    || (typeof a === "number" ? a - b : String(a).localeCompare(String(b), "en", { numeric: true }));
  const heads = columns.map(([name], i) => {
    let sign = -1;
    const sort = () => { sign = -sign; rows.sort((a, b) => sign * compare(a[i], b[i])); fill(); };
    return el("th", { ...kind(i), onclick: sort }, name);
  });
  fill();
  return el("table", {}, el("thead", {}, el("tr", {}, ...heads)), body);
}
function summary() {
  if (!DATA.table.rows.length) return;
  const { columns, rows, note } = DATA.table;
  section("table", "Numbers", note).append(el("div", { class: "scroll tall" }, sheet(columns, rows)));
}

// -- The page ----------------------------------------------------------------------------------

function build() {
  redraws.length = 0;
  main.replaceChildren(...DATA.notes.map((note) => el("p", { class: "note" }, note)));
  for (const id of ["about", "made"]) said(id, DATA[id]);
  curves();
  testCurves();
  targets();
  DATA.against.forEach(against);
  for (const part of [graphs, timelines, staleness, summary]) part();
}
const said = (id, text) => { document.getElementById(id).textContent = text; };
const dark = matchMedia("(prefers-color-scheme: dark)");
const theme = () => { document.documentElement.classList.toggle("dark", state.dark ?? dark.matches); redraw(); };
dark.addEventListener("change", theme);
document.getElementById("theme").addEventListener("click", () => { state.dark = !(state.dark ?? dark.matches); theme(); });
theme();
build();
let width = innerWidth; // how panels are laid out depends on it
addEventListener("resize", () => { if (innerWidth !== width) { width = innerWidth; redraw(); } });
if (DATA.live_s) setInterval(async () => {
  try {
    const answer = await fetch("data.json", { cache: "no-store" });
    const text = answer.ok ? await answer.text() : build.last;
    if (text === build.last) return;
    build.last = text;
    DATA = JSON.parse(text);
    const y = scrollY;
    build();
    scrollTo(0, y);
  } catch (error) {
    said("made", "The server that showed this page has ended; this is what it last said.");
  }
}, 1000 * DATA.live_s);
