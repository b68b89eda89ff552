// The Gantt chart of a run. It draws individual events where they are stored and fit on the screen, and busy fractions elsewhere.

const SPAN = 2 ** 32 - 2; // The number of ticks in a run, as in decentral.plotting.report.timeline
const LOST = 1; // The outcome code of a lost message or a discarded computation.
const RED = "#bd1f01";
const MOST_LINES = 1500;

class Timeline {
  constructor(place, views) {
    this.views = views;
    this.canvas = make("canvas", { tabindex: 0, role: "application", "aria-roledescription": "timeline" });
    this.overview = make("canvas", { class: "overview", "aria-hidden": "true" });
    this.bubble = make("div", { class: "bubble", hidden: "" });
    this.figure = make("figure", {}, this.canvas, this.overview, this.bubble);
    this.caption = make("figcaption", { role: "status" });
    this.figure.append(this.caption);
    this.legend = make("div", { class: "legend" });
    const button = (label, title, act) => {
      const made = make("button", { type: "button", title, "aria-label": title }, label);
      made.addEventListener("click", () => act());
      return made;
    };
    const controls = make("div", { class: "controls" },
      button("+", "zoom in", () => this.zoom(0.5)),
      button("−", "zoom out", () => this.zoom(2)),
      button("start", "show the start of the run", () => this.window(0, this.view.begin_until_s)),
      button("whole run", "show the whole run", () => this.window(0, this.view.horizon_s)),
    );
    if (views.length > 1) {
      controls.prepend(chooser("events of", views.map((view, k) => [String(k), view.name]), "0", (k) => this.open(Number(k))));
    }
    const help = make("p", { class: "small noprint" },
      "To pan, drag or use the arrow keys. To zoom, use Ctrl with the mouse wheel, a double click, or + and −. Press 0 to show " +
      "the whole run. The strip below the chart is an overview of the run; click on it to jump to that time.");
    place.append(controls, this.legend, this.figure, help);
    this.listen();
    new ResizeObserver(() => {
      if (this.figure.clientWidth !== this.width) this.paint();
    }).observe(this.figure);
    repaint.push(() => {
      this.restyle();
      this.paint();
    });
    this.open(0);
  }

  async open(index) {
    const view = this.views[index];
    if (!view.slices.from) {
      // Start times are delta-encoded. They are integers, so their cumulative sums are exact.
      const table = async (text, names) => {
        const all = await unpacked(text, Uint32Array);
        const count = all.length / (names.length + 2);
        const column = (k) => all.subarray(k * count, (k + 1) * count);
        const tick = view.horizon_s / SPAN;
        let sum = 0;
        const from = Float64Array.from(column(0), (step) => (sum += step) * tick);
        const to = Float64Array.from(column(1), (length, k) => from[k] + length * tick);
        return { from, to, ...Object.fromEntries(names.map((name, k) => [name, column(k + 2)])) };
      };
      [view.slices, view.lines, view.cells] = await Promise.all([
        table(view.slices, ["outcome", "row", "lane", "label"]), table(view.lines, ["outcome", "sender", "receiver"]),
        unpacked(view.shares, Uint8Array),
      ]);
    }
    this.view = view;
    this.restyle();
    this.window(0, view.begin_until_s);
  }

  /** Rebuild the legend and the images of the busy fractions in the colors of the current theme. */
  restyle() {
    const { view } = this;
    if (!view) return;
    const swatch = (color, text) => {
      const square = make("span", { class: "swatch" });
      square.style.background = color;
      return make("span", {}, square, ` ${text}`);
    };
    const entries = view.lanes.map((lane) => swatch(ink(lane.color), lane.label));
    if (view.slices.outcome.includes(LOST)) entries.push(swatch(ink(RED), "lost or discarded"));
    if (view.busy) entries.push(swatch(ofStyle("--idle"), "idle (in the bars on the right, which summarize the whole run)"));
    this.legend.replaceChildren(...entries);
    const size = view.rows.length * view.bins;
    this.shades = view.lanes.map((lane, number) => {
      const image = new ImageData(view.bins, view.rows.length);
      const color = rgb(ink(lane.color));
      for (let k = 0; k < size; k++) image.data.set([...color, view.cells[number * size + k]], 4 * k);
      const shade = new OffscreenCanvas(view.bins, view.rows.length);
      shade.getContext("2d").putImageData(image, 0, 0);
      return shade;
    });
  }

  window(from, to) {
    const whole = this.view.horizon_s;
    const width = Math.min(whole, Math.max(to - from, whole * 1e-7));
    this.from = Math.min(Math.max(0, from), whole - width);
    this.to = this.from + width;
    this.paint();
  }
  zoom(factor, around = (this.from + this.to) / 2) {
    this.window(around - (around - this.from) * factor, around + (this.to - around) * factor);
  }
  pan(share) {
    const by = share * (this.to - this.from);
    this.window(this.from + by, this.to + by);
  }

