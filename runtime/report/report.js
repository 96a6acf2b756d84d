"use strict";
// Draws a report with Plotly. Every number comes from report.py; sections.py documents DATA.

let DATA = JSON.parse(document.getElementById("data").textContent);

const MARKERS = ["circle", "square", "triangle-up", "diamond", "triangle-down", "x", "cross", "star"];
const PALETTE_SIZE = 10;
const TOUCH_BUTTONS = [["zoomIn2d", "zoomOut2d", "resetScale2d"]];
const MAX_LABEL_LINE = 45; // characters
const FRAME_MS = 350;
const MAX_UNFILTERED_SETTINGS = 12;
// The bars of a timeline, in the order of their kinds in trace_summary.py. If its run has a colour,
// computing takes that, and the others a `neutral` one.
const SPAN_STYLES = [
  { name: "computing", colour: 0, offset: 0, width: 0.8 },
  { name: "communicating", colour: 4, neutral: "--neutral", offset: 0, width: 0.4 },
  { name: "job queued", colour: 3, neutral: "--soft", offset: 0.27, width: 0.25 },
  { name: "away", colour: 1, neutral: "--ink", offset: 0, width: 0.2 },
];

const main = document.querySelector("main");
const isTouch = matchMedia("(pointer: coarse)").matches;
// The reader's choices. They are stored by name, so they survive when a live page gets new data.
const state = {
  hidden: new Set(), // names that are switched off in the legends
  filters: {}, // axis key -> the only value shown, or null for all
  x: "", // the only x axis, or "" for the default ones
  logX: false,
  logY: true,
  logStaleness: true,
  timeline: 0,
  timelineView: "whole",
  scriptView: "whole",
  frame: 0,
};
const plotElements = {}; // by figure name; reusing them keeps the zoom of a live page
const drawFunctions = [];

function redrawAll() {
  drawFunctions.forEach((draw) => draw());
}

// -- Page elements -------------------------------------------------------------------------------

function cssValue(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(name).trim();
}

function paletteColour(index) {
  return cssValue(`--c${index % PALETTE_SIZE}`);
}

function formatNumber(value, digits = 4) {
  if (typeof value !== "number") return value ?? "";
  const isExtreme = value !== 0 && (Math.abs(value) >= 1e6 || Math.abs(value) < 1e-3);
  const isCount = Number.isInteger(value) && !isExtreme;
  return value.toLocaleString("en-US", {
    notation: isExtreme ? "scientific" : "standard",
    maximumSignificantDigits: isCount ? 6 : digits,
  });
}

function element(tag, attributes = {}, ...children) {
  const node = document.createElement(tag);
  for (const [key, value] of Object.entries(attributes)) {
    if (key.startsWith("on")) node.addEventListener(key.slice(2), value);
    else if (value !== null) node.setAttribute(key, value);
  }
  node.append(...children);
  return node;
}

function addSection(id, title, note, ...controls) {
  const header = element("div", { class: "top" }, element("h2", {}, title), ...controls);
  const section = element("section", { id }, header, element("p", { class: "note" }, note));
  main.append(section);
  return section;
}

function addFigureSection(id, title, note, ...controls) {
  const save = element("button", { type: "button", onclick: () => downloadFigures(section) }, "save");
  const section = addSection(id, title, note, ...controls, save);
  return section;
}

function downloadFigures(section) {
  section.querySelectorAll("[role=img]").forEach((plot, index) => {
    for (const format of ["svg", "png"]) {
      Plotly.downloadImage(plot, { format, scale: 2, filename: `${section.id}-${index + 1}` });
    }
  });
}

// `options` are pairs of a value and its text.
function makeSelect(label, options, chosen, onChange) {
  const select = element("select", { "aria-label": label });
  select.addEventListener("change", () => {
    onChange(select.value);
    redrawAll();
  });
  for (const [value, text] of options) {
    select.append(element("option", { value, selected: value === chosen ? "" : null }, text));
  }
  return element("label", {}, label, select);
}

function makeToggle(text, stateKey) {
  const button = element("button", { type: "button", "aria-pressed": state[stateKey] }, text);
  button.addEventListener("click", () => {
    state[stateKey] = !state[stateKey];
    button.setAttribute("aria-pressed", state[stateKey]);
    redrawAll();
  });
  return button;
}

// `columns` are pairs of a heading and whether the column is numeric. A click on a heading sorts.
function makeTable(columns, rows) {
  const alignment = (index) => ({ class: columns[index][1] ? "" : "text" });
  const makeCell = (value, index) => (
    element("td", String(value).length > MAX_LABEL_LINE ? { class: "long" } : alignment(index), formatNumber(value))
  );
  const body = element("tbody");
  const fill = () => body.replaceChildren(...rows.map((row) => element("tr", {}, ...row.map(makeCell))));
  const headings = columns.map(([heading], index) => {
    let sign = -1;
    const sort = () => {
      sign = -sign;
      rows.sort((a, b) => sign * compareCells(a[index], b[index]));
      fill();
    };
    return element("th", { ...alignment(index), onclick: sort }, heading);
  });
  fill();
  return element("table", {}, element("thead", {}, element("tr", {}, ...headings)), body);
}

