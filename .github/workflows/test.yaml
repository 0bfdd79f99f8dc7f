# Runs `make lint test core smoke FULL=1` for every pull request, push to main and release.
name: test
on:
  pull_request:
  push:
    branches: [main]
  workflow_call:
permissions:
  contents: read
concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
      - run: integration/scripts/setup lint
      - uses: ./.github/actions/make
        with: {arguments: lint test core smoke FULL=1}