  at(event) {
    const bounds = event.target.getBoundingClientRect();
    return [event.clientX - bounds.left, event.clientY - bounds.top];
  }
  time(x) {
    return this.from + ((x - this.left) / (this.right - this.left)) * (this.to - this.from);
  }

  listen() {
    const { canvas } = this;
    /** Call `move` during a drag, with the pointer event and the state at the start of the drag. */
    const drag = (surface, move) => {
      let begun = null;
      surface.addEventListener("pointerdown", (event) => {
        begun = { x: event.clientX, from: this.from, to: this.to };
        surface.setPointerCapture(event.pointerId);
        move(event, begun);
      });
      surface.addEventListener("pointermove", (event) => begun && move(event, begun));
      for (const name of ["pointerup", "pointercancel"]) surface.addEventListener(name, () => (begun = null));
    };
    drag(canvas, (event, begun) => {
      const by = ((begun.x - event.clientX) / (this.right - this.left)) * (begun.to - begun.from);
      this.window(begun.from + by, begun.to + by);
    });
    drag(this.overview, (event) => {
      const middle = ((this.at(event)[0] - this.left) / (this.right - this.left)) * this.view.horizon_s;
      this.window(middle - (this.to - this.from) / 2, middle + (this.to - this.from) / 2);
    });
    canvas.addEventListener("pointermove", (event) => (event.buttons ? (this.bubble.hidden = true) : this.hover(event)));
    canvas.addEventListener("pointerleave", () => (this.bubble.hidden = true));
    canvas.addEventListener("dblclick", (event) => this.zoom(event.shiftKey ? 2 : 0.5, this.time(this.at(event)[0])));
    canvas.addEventListener("wheel", (event) => {
      if (!event.ctrlKey && !event.metaKey) {
        if (Math.abs(event.deltaX) <= Math.abs(event.deltaY)) return; // Let the page scroll.
        event.preventDefault();
        return this.pan(event.deltaX / (this.right - this.left));
      }
      event.preventDefault();
      this.zoom(Math.exp(Math.max(-1, Math.min(1, event.deltaY / 240))), this.time(this.at(event)[0]));
    }, { passive: false });
    canvas.addEventListener("keydown", (event) => {
      const act = {
        "+": () => this.zoom(0.5), "=": () => this.zoom(0.5), "-": () => this.zoom(2),
        ArrowLeft: () => this.pan(-0.1), ArrowRight: () => this.pan(0.1), "0": () => this.window(0, this.view.horizon_s),
      }[event.key];
      if (!act || event.ctrlKey || event.metaKey || event.altKey) return;
      event.preventDefault();
      act();
    });
  }

  paint() {
    const { view } = this;
    if (!view) return;
    this.width = this.figure.clientWidth || 900;
    const rows = view.rows.length;
    this.row = Math.max(5, Math.min(26, Math.floor(600 / rows)));
    this.top = 6;
    this.left = 10 + 7 * Math.max(...view.rows.map((label) => label.length), 2) + 8;
    this.right = this.width - (view.busy ? 112 : 14);
    this.bottom = this.top + rows * this.row;
    const context = this.prepared(this.canvas, this.width, this.bottom + 38);
    const colors = { ink: ofStyle("--soft"), grid: ofStyle("--grid"), idle: ofStyle("--idle") };
    context.font = "11px system-ui, sans-serif";
    this.axis(context, colors);
    context.save();
    context.beginPath();
    context.rect(this.left, this.top, this.right - this.left, this.bottom - this.top);
    context.clip();
    // Draw individual events if they are stored and fit on the screen. Otherwise draw busy fractions, because widening short
    // events to a full pixel would overstate their duration.
    const pixels = view.rows.length * view.lanes.length * (this.right - this.left);
    const inside = shown(view.slices, this.from, this.to);
    this.exact = inside.length < 0.5 * pixels && this.from < view.exact_until_s;
    this.seam = this.exact ? Math.min(this.to, view.exact_until_s) : this.from;
    this.drawnLines = 0;
    if (this.exact) this.slices(context, colors, inside);
    if (this.seam < this.to) this.shares(context);
    context.restore();
    this.busy(context, colors);
    this.strip(colors);
    this.updateCaption();
  }

  prepared(canvas, width, height) {
    const scale = window.devicePixelRatio || 1;
    canvas.width = Math.round(width * scale);
    canvas.height = Math.round(height * scale);
    canvas.style.height = `${height}px`;
    const context = canvas.getContext("2d");
    context.scale(scale, scale);
    return context;
  }
  y(row, share) {
    return this.top + (row + share) * this.row;
  }
  x(time) {
    return this.left + ((time - this.from) / (this.to - this.from)) * (this.right - this.left);
  }