function compareCells(a, b) {
  if (a === null || b === null) return (a === null) - (b === null);
  if (Number.isFinite(a - b)) return a - b; // also numbers that are formatted already
  return String(a).localeCompare(String(b), "en", { numeric: true });
}

// -- Plotly --------------------------------------------------------------------------------------

// Plotly interprets tags and entities, but the names of runs, metrics and nodes must stay literal.
const TEXT_KEYS = new Set(["name", "text", "ticktext"]);

function escapeText(text) {
  if (Array.isArray(text)) return text.map(escapeText);
  return String(text).replaceAll("&", "&amp;").replaceAll("<", "&lt;").replaceAll(">", "&gt;");
}

function escapeTexts(part) {
  if (Array.isArray(part)) return typeof part[0] === "object" ? part.map(escapeTexts) : part;
  if (part === null || typeof part !== "object") return part;
  const escapeEntry = ([key, value]) => [key, TEXT_KEYS.has(key) ? escapeText(value) : escapeTexts(value)];
  return Object.fromEntries(Object.entries(part).map(escapeEntry));
}

// Returns the lines of an escaped text. It breaks at spaces where it can, and never within an entity.
function wrapText(text, length) {
  const line = `(?:&\\w+;|[^&]){1,${length}}`;
  return text.match(new RegExp(`${line}(?: |$)|${line}`, "gu")) ?? [text];
}

// Adds a figure and returns the function that draws it. `describe(width)` returns a Plotly layout
// with `traces`, and optionally `legend: false` and `view`. The zoom is kept while `view` is equal.
function addFigure(parent, name, label, describe) {
  const isNew = !(name in plotElements);
  const plot = (plotElements[name] ??= element("div", { role: "img" }));
  plot.setAttribute("aria-label", label);
  parent.append(plot);
  const draw = () => drawPlot(plot, escapeTexts(describe(plot.clientWidth || 600)));
  drawFunctions.push(draw);
  draw();
  if (isNew) shareLegendClicks(plot);
  return draw;
}

function drawPlot(plot, { traces, view = "", legend = true, ...layout }) {
  const listed = traces.filter((trace) => legend && trace.showlegend !== false);
  const names = [...new Set(listed.map((trace) => trace.name))];
  const lineLength = Math.min(MAX_LABEL_LINE, Math.max(16, Math.floor((plot.clientWidth - 125) / 7)));
  const entries = names.map((name) => wrapText(name, lineLength));
  const entryWidth = 45 + 7 * Math.max(0, ...entries.flat().map((line) => line.length));
  const entriesPerRow = Math.max(1, Math.floor((plot.clientWidth - 70) / entryWidth));
  let legendHeight = 0;
  for (let first = 0; first < entries.length; first += entriesPerRow) {
    legendHeight += 4 + 16 * Math.max(...entries.slice(first, first + entriesPerRow).map((lines) => lines.length));
  }
  for (const trace of legend ? traces : []) {
    if (state.hidden.has(trace.name)) trace.visible = "legendonly";
    trace.meta = trace.name; // the same in figures of any width
    trace.name = wrapText(trace.name, lineLength).join("<br>");
  }
  const axisStyle = {
    gridcolor: cssValue("--grid"),
    linecolor: cssValue("--line"),
    mirror: true,
    zeroline: false,
    automargin: true,
    exponentformat: "power",
  };
  const fullLayout = {
    margin: { l: 60, r: 14, t: (isTouch ? 30 : 8) + legendHeight, b: 44 },
    paper_bgcolor: cssValue("--card"),
    plot_bgcolor: cssValue("--card"),
    hoverlabel: { namelength: -1 },
    font: { color: cssValue("--ink"), family: "system-ui, DejaVu Sans, sans-serif", size: 12 },
    dragmode: isTouch ? false : "zoom", // a finger scrolls the page, and buttons zoom
    showlegend: names.length > 1,
    uirevision: view,
    legend: { orientation: "h", x: 0, y: 1, yanchor: "bottom" },
    template: { layout: { xaxis: axisStyle, yaxis: axisStyle } },
    ...layout,
    height: layout.height + legendHeight,
  };
  Plotly.react(plot, traces, fullLayout, {
    responsive: true,
    displaylogo: false,
    displayModeBar: isTouch && legend,
    modeBarButtons: TOUCH_BUTTONS,
  });
}

// A click on a legend entry hides that name in every figure. A double click hides all the others.
function shareLegendClicks(plot) {
  plot.on("plotly_legendclick", ({ data, curveNumber }) => {
    const name = data[curveNumber].meta;
    if (!state.hidden.delete(name)) state.hidden.add(name);
    redrawAll();
    return false;
  });
  plot.on("plotly_legenddoubleclick", ({ data, curveNumber }) => {
    const others = data.map((trace) => trace.meta).filter((name) => name !== data[curveNumber].meta);
    state.hidden = new Set(others.every((name) => state.hidden.has(name)) ? [] : others);
    redrawAll();
    return false;
  });
}

