// A time series chart, drawn by uPlot.

import { clock } from "./format.js";
import { html, useEffect, useRef } from "./preact.js";

const HEIGHT = 150;

/** Draws `series`, each `{label, values}`, over `times` (Unix ms). `format` labels the values. */
export function Chart({ label, times, series, format }) {
  const box = useRef();
  const plot = useRef();
  const data = [times.map((ms) => ms / 1000), ...series.map(({ values }) => values)];
  useEffect(() => {
    const chart = new uPlot(options(box.current, series, format), data, box.current);
    plot.current = chart;
    const resize = new ResizeObserver(([{ contentRect }]) =>
      chart.setSize({ width: contentRect.width, height: HEIGHT }),
    );
    resize.observe(box.current);
    return () => {
      resize.disconnect();
      chart.destroy();
    };
  }, [series.map((one) => one.label).join()]);
  useEffect(() => plot.current.setData(data));
  return html`<div class="chart" ref=${box} role="group" aria-label=${label} />`;
}

function options(element, series, format) {
  // A canvas cannot use CSS variables, so each drawing looks up the current theme's colours.
  const colour = (name) => () => {
    element.style.color = `var(--${name})`;
    return getComputedStyle(element).color;
  };
  const axis = { stroke: colour("muted"), ticks: { show: false }, font: "11px system-ui" };
  const timeLabels = (_, ticks, _axis, _space, stepS) =>
    ticks.map((seconds) => clock(seconds * 1000).slice(0, stepS < 60 ? 8 : 5));
  const shown = (chart, value, index, at) => {
    const latest = chart.data[index].findLast((each) => each != null);
    return format(at == null ? latest : value);
  };
  return {
    width: element.clientWidth,
    height: HEIGHT,
    cursor: { y: false, drag: { x: false } },
    scales: { y: { range: (_chart, _min, max) => [0, max * 1.1 || 1] } },
    axes: [
      { ...axis, grid: { show: false }, size: 24, space: 80, values: timeLabels },
      {
        ...axis,
        grid: { stroke: colour("border"), width: 1 },
        size: 52,
        values: (_, ticks) => ticks.map(format),
      },
    ],
    series: [
      {},
      ...series.map(({ label }, at) => ({
        label,
        stroke: colour(`series-${at}`),
        width: 1.75,
        points: { show: false },
        value: shown,
      })),
    ],
  };
}