  axis(context, colors) {
    const { view } = this;
    context.strokeStyle = colors.grid;
    context.fillStyle = colors.ink;
    context.textAlign = "center";
    const marks = ticks(this.from, this.to, (this.right - this.left) / 110);
    const step = marks.length > 1 ? marks[1] - marks[0] : this.to - this.from;
    const digits = Math.min(12, Math.max(0, -Math.floor(Math.log10(step) + 1e-9)));
    for (const mark of marks) {
      const at = this.x(mark);
      context.beginPath();
      context.moveTo(at, this.top);
      context.lineTo(at, this.bottom);
      context.stroke();
      context.fillText(mark.toFixed(digits), at, this.bottom + 14);
    }
    context.fillText("simulated time (s)", (this.left + this.right) / 2, this.bottom + 30);
    context.textAlign = "right";
    const every = Math.ceil(12 / this.row);
    view.rows.forEach((label, k) => {
      if (k % every === 0) context.fillText(label, this.left - 6, this.top + (k + 0.5) * this.row + 4);
    });
  }

  slices(context, colors, inside) {
    const { slices, lines, lanes } = this.view;
    const strong = lanes.map((lane) => ink(lane.color));
    const red = ink(RED);
    for (const k of inside) {
      const lane = lanes[slices.lane[k]];
      const x = Math.max(this.x(slices.from[k]), this.left - 2);
      const wide = Math.min(this.x(slices.to[k]), this.right + 2) - x;
      context.fillStyle = slices.outcome[k] === LOST ? red : strong[slices.lane[k]];
      const gap = wide > 4 ? 0.7 : 0; // The gap separates adjacent events.
      context.fillRect(x, this.y(slices.row[k], lane.top), Math.max(wide - gap, 1), Math.max(1, lane.height * this.row));
    }
    const drawn = shown(lines, this.from, this.seam);
    if (this.row < 8 || drawn.length > MOST_LINES) return;
    this.drawnLines = drawn.length;
    const middle = lanes[1].top + lanes[1].height / 2;
    context.lineWidth = 0.8;
    context.globalAlpha = 0.65;
    for (const k of drawn) {
      context.strokeStyle = lines.outcome[k] === LOST ? red : colors.ink;
      context.beginPath();
      context.moveTo(this.x(lines.from[k]), this.y(lines.sender[k], middle));
      context.lineTo(this.x(lines.to[k]), this.y(lines.receiver[k], middle));
      context.stroke();
    }
    context.globalAlpha = 1;
  }

  /** Draw the busy fractions after `this.seam`, the time at which the individually drawn events end. */
  shares(context) {
    const { view } = this;
    const bin = (time) => (time / view.horizon_s) * view.bins;
    const x = this.x(this.seam);
    view.lanes.forEach((lane, number) => {
      for (let row = 0; row < view.rows.length; row++) {
        context.drawImage(
          this.shades[number], bin(this.seam), row, bin(this.to - this.seam), 1,
          x, this.y(row, lane.top), this.right - x, Math.max(1, lane.height * this.row),
        );
      }
    });
  }

  /** Draw a bar next to each row that divides the whole run into computing, communicating and idle time. */
  busy(context, colors) {
    const { view } = this;
    if (!view.busy) return;
    const [x, wide] = [this.right + 16, 88];
    const shades = [ink(view.lanes[0].color), ink(view.lanes[1]?.color ?? view.lanes[0].color), colors.idle];
    view.busy.compute.forEach((compute, row) => {
      const idle = view.busy.idle[row];
      const y = this.top + (row + 0.12) * this.row;
      let at = x;
      [compute, Math.max(0, 1 - compute - idle), idle].forEach((share, kind) => {
        context.fillStyle = shades[kind];
        context.fillRect(at, y, share * wide, Math.max(1, 0.76 * this.row));
        at += share * wide;
      });
    });
    context.fillStyle = colors.ink;
    context.textAlign = "center";
    context.fillText("whole run", x + wide / 2, this.bottom + 14);
  }

  /** Draw the overview below the chart, with one band for each of the first two lanes and a frame around the visible range. */
  strip(colors) {
    const height = 34;
    const context = this.prepared(this.overview, this.width, height);
    const wide = this.right - this.left;
    this.shades.slice(0, 2).forEach((shade, k) => context.drawImage(shade, this.left, (k * height) / 2 + 1, wide, height / 2 - 2));
    const scale = wide / this.view.horizon_s;
    context.fillStyle = context.strokeStyle = colors.ink;
    context.globalAlpha = 0.16;
    context.fillRect(this.left, 0, this.from * scale, height);
    context.fillRect(this.left + this.to * scale, 0, wide - this.to * scale, height);
    context.globalAlpha = 1;
    context.strokeRect(this.left + this.from * scale, 0.5, Math.max(2, (this.to - this.from) * scale), height - 1);
  }