function makeAxis(text, isLog) {
  if (!isLog) return { title: { text }, type: "linear" };
  // Without a format, Plotly labels the ticks at 5, 50 and 500 all as "5". More ticks would overlap.
  return { title: { text }, type: "log", tickformat: "~g", nticks: 4 };
}

// Converts the matplotlib line style of a setting or series.
function makeLine({ colour, line }) {
  const { linestyle, linewidth } = line;
  return {
    color: colour < 0 ? cssValue("--soft") : paletteColour(colour),
    width: 1.2 * linewidth,
    dash: linestyle === "-" ? "solid" : linestyle[1].map((length) => `${length * linewidth}px`).join(),
  };
}

function makeErrorBars(medians, minima, maxima) {
  return {
    type: "data",
    symmetric: false,
    array: medians.map((median, index) => maxima[index] - median),
    arrayminus: medians.map((median, index) => median - minima[index]),
    width: 0,
    thickness: 1.2,
  };
}

// -- Settings ------------------------------------------------------------------------------------

// Returns the settings that pass the filters, each with its index `s`.
function listShownSettings() {
  const passes = (setting) => DATA.axes.every(({ key, values }, index) => {
    const wanted = state.filters[key] ?? null;
    return wanted === null || wanted === values[setting.at[index]];
  });
  return DATA.settings.map((setting, s) => ({ ...setting, s })).filter(passes);
}

function countRuns(settings) {
  return settings.reduce((sum, setting) => sum + setting.runs, 0);
}

function ifSeveralSeeds(text) {
  return DATA.settings.some((setting) => setting.runs > 1) ? text : "";
}

function labelOf(metric) {
  return DATA.columns[metric]?.label ?? metric;
}

// The label of a metric's curves.
function labelCurves(metric) {
  return labelOf(metric) + (DATA.columns[metric]?.is_smoothed ? " (smoothed)" : "");
}

function makeFilters() {
  const filters = element("div", { class: "top" });
  DATA.axes.forEach(({ key, label, values, first }, index) => {
    const isInLegend = index === DATA.colour && DATA.settings.length <= MAX_UNFILTERED_SETTINGS;
    if (values.length < 2 || isInLegend) return;
    if (!(key in state.filters)) state.filters[key] = first === null ? null : values[first];
    const options = [["-1", "all"], ...values.map((value, at) => [String(at), value || "none"])];
    const chosen = String(values.indexOf(state.filters[key]));
    filters.append(makeSelect(label, options, chosen, (at) => {
      state.filters[key] = values[at] ?? null;
    }));
  });
  return filters;
}

// -- Sections ------------------------------------------------------------------------------------

function addConfiguration() {
  if (!DATA.configuration.length) return;
  const varies = DATA.configuration.some(([, text]) => text.includes(" | "));
  const note = varies ? "Values that differ between runs are separated by |." : "";
  const entries = DATA.configuration.flatMap(([key, text]) => [element("dt", {}, key), element("dd", {}, text)]);
  addSection("configuration", "Configuration", note).append(element("dl", {}, ...entries));
}

function addProgress() {
  if (!DATA.curves.length) return;
  if (!DATA.y.includes(state.y)) state.y = DATA.y[0];
  const withLabels = (keys) => keys.map((key) => [key, labelOf(key)]);
  const section = addFigureSection(
    "curves",
    "Progress",
    ifSeveralSeeds("Lines are medians over the seeds. Bands span the minimum to the maximum."),
    makeSelect("metric", withLabels(DATA.y), state.y, (key) => { state.y = key; }),
    makeSelect("x axis", [["", "overview"], ...withLabels(DATA.x_choices)], state.x, (key) => { state.x = key; }),
    makeToggle("log x", "logX"),
    makeToggle("log y", "logY"),
  );
  const count = element("p", { class: "note" });
  section.append(makeFilters(), count);
  addFigure(section, "curves", "progress", (width) => {
    const shown = countRuns(listShownSettings());
    const total = countRuns(DATA.settings);
    count.textContent = shown === total ? ""
      : `Showing ${shown} of ${total} runs. The filters start at the best setting; choose “all” to see more.`;
    return describeCurves(state.y, width);
  });
}

function addTestCurves() {
  if (!DATA.curves.length || !DATA.test_y.length) return;
  const validates = DATA.test_y.some((metric) => metric.startsWith("validation_"));
  const title = validates ? "Validation and test sets" : "Test set";
  const section = addFigureSection("test", title, "The same runs as under Progress.");
  for (const metric of DATA.test_y) {
    addFigure(section, metric, labelOf(metric), (width) => describeCurves(metric, width));
  }
}

