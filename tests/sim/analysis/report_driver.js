// Appended to a report page by test_report.py. Uses the page like a reader, and records the results.

const results = {};
const probeChip = [...document.querySelectorAll("[data-category]")].find((chip) => chip.textContent.includes("probes"));
results.initialLines = drawCounts.lines;
results.probesPressed = probeChip?.getAttribute("aria-pressed");
results.legend = $("legend").innerText;
results.banner = $("results").innerText;
probeChip?.click();
paint();
Object.assign(results, drawCounts, { view: [view.start, view.end], eventCount, dropCount });

function interact() {
  const box = diagram.getBoundingClientRect();
  const point = (type, px, py) => diagram.dispatchEvent(new PointerEvent(type,
    { clientX: box.left + px, clientY: box.top + py, bubbles: true, pointerId: 1 }));
  const click = (px, py) => { point("pointerdown", px, py); point("pointerup", px, py); };
  const press = (key) => dispatchEvent(new KeyboardEvent("keydown", { key }));
  const repaint = () => { paint(); return drawCounts; };

  const row = at.findIndex((_, other) => events.kind[other] === DELIVER && cause[other] >= 0 && cause[cause[other]] >= 0);
  showRange(sentAt[row] - 50, arrivesAt[row] + 50);
  paint();
  const [x1, y1, x2, y2] = endpoints(row);
  point("pointermove", (x1 + x2) / 2, (y1 + y2) / 2);
  results.tooltip = $("tooltip").textContent;
  click((x1 + x2) / 2, (y1 + y2) / 2);
  paint();
  results.isSelected = view.selected === row;
  for (const mode of ["history", "effects", "causes"]) {
    document.querySelector(`[data-mode=${mode}]`).click();
    results[mode] = relatedMarks.reduce((sum, mark) => sum + mark, 0);
  }
  results.tableRows = $("table").querySelectorAll("tr").length;
  press("Escape");
  results.isCleared = view.selected === -1 && relatedMarks === null;

  press("Home");
  results.unfilteredLines = repaint().lines;
  const firstChip = document.querySelector("[data-category]");
  firstChip.click();
  results.filteredLines = repaint().lines;
  firstChip.click();
  click(20, y(0));
  results.focusedLines = repaint().lines;
  $("hide-lanes").click();
  results.focusedLanes = repaint().lanes;
  $("hide-lanes").click();
  click(20, y(0));

  const span = view.end - view.start;
  diagram.dispatchEvent(new WheelEvent("wheel",
    { deltaY: -50, clientX: box.left + width / 2, clientY: box.top + 50, cancelable: true }));
  press("+");
  results.zoom = span / (view.end - view.start);
  press("ArrowRight");
  results.hasPanned = view.start > 0;
  paint();
}
if (flags.includes("interact")) interact();

document.body.append(element("output", JSON.stringify({ ...results, errors })));