  updateCaption() {
    const { view } = this;
    const parts = [`${formatNumber(this.from)} to ${formatNumber(this.to)} s of ${formatNumber(view.horizon_s)} s`];
    parts[0] += `, ${view.events.toLocaleString("en")} events of ${view.workers.toLocaleString("en")} workers.`;
    if (view.n_seeds > 1) parts.push(`Seed ${view.seed}, the first of ${view.n_seeds}.`);
    if (view.note) parts.push(view.note);
    if (!this.exact || this.seam < this.to) {
      const bin = view.horizon_s / view.bins;
      parts.push(
        view.timed
          ? `${this.exact ? `After ${formatNumber(this.seam)} s, the` : "The"} shading shows the fraction of busy time in bins of ${seconds(bin)}.`
          : `The shading shows the number of events in bins of ${seconds(bin)}, at most ${formatNumber(view.peak)}.`,
      );
    }
    if (view.exact_until_s < view.horizon_s) {
      parts.push(`Individual events are stored until ${formatNumber(view.exact_until_s)} s; decentral trace DIR --perfetto FILE writes all of them.`);
    }
    if (this.drawnLines) parts.push("A thin line joins sender and receiver.");
    this.caption.textContent = parts.join(" ");
    const label = `Timeline, ${parts[0]} Plus and minus zoom, arrows pan, 0 shows the whole run.`;
    this.canvas.setAttribute("aria-label", label);
    this.canvas.dataset.from = this.from;
    this.canvas.dataset.to = this.to;
    this.canvas.dataset.exact = this.exact;
  }

  hover(event) {
    const { view } = this;
    if (!view) return;
    const [x, y] = this.at(event);
    const row = Math.floor((y - this.top) / this.row);
    if (row < 0 || row >= view.rows.length || x < 0) return void (this.bubble.hidden = true);
    const name = /^(unit|OPU)/.test(view.rows[row]) ? view.rows[row] : `worker ${view.rows[row]}`;
    let text = [name];
    if (x > this.right || x < this.left) {
      if (!view.busy || row >= view.busy.compute.length) return void (this.bubble.hidden = true);
      const [compute, idle] = [view.busy.compute[row], view.busy.idle[row]];
      text.push(`computing ${formatNumber(100 * compute)} % of the run, idle ${formatNumber(100 * idle)} %`);
    } else {
      const time = this.time(x);
      const slack = (1.5 * (this.to - this.from)) / (this.right - this.left);
      const inside = (y - this.top) / this.row - row;
      if (this.exact && time <= this.seam) {
        const { slices } = view;
        for (const k of shown(slices, time - slack, time + slack)) {
          const lane = view.lanes[slices.lane[k]];
          if (slices.row[k] !== row || inside < lane.top - 0.05 || inside > lane.top + lane.height + 0.05) continue;
          const [from, to] = [slices.from[k], slices.to[k]];
          const long = to > from ? ` to ${to.toPrecision(7)} s (${seconds(to - from)})` : " s";
          text.push(`${view.labels[slices.label[k]]}: ${from.toPrecision(7)}${long}${["", ", lost", ", still in progress at the end of the run"][slices.outcome[k]]}`);
        }
      } else {
        const bin = Math.min(view.bins - 1, Math.floor((time / view.horizon_s) * view.bins));
        view.lanes.forEach((lane, number) => {
          const value = view.cells[(number * view.rows.length + row) * view.bins + bin] / 255;
          if (value === 0) return;
          text.push(`${lane.label}: ${view.timed ? `${formatNumber(100 * value)} % of the time` : `${formatNumber(value * view.peak)} events`}`);
        });
      }
      if (text.length === 1) return void (this.bubble.hidden = true);
    }
    this.bubble.replaceChildren(...text.slice(0, 8).map((line) => make("div", {}, line)));
    this.bubble.hidden = false;
    const wide = this.bubble.offsetWidth;
    this.bubble.style.left = `${x + 14 + wide <= this.width ? x + 14 : Math.max(0, x - wide - 14)}px`;
    this.bubble.style.top = `${y + 14}px`;
  }
}

/** Return the indices of the intervals in a table that overlap the time range from `from` to `to`. */
function shown(table, from, to) {
  const found = [];
  for (let k = 0; k < table.from.length && table.from[k] <= to; k++) if (table.to[k] >= from) found.push(k);
  return found;
}

function rgb(color) {
  if (color.startsWith("#")) return [1, 3, 5].map((at) => parseInt(color.slice(at, at + 2), 16));
  return color.match(/\d+/g).map(Number);
}

if (data.timelines?.length) {
  new Timeline(document.getElementById("timeline-plot"), data.timelines);
}