function describeCurves(metric, width) {
  const xKeys = state.x ? [state.x] : DATA.x;
  const columns = width < 700 ? 1 : xKeys.length;
  const rows = xKeys.length / columns;
  const hasLines = DATA.curves.some(({ at, bands }) => metric in bands && at.length > 1);
  const isLog = hasLines && state.logY && DATA.columns[metric]?.better !== "higher";
  const layout = {
    grid: { rows, columns, pattern: "independent" },
    height: 330 * rows,
    view: [metric, state.x, state.logX, isLog, columns, JSON.stringify(state.filters)].join(),
    traces: [],
    shapes: [],
  };
  xKeys.forEach((xKey, panel) => {
    const suffix = panel ? panel + 1 : ""; // Plotly names its axes x, x2, x3, ...
    layout[`xaxis${suffix}`] = makeAxis(labelOf(xKey), state.logX);
    layout[`yaxis${suffix}`] = makeAxis(panel % columns ? "" : labelCurves(metric), isLog);
    for (const setting of listShownSettings()) {
      const findCurves = (key) => {
        const entries = DATA.curves.filter((entry) => entry.s === setting.s && entry.x === key);
        return entries.find(({ only }) => only === metric) ?? entries[0];
      };
      const curves = findCurves(xKey);
      const bands = findCurves(curves?.same_as ?? xKey)?.bands[metric];
      if (!bands) continue;
      const placement = { xaxis: `x${suffix}`, yaxis: `y${suffix}`, showlegend: !panel };
      const traces = makeCurveTraces(setting, curves.at, bands, placement, isLog);
      if (curves.only) Object.assign(traces.at(-1), { mode: "lines+markers", marker: { size: 4 } });
      if (curves.at.length === 1) {
        Object.assign(traces.at(-1), describeSinglePoint(setting, bands));
        layout[`xaxis${suffix}`].rangemode = "tozero";
      }
      layout.traces.push(...traces);
    }
    if (DATA.target?.metric === metric) {
      layout.shapes.push({
        type: "line",
        xref: `x${suffix} domain`,
        yref: `y${suffix}`,
        x0: 0,
        x1: 1,
        y0: DATA.target.level,
        y1: DATA.target.level,
        line: { color: cssValue("--soft"), width: 1, dash: "dot" },
      });
    }
    const marks = DATA.marks.filter((mark) => xKey in mark.at);
    layout.shapes.push(...marks.map((mark) => makeMachineMark(mark, mark.at[xKey], suffix)));
  });
  return layout;
}

// A run with one evaluation has no line, so it gets a large marker with the range of its seeds.
function describeSinglePoint({ colour }, [median, minimum, maximum]) {
  return {
    mode: "markers",
    marker: { size: 11, symbol: MARKERS[Math.max(0, colour) % MARKERS.length] },
    cliponaxis: false,
    ...(minimum ? { error_y: makeErrorBars(median, minimum, maximum) } : {}),
  };
}

// Returns a labelled line where a machine has left or returned.
function makeMachineMark(mark, x, suffix) {
  const color = mark.has_left ? "#d55e00" : "#009e73";
  return {
    type: "line",
    xref: `x${suffix}`,
    yref: `y${suffix} domain`,
    x0: x,
    x1: x,
    y0: 0,
    y1: 1,
    line: { color, width: 1, dash: "dash" },
    // The anchors turn with the text, so "right" keeps it below the line's upper end.
    label: {
      text: mark.label,
      textposition: "end",
      xanchor: "right",
      yanchor: mark.has_left ? "bottom" : "top",
      font: { color, size: 10 },
    },
  };
}

// Returns a setting's line, preceded by its band if it has several seeds.
function makeCurveTraces(setting, x, [median, minimum, maximum], placement, isLog) {
  const line = makeLine(setting);
  const shared = { ...placement, mode: "lines", name: setting.short, legendgroup: setting.short };
  const describeRange = (index) => ` (${formatNumber(minimum[index])} to ${formatNumber(maximum[index])})`;
  const curve = {
    ...shared,
    line,
    x,
    y: median,
    text: x.map((_, index) => (minimum ? describeRange(index) : "")),
    hovertemplate: "%{x:.4~g}: %{y:.4~g}%{text}",
  };
  if (!minimum) return [curve];
  const smallestPositive = Math.min(...minimum.concat(median).filter((value) => value > 0));
  const floor = isLog ? smallestPositive : -Infinity;
  const band = {
    ...shared,
    showlegend: false,
    hoverinfo: "skip",
    fill: "toself",
    fillcolor: `${line.color}28`,
    line: { width: 0 },
    x: [...x, ...[...x].reverse()],
    y: [...maximum, ...[...minimum].reverse()].map((value) => Math.max(value, floor)),
  };
  return [band, curve];
}

