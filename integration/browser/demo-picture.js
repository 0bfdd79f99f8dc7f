// Usage: node demo-picture.js URL FILE
// Saves the verdict and the update history of the demo's status page as the picture FILE.
import assert from "node:assert/strict";
import { launchChromium } from "./chromium.js";

const [url, path] = process.argv.slice(2);

const browser = await launchChromium();
// The page's content security policy forbids the additional style.
const page = await browser.newPage({ viewport: { width: 1100, height: 200 }, bypassCSP: true });
assert.equal((await page.goto(url)).status(), 200);
await page.addStyleTag({ content: "nav, label, main > section:not(#verdict, #history) { display: none !important; }" });

assert.match(await page.locator("#verdict").innerText(), /No action is needed.*demo-netfilter=2/s);
for (const node of ["h1", "h2", "h3"]) {
  assert.match(await page.locator("#history").innerText(), new RegExp(`^${node}\\s.*packages.*Succeeded`, "m"));
}
await page.screenshot({ path, fullPage: true });
await browser.close();
