// node site.js FOLDER: the documentation's search finds what people look for.
import { pathToFileURL } from "node:url";
import { launchChromium } from "./chromium.js";

const browser = await launchChromium();
const page = await browser.newPage();
for (const [words, found] of [["witness", "usage/witness"], ["soakTime", "reference/api"], ["grafana", "usage/monitoring"]]) {
  await page.goto(`${pathToFileURL(process.argv[2])}/index.html?search=${words}`);
  await page.locator(`#mdbook-searchresults a[href*="${found}.html"]`).first().waitFor();
}
await browser.close();
