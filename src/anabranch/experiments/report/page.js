(async () => {
  'use strict';
  const data = JSON.parse(document.getElementById('data').textContent);
  const system = window.matchMedia('(prefers-color-scheme: dark)');
  const touch = window.matchMedia('(pointer: coarse)');
  const button = document.getElementById('theme');
  const paper = 640; // CSS pixels: the width of a printed chart
  const config = {
    displaylogo: false,
    responsive: true,
    displayModeBar: window.matchMedia('(hover: hover)').matches ? 'hover' : false,
    modeBarButtons: [['zoom2d', 'pan2d', 'resetScale2d', 'toImage']], // and none that sends a chart anywhere
  };
  let chosen = null;

  const theme = () => chosen || (system.matches ? 'dark' : 'light');
  const charts = () => data.charts.map((chart) => document.getElementById(chart.id));

  function label() {
    button.textContent = theme() === 'dark' ? 'Light' : 'Dark';
    button.setAttribute('aria-label', `Show the page in ${theme() === 'dark' ? 'light' : 'dark'} colours`);
  }

  async function unpack(packed) {
    const bytes = Uint8Array.from(atob(packed.textContent), (letter) => letter.charCodeAt(0));
    const script = document.createElement('script');
    script.textContent = await new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'))).text();
    document.head.append(script);
  }

  function colour(traces, colours) {
    traces.forEach((trace, n) => {
      if (!colours[n]) return;
      for (const part of [trace.marker, trace.line, trace.error_y]) if (part) part.color = colours[n];
    });
  }

  function paint(name) {
    charts().forEach((chart, n) => {
      colour(chart.data, data.charts[n].colours[name]);
      Plotly.relayout(chart, { template: data.themes[name] });
    });
  }

  function repaint() {
    label();
    paint(theme());
  }

  // A finger on a chart scrolls the page; a mouse selects a part to look at.
  async function draw({ id, figure, colours }) {
    const layout = { ...figure.layout, template: data.themes[theme()], dragmode: touch.matches ? false : 'zoom' };
    // Older versions of the library ignore this, but their Python side would refuse it.
    layout.legend = { ...layout.legend, maxheight: 300 };
    colour(figure.data, colours[theme()]);
    const chart = await Plotly.newPlot(id, figure.data, layout, config);
    // A legend of many rows, as on a phone, must not take its room from the curves.
    const legend = chart.querySelector('.legend .bg')?.getBoundingClientRect().height ?? 0;
    const height = figure.layout.height + (legend > 60 ? Math.round(legend) - 30 : 0);
    chart.style.height = `${height}px`;
    if (height !== figure.layout.height) await Plotly.relayout(chart, { height });
  }

  try {
    if (data.charts.length) await unpack(document.getElementById('library'));
  } catch {
    document.getElementById('undrawn').hidden = false;
    for (const chart of charts()) {
      chart.hidden = true;
      chart.nextElementSibling.open = true;
    }
    data.charts = [];
  }

  button.hidden = false;
  label();
  button.addEventListener('click', () => {
    chosen = theme() === 'dark' ? 'light' : 'dark';
    document.documentElement.dataset.theme = chosen;
    repaint();
  });
  system.addEventListener('change', repaint);
  data.charts.forEach(draw);

  window.addEventListener('beforeprint', () => {
    paint('light');
    for (const chart of charts()) Plotly.relayout(chart, { width: paper, autosize: false });
  });
  window.addEventListener('afterprint', () => {
    paint(theme());
    for (const chart of charts()) Plotly.relayout(chart, { width: null, autosize: true });
  });
})();
