// Launches the locally installed Chromium in headless mode.
import { execSync } from "node:child_process";
import { chromium } from "playwright-core";

export function launchChromium() {
  return chromium.launch({ executablePath: execSync("command -v chromium").toString().trim() });
}