function addMeasures() {
  const hasValue = ({ key }) => DATA.reached.some((entry) => entry.key === key && entry.mid !== null);
  const measures = DATA.measures.filter(hasValue);
  if (!measures.length || DATA.settings.length < 2) return;
  if (!measures.some(({ key }) => key === state.measure)) state.measure = measures[0].key;
  const target = DATA.target ? ` (target: ${labelOf(DATA.target.metric)} ${formatNumber(DATA.target.level)})` : "";
  const title = `Ranking${target}`;
  const section = addFigureSection(
    "targets",
    title,
    ifSeveralSeeds("Markers are medians over the seeds. Lines span the minimum to the maximum."),
    makeSelect("by", measures.map(({ key, label }) => [key, label]), state.measure, (key) => { state.measure = key; }),
  );
  const unreachedNote = element("p", { class: "note" });
  addFigure(section, "targets", title, (width) => {
    const measure = measures.find(({ key }) => key === state.measure);
    const findEntry = (setting) => DATA.reached.find(({ s, key }) => s === setting.s && key === measure.key);
    const settings = listShownSettings()
      .filter((setting) => !state.hidden.has(escapeText(setting.short)))
      .map((setting) => ({ ...setting, ...findEntry(setting) }));
    const unreached = settings.filter(({ mid }) => mid === null).map(({ short }) => short);
    unreachedNote.textContent = unreached.length ? `Not reached in at least half of the runs: ${unreached.join("; ")}.` : "";
    return describeRanking(settings.filter(({ mid }) => mid !== null), measure, width);
  });
  section.append(unreachedNote);
}

function describeRanking(settings, measure, width) {
  const sign = measure.better === "higher" ? -1 : 1;
  settings.sort((a, b) => sign * (a.mid - b.mid));
  const medians = settings.map(({ mid }) => mid);
  const isLog = Math.min(...medians) > 0 && Math.max(...medians) > 5 * Math.min(...medians);
  const half = Math.floor(width / 36); // settings often differ only in their last words
  const shorten = (text) => (text.length > 2 * half ? `${text.slice(0, half)}…${text.slice(-half)}` : text);
  return {
    legend: false,
    view: measure.key,
    height: 70 + 24 * Math.max(2, settings.length),
    margin: { l: 20, r: 14, t: 8, b: 44 },
    xaxis: { ...makeAxis(measure.label, isLog), rangemode: "tozero" },
    yaxis: {
      tickvals: settings.map((_, row) => row),
      ticktext: settings.map(({ short }) => shorten(short)),
      range: [settings.length - 0.5, -0.5],
    },
    traces: settings.map(({ short, colour, mid, lo, hi }, row) => ({
      name: short,
      x: [mid],
      y: [row],
      error_x: makeErrorBars([mid], [lo], [hi]),
      marker: { color: paletteColour(colour), symbol: MARKERS[colour % MARKERS.length], size: 9 },
      hovertemplate: "%{x:.4~g}",
    })),
  };
}

function addFit(figure) {
  const note = "Each marker is a setting's median over the seeds; settings that missed the target have none. "
    + "Slopes are least-squares fits on the logarithms.";
  const section = addFigureSection(figure.id, figure.title, note);
  addFigure(section, figure.id, figure.title, () => ({
    height: 400,
    xaxis: makeAxis(figure.x, true),
    yaxis: makeAxis(figure.y, true),
    showlegend: true, // it has the slope, also of a single series
    traces: [
      ...(figure.points ?? figure.series).map(makeMarkerTrace),
      ...figure.series.filter(({ fit }) => fit).map((series) => makeFitTrace(series, "points" in figure)),
    ],
  }));
}

function makeFitTrace(series, showlegend) {
  const { name, fit: { x, y } } = series;
  return { name, legendgroup: name, x, y, mode: "lines", line: makeLine(series), showlegend, hoverinfo: "skip" };
}

function makeMarkerTrace(series) {
  const { name, x, y, lo, hi, labels } = series;
  return {
    name,
    legendgroup: name,
    x,
    y,
    mode: "markers",
    text: labels,
    error_y: makeErrorBars(y, lo, hi),
    marker: { color: makeLine(series).color, symbol: MARKERS[series.mark], size: 9 },
    hovertemplate: "%{text}<br>%{x:.4~g}: %{y:.4~g}<extra></extra>",
  };
}

function addStaleness() {
  if (!DATA.staleness.length) return;
  const note = "The number of steps between reading a model and applying the update computed from it.";
  const section = addFigureSection("staleness", "Staleness", note, makeToggle("log y", "logStaleness"));
  const makeTraces = (setting) => DATA.staleness.filter(({ s }) => s === setting.s).map(({ x, y, mean, most }) => ({
    x,
    y,
    name: setting.short,
    mode: "lines",
    line: { ...makeLine(setting), shape: "hv" },
    hovertemplate: `%{x}: %{y:.3~g}<br>mean ${formatNumber(mean, 3)}, maximum ${most}`,
  }));
  addFigure(section, "staleness", "staleness", () => ({
    height: 360,
    view: state.logStaleness,
    xaxis: makeAxis("staleness in steps"),
    yaxis: makeAxis("share of updates", state.logStaleness),
    traces: listShownSettings().flatMap(makeTraces),
  }));
}

