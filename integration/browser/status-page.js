// Usage: node status-page.js URL DIRECTORY
// Tests the status page in a browser. Saves screenshots at three widths in DIRECTORY, and prints the
// accessibility tree.
import assert from "node:assert/strict";
import axe from "axe-core";
import { launchChromium } from "./chromium.js";

const [url, directory] = process.argv.slice(2);
const SCREENS = [["phone", 320, "light"], ["tablet", 768, "dark"], ["desktop", 1200, "light"]];

async function checkLayoutAndAccessibility(page, [name, width, colorScheme]) {
  await page.setViewportSize({ width, height: 800 });
  await page.emulateMedia({ colorScheme });
  assert.equal(await page.evaluate(() => document.documentElement.scrollWidth), width, `${name}: the page scrolls horizontally`);
  await page.evaluate(axe.source);
  const { violations } = await page.evaluate(() => axe.run());
  assert.deepEqual(violations.map((found) => `${found.help}: ${found.nodes[0].html}`), [], name);
  await page.screenshot({ path: `${directory}/status-${name}.png`, fullPage: true, caret: "initial" });
}

async function checkKeyboardNavigation(page) {
  await page.keyboard.press("Tab");
  await page.keyboard.press("Space");
  assert.equal(await page.getByLabel("Auto-refresh").isChecked(), false);
  await page.keyboard.press("Space");
  for (const name of await page.getByRole("link").allTextContents()) {
    await page.keyboard.press("Tab");
    assert.equal(await page.locator(":focus-visible").textContent(), name);
  }
  const generatedAt = await page.locator("#generated-at").textContent();
  await page.locator("#generated-at", { hasNotText: generatedAt }).waitFor();
  // The focus must survive the automatic refresh.
  await page.keyboard.press("Enter");
  await page.locator("#history:target").waitFor();
}

async function checkStaleWarning(page) {
  const warning = page.getByRole("alert").filter({ hasText: "out of date" });
  await page.context().setOffline(true);
  await warning.waitFor();
  await page.context().setOffline(false);
  await warning.waitFor({ state: "detached" });
}

const browser = await launchChromium();
const page = await browser.newPage();
page.setDefaultTimeout(120000);
const errors = [];
page.on("request", (request) => request.url().startsWith(url) || errors.push(`the page loads the external resource ${request.url()}`));
page.on("pageerror", (error) => errors.push(error.message));
assert.equal((await page.goto(url)).status(), 200);
for (const screen of SCREENS) await checkLayoutAndAccessibility(page, screen);
console.log(await page.getByRole("main").ariaSnapshot());
await checkKeyboardNavigation(page);
await checkStaleWarning(page);
assert.deepEqual(errors, []);
await browser.close();
