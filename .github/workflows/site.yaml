# Publishes the documentation of the main branch to GitHub Pages.
name: site
on:
  push:
    branches: [main]
permissions: {contents: read, pages: write, id-token: write}
concurrency: site

jobs:
  publish:
    runs-on: ubuntu-24.04
    environment: github-pages
    steps:
      - uses: actions/checkout@v5
      - run: make site
      - uses: actions/upload-pages-artifact@v4
        with: {path: target/site}
      - uses: actions/deploy-pages@v4
