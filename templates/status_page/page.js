// Keeps the page up to date. Only what has changed is replaced, so a reader keeps their place.
const INTERVAL_MS = 5000;
const TIMEOUT_MS = 30000;

const follow = document.getElementById("follow");
const stale = document.getElementById("stale");

async function refresh() {
  const answer = await fetch(".", { signal: AbortSignal.timeout(TIMEOUT_MS) }).catch(() => {
    throw new Error("no answer; does smartup ui, or the port-forward, still run?");
  });
  const text = await answer.text();
  if (!answer.ok) throw new Error(text);
  const fresh = new DOMParser().parseFromString(text, "text/html");
  for (const part of fresh.querySelectorAll("[data-live]")) {
    const shown = document.getElementById(part.id);
    if (shown && !shown.isEqualNode(part)) shown.replaceChildren(...part.childNodes);
  }
}

async function poll() {
  if (follow.checked && !document.hidden) {
    const warning = await refresh().then(() => "", (error) => `This page is out of date: ${error.message}`);
    // a screen reader announces each assignment
    if (stale.textContent !== warning) stale.textContent = warning;
  }
  setTimeout(poll, INTERVAL_MS);
}

follow.parentElement.hidden = false;
setTimeout(poll, INTERVAL_MS);
