# Runs all of `make e2e` and `make vm` every night with the k3s stand-in. The core suite and the e2e tests that support a real k3s also run with a k3s release.
name: nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  e2e:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        arguments:
          - lint-fuzz
          - faults FILTER=apply
          - faults FILTER=--skip=apply
          - vm
          - e2e SHARD=1/4
          - e2e SHARD=2/4
          - e2e SHARD=3/4
          - e2e SHARD=4/4
          - e2e SMARTUP_LAB_K3S=v1.37.1+k3s1
          - core SMARTUP_LAB_K3S=v1.36.5+k3s1 SMARTUP_LAB_K3S_UPGRADE=v1.37.1+k3s1
          - e2e PROFILE=e2e FILTER=variant_endpoint SMARTUP_LAB_K3S=v1.36.5+k3s1 SMARTUP_LAB_K3S_UPGRADE=v1.37.1+k3s1
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/make
        with: {arguments: "${{ matrix.arguments }}"}
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: junit-${{ strategy.job-index }}
          path: target/nextest/*/junit.xml
          if-no-files-found: ignore