const isCut = (timeline) => timeline.until_s < timeline.end_s;
const formatPercent = (share) => `${(100 * share).toFixed(0)}%`;

function addTimelines() {
  const timelines = DATA.timelines.filter((timeline) => !timeline.is_script);
  if (!timelines.length) return;
  state.timeline = Math.min(state.timeline, timelines.length - 1);
  const runs = timelines.map(({ name }, index) => [String(index), name]);
  const controls = [makeSelect("run", runs, String(state.timeline), (index) => { state.timeline = +index; })];
  if (timelines.some(isCut)) {
    const views = [["whole", "whole run"], ["first", "first jobs"]];
    controls.push(makeSelect("show", views, state.timelineView, (view) => { state.timelineView = view; }));
  }
  const section = addFigureSection("timeline", "Worker timelines", "", ...controls);
  const note = section.querySelector(".note");
  addFigure(section, "timeline", "worker timelines", () => {
    const timeline = timelines[state.timeline];
    const showsLoad = isCut(timeline) && state.timelineView === "whole";
    note.textContent = showsLoad ? "The stronger the colour, the more of that interval the worker spent computing."
      : "Each bar is a job.";
    note.textContent += " Jobs that were cancelled or unfinished at the end are not drawn, but the table counts them.";
    if (DATA.timelines_of > DATA.timelines.length) {
      note.textContent += ` These are the first ${timelines.length} of ${DATA.timelines_of} runs.`;
    }
    const end = showsLoad ? timeline.end_s : timeline.until_s;
    return { ...describeTimeline(timeline, showsLoad, end), view: `${state.timeline} ${showsLoad}` };
  });
  addShares(section, timelines, "idle", "mean queued jobs", ({ queue }) => queue);
}

// The runs of scripts are drawn below each other, on one scale.
function addScriptTimelines() {
  const timelines = DATA.timelines.filter((timeline) => timeline.is_script);
  if (!timelines.length) return;
  const cut = timelines.filter(isCut);
  const views = [["whole", "whole run"], ["first", "first steps"]];
  const select = makeSelect("show", views, state.scriptView, (view) => { state.scriptView = view; });
  let note = "Where a lane is blank, its script waits for other machines.";
  if (cut.length) note += " The whole of a long run shows only computing: the stronger the colour, the more of it.";
  if (DATA.timelines_of > DATA.timelines.length) note += ` Only ${DATA.timelines.length} of ${DATA.timelines_of} runs are drawn.`;
  const section = addFigureSection("script-timelines", "Worker timelines", note, ...(cut.length ? [select] : []));
  timelines.forEach((timeline, index) => {
    section.append(element("b", {}, timeline.name));
    addFigure(section, `script timeline ${index}`, `worker timelines of ${timeline.name}`, () => {
      const isWhole = !cut.length || state.scriptView === "whole";
      const end = isWhole ? Math.max(...timelines.map((one) => one.end_s)) : Math.min(...cut.map((one) => one.until_s));
      return { ...describeTimeline(timeline, isWhole && isCut(timeline), end), view: state.scriptView };
    });
  });
  addShares(section, timelines, "waiting", "away", ({ away }) => formatPercent(away));
}

function describeTimeline(timeline, showsLoad, end) {
  const laneHeight = Math.max(7, Math.min(22, 320 / timeline.workers));
  return {
    height: 60 + laneHeight * Math.max(3, timeline.workers),
    barmode: "overlay",
    plot_bgcolor: cssValue("--lane"),
    xaxis: { ...makeAxis("seconds"), range: [0, end] },
    yaxis: {
      ...makeAxis("worker"),
      range: [timeline.workers - 0.5, -0.5],
      dtick: Math.ceil(timeline.workers / 10),
      fixedrange: true,
    },
    traces: showsLoad ? [makeLoadTrace(timeline)] : makeSpanTraces(timeline),
  };
}

function addShares(section, timelines, waitHeading, lastHeading, describeLast) {
  const columns = [["run", 0], ["computing", 1], ["communicating", 1], [waitHeading, 1], [lastHeading, 1]];
  const rows = timelines.map(({ name, shares }) => (
    [name, ...[shares.compute, shares.communicate, shares.wait].map(formatPercent), describeLast(shares)]
  ));
  section.append(element("div", { class: "scroll" }, makeTable(columns, rows)));
}

function makeSpanTraces(timeline) {
  const spans = timeline.spans.map(([kind, worker, start, end, isOdd]) => ({ kind, worker, start, end, isOdd }));
  return SPAN_STYLES.map(({ name, colour, neutral, offset, width }, kind) => {
    const own = timeline.colour;
    const bars = spans.filter((span) => span.kind === kind);
    return {
      type: "bar",
      orientation: "h",
      name,
      width,
      base: bars.map(({ start }) => start),
      x: bars.map(({ start, end }) => end - start),
      y: bars.map(({ worker }) => worker + offset),
      marker: {
        color: own !== undefined && neutral ? cssValue(neutral) : paletteColour(own ?? colour),
        line: { width: 0 },
        opacity: bars.map(({ isOdd }) => (kind === 0 && isOdd ? 0.55 : 1)),
      },
      hovertemplate: "from %{base:.4~g} s",
    };
  }).filter(({ name, base }) => base.length || name !== (timeline.is_script ? "job queued" : "away"));
}

