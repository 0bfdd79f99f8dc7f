# Runs all of `make e2e` and `make vm` every night with the k3s stand-in. The core suite and the e2e tests that support a real k3s also run with a k3s release.
# The workflow also runs new episodes of the simulation, and checks the dependencies for known vulnerabilities.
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
          - advisories
          - lint-fuzz
          - faults FILTER=apply
          - faults FILTER=--skip=apply
          - vm
          - e2e SHARD=1/4
          - e2e SHARD=2/4
          - e2e SHARD=3/4
          - e2e SHARD=4/4
          - core SMARTUP_LAB_OLDEST_KUBERNETES=1
          - e2e SMARTUP_LAB_K3S=v1.37.1+k3s1
          - core SMARTUP_LAB_K3S=v1.36.5+k3s1 SMARTUP_LAB_K3S_UPGRADE=v1.37.1+k3s1
          - e2e PROFILE=e2e FILTER=variant_endpoint SMARTUP_LAB_K3S=v1.36.5+k3s1
          # The runner has no lab cache, so these tests use today's packages of Debian testing.
          - e2e PROFILE=e2e FILTER=newest SMARTUP_LAB_K3S=v1.36.5+k3s1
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

  episodes:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      # Each run starts with seeds that no earlier run has used.
      - uses: ./.github/actions/make
        with: {arguments: "episodes EPISODES=2000 SEED=${{ github.run_number }}000000"}
      - if: ${{ failure() }}
        uses: actions/upload-artifact@v5
        with:
          name: episodes
          path: target/tmp/episodes

  cloud-image:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Ubuntu 22.04
            url: https://cloud-images.ubuntu.com/releases/jammy/release/ubuntu-22.04-server-cloudimg-amd64.img
          - name: Ubuntu 24.04
            url: https://cloud-images.ubuntu.com/releases/noble/release/ubuntu-24.04-server-cloudimg-amd64.img
          - name: Rocky Linux 9
            url: https://dl.rockylinux.org/pub/rocky/9/images/x86_64/Rocky-9-GenericCloud-Base.latest.x86_64.qcow2
    steps:
      - uses: actions/checkout@v5
      - run: curl -fsSL --retry 3 -o "$RUNNER_TEMP/cloud-image" "${{ matrix.url }}"
      - uses: ./.github/actions/make
        with: {arguments: "vm SMARTUP_VM_IMAGE=${{ runner.temp }}/cloud-image"}
