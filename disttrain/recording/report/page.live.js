// Keeps the live page current. The server sends its parts as HTML, in which it has escaped every text from the run.
const shown = {};
const failing = new Set();

async function keepCurrent(path, milliseconds) {
  try {
    if (!document.hidden) {
      const answer = await fetch(path, { signal: AbortSignal.timeout(30000) });
      for (const [id, html] of Object.entries(await answer.json())) {
        if (shown[id] !== html) replace(document.getElementById(id), (shown[id] = html));
      }
      failing.delete(path);
    }
  } catch {
    failing.add(path);
  }
  document.getElementById("stale").hidden = !failing.size;
  setTimeout(keepCurrent, milliseconds, path, milliseconds);
}

function replace(place, html) {
  const scrolled = place.querySelector(".scroll")?.scrollLeft ?? 0;
  place.innerHTML = html;
  place.querySelector(".scroll")?.scrollTo(scrolled, 0);
}

// A click chooses a site, because its row and its curves may not fit on one screen.
document.addEventListener("click", (event) => {
  const site = event.target.closest("[data-site]")?.dataset.site;
  const style = document.getElementById("highlight");
  if (site === undefined) return;
  style.dataset.chosen = style.dataset.chosen === site ? "" : site;
  style.textContent = style.dataset.chosen && `
    [id*="-site-"]:not([id$="-site-${site}"]) { opacity: .25; }
    [id$="-site-${site}"] > path { stroke: #D55E00 !important; stroke-width: 2 !important; }
    .sites tbody tr[data-site="${site}"] { background: #fdeee2; }`;
});

keepCurrent("news", 1000);
keepCurrent("figures", 2000);