// Returns one bar per worker and interval. Neighbouring intervals with equal load are merged.
function makeLoadTrace({ load, end_s: end, colour = 0 }) {
  const bars = [];
  load.forEach((shares, worker) => {
    const duration = end / shares.length;
    shares.forEach((share, index) => {
      if (index && share === shares[index - 1]) bars.at(-1).duration += duration;
      else bars.push({ worker, share, duration, start: index * duration });
    });
  });
  return {
    type: "bar",
    orientation: "h",
    name: "computing",
    width: 0.8,
    base: bars.map(({ start }) => start),
    x: bars.map(({ duration }) => duration),
    y: bars.map(({ worker }) => worker),
    customdata: bars.map(({ share }) => share),
    marker: { color: paletteColour(colour), line: { width: 0 }, opacity: bars.map(({ share }) => share) },
    hovertemplate: "from %{base:.4~g} s: %{customdata:.0%}",
  };
}

function addGraphs() {
  if (!DATA.graphs.length) return;
  const section = addFigureSection("graphs", "Topology", "");
  const player = element("div", { class: "player" });
  const grid = element("div", { class: "graphs" });
  section.append(player, grid);
  const draws = DATA.graphs.map((scene) => addGraph(grid, scene));
  const frames = Math.max(...DATA.graphs.map((scene) => scene.frames.length));
  const slider = element("input", { type: "range", min: 0, max: frames - 1, value: state.frame, "aria-label": "round" });
  const button = element("button", { type: "button" });
  const showFrame = (frame) => {
    state.frame = frame % frames;
    slider.value = state.frame;
    draws.forEach((draw) => draw());
  };
  const setPlaying = (isPlaying) => {
    state.isPlaying = isPlaying;
    button.textContent = isPlaying ? "❚❚ pause" : "▶ play";
    clearInterval(state.timer);
    if (isPlaying) state.timer = setInterval(() => showFrame(state.frame + 1), FRAME_MS);
  };
  slider.addEventListener("input", () => showFrame(+slider.value));
  button.addEventListener("click", () => setPlaying(!state.isPlaying));
  setPlaying(state.isPlaying);
  if (frames > 1) player.append(button, slider);
}

// Adds one graph and returns the function that draws its current frame.
function addGraph(parent, scene) {
  const figure = element("figure", {}, element("b", {}, scene.name));
  const caption = element("figcaption", { class: "note" });
  parent.append(figure);
  const nodeSize = Math.max(6, Math.min(20, 120 / Math.sqrt(scene.n)));
  const losses = scene.frames.flatMap((frame) => frame.loss ?? []).filter((loss) => loss > 0);
  const lossRange = [Math.min(...losses), Math.max(...losses)];
  const bottomMargin = losses.length ? 50 : 5;
  const hiddenAxis = { visible: false, fixedrange: true };
  const draw = addFigure(figure, `graph ${scene.name}`, scene.name, () => {
    const frame = scene.frames[state.frame % scene.frames.length];
    const active = new Set(frame.active);
    const edges = scene.rounds[frame.edges].filter(([i, j]) => !active.size || active.has(i) || active.has(j));
    caption.textContent = `${scene.caption}; ${frame.caption}`;
    return {
      legend: false,
      height: 275 + bottomMargin,
      margin: { l: 5, r: 5, t: 5, b: bottomMargin },
      dragmode: false,
      xaxis: { ...hiddenAxis, range: [-0.08, 1.08] },
      yaxis: { ...hiddenAxis, range: [1.08, -0.08], scaleanchor: "x" },
      traces: [
        makeEdgeTrace(scene, scene.rounds.flat(), cssValue("--line"), 0.7, nodeSize),
        makeEdgeTrace(scene, edges, paletteColour(scene.colour ?? 1), scene.n > 40 ? 0.9 : 1.6, nodeSize),
        makeNodeTrace(scene, frame.loss, lossRange, active, nodeSize),
      ],
    };
  });
  figure.append(caption);
  return draw;
}

function makeEdgeTrace({ positions, directed }, edges, color, width, nodeSize) {
  // Each edge is its two ends and a gap. A directed one has an arrow at the second end.
  const coordinates = (axis) => edges.flatMap(([i, j]) => [positions[i][axis], positions[j][axis], null]);
  return {
    x: coordinates(0),
    y: coordinates(1),
    mode: directed ? "lines+markers" : "lines",
    line: { color, width },
    hoverinfo: "skip",
    marker: {
      symbol: "arrow",
      angleref: "previous",
      standoff: nodeSize / 2,
      color,
      line: { width: 0 },
      size: edges.flatMap(() => [0, 8, 0]),
    },
  };
}

