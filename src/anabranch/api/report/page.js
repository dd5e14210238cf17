(async () => {
  'use strict';
  const data = JSON.parse(document.getElementById('data').textContent);
  const system = window.matchMedia('(prefers-color-scheme: dark)');
  const touch = window.matchMedia('(pointer: coarse)');
  const button = document.getElementById('theme');
  const printWidth = 640; // Width of a printed chart, in CSS pixels.
  const config = {
    displaylogo: false,
    responsive: true,
    displayModeBar: window.matchMedia('(hover: hover)').matches ? 'hover' : false,
    modeBarButtons: [['zoom2d', 'pan2d', 'resetScale2d', 'toImage']], // No button uploads the chart.
  };
  let selectedTheme = null;

  const theme = () => selectedTheme || (system.matches ? 'dark' : 'light');
  const charts = () => data.charts.map((chart) => document.getElementById(chart.id));

  function updateButton() {
    button.textContent = theme() === 'dark' ? 'Light' : 'Dark';
    button.setAttribute('aria-label', `Switch to the ${theme() === 'dark' ? 'light' : 'dark'} theme`);
  }

  async function loadPlotly(packed) {
    const bytes = Uint8Array.from(atob(packed.textContent), (letter) => letter.charCodeAt(0));
    const script = document.createElement('script');
    script.textContent = await new Response(new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'))).text();
    document.head.append(script);
  }

  function applyColors(traces, colors) {
    traces.forEach((trace, n) => {
      if (!colors[n]) return;
      for (const part of [trace.marker, trace.line, trace.error_y]) if (part) part.color = colors[n];
    });
  }

  function applyTheme(name) {
    charts().forEach((chart, n) => {
      applyColors(chart.data, data.charts[n].colors[name]);
      Plotly.relayout(chart, { template: data.themes[name] });
    });
  }

  function refreshTheme() {
    updateButton();
    applyTheme(theme());
  }

  // On a touch screen, dragging scrolls the page. With a mouse, dragging zooms the chart.
  async function draw({ id, figure, colors }) {
    const layout = { ...figure.layout, template: data.themes[theme()], dragmode: touch.matches ? false : 'zoom' };
    // Set here because older versions of plotly.js ignore maxheight, whereas their Python validator rejects it.
    layout.legend = { ...layout.legend, maxheight: 300 };
    applyColors(figure.data, colors[theme()]);
    const chart = await Plotly.newPlot(id, figure.data, layout, config);
    // Grow the chart when the legend has many rows, as on a phone, so that the plot area keeps its size.
    const legend = chart.querySelector('.legend .bg')?.getBoundingClientRect().height ?? 0;
    const height = figure.layout.height + (legend > 60 ? Math.round(legend) - 30 : 0);
    chart.style.height = `${height}px`;
    if (height !== figure.layout.height) await Plotly.relayout(chart, { height });
  }

  try {
    if (data.charts.length) await loadPlotly(document.getElementById('library'));
  } catch {
    document.getElementById('undrawn').hidden = false;
    for (const chart of charts()) {
      chart.hidden = true;
      chart.nextElementSibling.open = true;
    }
    data.charts = [];
  }

  button.hidden = false;
  updateButton();
  button.addEventListener('click', () => {
    selectedTheme = theme() === 'dark' ? 'light' : 'dark';
    document.documentElement.dataset.theme = selectedTheme;
    refreshTheme();
  });
  system.addEventListener('change', refreshTheme);
  data.charts.forEach(draw);

  window.addEventListener('beforeprint', () => {
    applyTheme('light');
    for (const chart of charts()) Plotly.relayout(chart, { width: printWidth, autosize: false });
  });
  window.addEventListener('afterprint', () => {
    applyTheme(theme());
    for (const chart of charts()) Plotly.relayout(chart, { width: null, autosize: true });
  });
})();
