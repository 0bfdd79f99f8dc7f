// Usage: node site.js DIRECTORY
// Checks that the search of the documentation site finds the right pages.
import assert from "node:assert/strict";
import { pathToFileURL } from "node:url";
import { launchChromium } from "./chromium.js";

// The page must be among the results for the term.
const EXPECTED_RESULTS = {
  witness: "guides/setup/witness",
  soakTime: "reference/api",
  grafana: "guides/operations/monitoring",
};

// The page must be the first result for the term.
const EXPECTED_FIRST_RESULTS = {
  expired: "guides/operations/certificates",
  downtime: "concepts/high-availability",
  rollback: "guides/updates/upgrade",
  "air-gap": "guides/setup/air-gap",
  backup: "guides/operations/backup",
  idempotent: "guides/setup/apply",
  troubleshooting: "guides/operations/troubleshooting",
  "high availability": "concepts/high-availability",
  requirements: "getting-started/requirements",
  "split brain": "concepts/high-availability",
  6443: "concepts/k3s-differences",
};

// Returns the page of each search result, best match first.
async function search(page, term) {
  const input = page.locator("#mdbook-searchbar");
  await input.fill(term);
  // mdBook searches on keyup.
  await input.dispatchEvent("keyup");
  await page.locator("#mdbook-searchresults-header", { hasText: term }).waitFor({ state: "attached" });
  const paths = await page.locator("#mdbook-searchresults a").evaluateAll((links) => links.map((link) => link.pathname));
  return paths.map((path) => path.replace(/^.*\/docs\/|\.html$/g, ""));
}

const browser = await launchChromium();
const page = await browser.newPage();
page.setDefaultTimeout(120000);
await page.goto(`${pathToFileURL(process.argv[2])}/index.html?search=smartup`);
for (const [term, expected] of Object.entries(EXPECTED_RESULTS)) {
  const results = await search(page, term);
  assert.ok(results.includes(expected), `the search for "${term}" does not find ${expected}: ${results.join(", ")}`);
}
const firstResults = {};
for (const term of Object.keys(EXPECTED_FIRST_RESULTS)) [firstResults[term]] = await search(page, term);
assert.deepEqual(firstResults, EXPECTED_FIRST_RESULTS);
await browser.close();