function makeNodeTrace({ positions, names, colour }, losses, lossRange, active, size) {
  const outline = {
    color: positions.map((_, node) => (active.has(node) ? paletteColour(colour ?? 1) : cssValue("--card"))),
    width: active.size ? 3 : 1,
  };
  const marker = { size, opacity: 1, color: paletteColour(colour ?? 0), line: outline };
  if (losses) {
    const logRange = lossRange.map(Math.log10);
    marker.color = losses.map(Math.log10);
    marker.colorscale = "Cividis";
    [marker.cmin, marker.cmax] = logRange;
    marker.colorbar = {
      orientation: "h",
      thickness: 7,
      y: 0,
      yanchor: "top",
      tickvals: logRange,
      ticktext: lossRange.map((loss) => formatNumber(loss, 3)),
      title: { text: `${labelOf("loss")} of the node’s model`, side: "bottom" },
    };
  }
  return {
    x: positions.map(([x]) => x),
    y: positions.map(([, y]) => y),
    mode: "markers",
    marker,
    text: names.map((name, node) => (losses ? `${name}: ${labelOf("loss")} ${formatNumber(losses[node])}` : name)),
    hovertemplate: "node %{text}<extra></extra>",
  };
}

function addMachineTable({ title, columns, rows }, index) {
  addSection(`machines-${index}`, title, "").append(element("div", { class: "scroll tall" }, makeTable(columns, rows)));
}

function addSummary() {
  const { columns, rows, note } = DATA.table;
  if (!rows.length) return;
  addSection("table", "Results", note).append(element("div", { class: "scroll tall" }, makeTable(columns, rows)));
}

// -- The page ------------------------------------------------------------------------------------

// A race opens with its fleet, one sentence, and the lines to copy, which are indented.
function makeOpening() {
  if (!DATA.fleet) return DATA.answer ? [element("p", { id: "answer" }, DATA.answer)] : [];
  const [first, ...others] = DATA.answer.split("\n");
  const [, sentence, figures] = first.match(/^(.*?\.)(?: |$)(.*)/) ?? [first, first, ""];
  const parts = others.map((line) => (line.startsWith("  ") ? makeCommand(line.trim()) : element("p", { class: "note" }, line)));
  const isCommand = (index) => others[index]?.startsWith("  ");
  const afterCommand = others.findIndex((_, index) => isCommand(index) && !isCommand(index + 1)) + 1;
  if (figures) parts.splice(afterCommand, 0, element("p", { class: "note" }, figures));
  return [
    element("p", { id: "fleet" }, "On the fleet ", element("code", {}, DATA.fleet)),
    element("p", { id: "answer", class: "advice" }, sentence),
    ...parts,
  ];
}

function makeCommand(text) {
  const code = element("code", {}, text);
  const copy = () => {
    getSelection().selectAllChildren(code); // for Ctrl-C, where a page may not use the clipboard
    navigator.clipboard?.writeText(text);
  };
  return element("div", { class: "command" }, code, element("button", { type: "button", onclick: copy }, "copy"));
}

function buildPage() {
  drawFunctions.length = 0;
  document.getElementById("about").textContent = DATA.about;
  document.getElementById("made").textContent = DATA.made;
  main.replaceChildren(
    ...makeOpening(),
    ...(DATA.methods ? [element("div", { id: "methods", class: "scroll" }, makeTable(DATA.methods.columns, DATA.methods.rows))] : []),
    ...DATA.warnings.map((warning) => element("p", { class: "warning" }, warning)),
    ...DATA.notes.map((note) => element("p", { class: "note" }, note)),
  );
  addMeasures();
  addProgress();
  addTestCurves();
  DATA.against.forEach(addFit);
  addGraphs();
  addTimelines();
  addScriptTimelines();
  addStaleness();
  DATA.machines.forEach(addMachineTable);
  addSummary();
  addConfiguration();
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  document.documentElement.classList.toggle("dark", state.isDark ?? prefersDark.matches);
  redrawAll();
}

let lastResponse = null;

async function refreshData() {
  let text;
  try {
    const response = await fetch("data.json", { cache: "no-store" });
    if (!response.ok) return; // the run's files are being replaced
    text = await response.text();
  } catch {
    document.getElementById("made").textContent = "The server has stopped. This is its last update.";
    return;
  }
  if (text === lastResponse) return;
  lastResponse = text;
  DATA = JSON.parse(text);
  const scrollPosition = scrollY;
  buildPage();
  scrollTo(0, scrollPosition);
}

prefersDark.addEventListener("change", applyTheme);
document.getElementById("theme").addEventListener("click", () => {
  state.isDark = !(state.isDark ?? prefersDark.matches);
  applyTheme();
});
let windowWidth = innerWidth;
addEventListener("resize", () => {
  if (innerWidth === windowWidth) return; // only the width affects the layout of panels
  windowWidth = innerWidth;
  redrawAll();
});
applyTheme();
buildPage();
if (DATA.live_s) setInterval(refreshData, 1000 * DATA.live_s);
