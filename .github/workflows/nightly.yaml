# Runs all of `make e2e` and `make vm` every night with the k3s stand-in. The core suite and the e2e tests that support a real k3s also run with a k3s release.
# The workflow also patches kubeadm clusters, five cloud images and a release of RKE2, runs new episodes of the simulation,
# and checks the dependencies for known vulnerabilities.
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
          - long
          - faults FILTER=apply
          - faults FILTER=--skip=apply
          - vm
          - vm-arm64
          - kubeadm SUITES=all
          - kubeadm SUITES=quorum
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
      # The e2e tests build the commits of the earlier formats.
      - uses: actions/checkout@v5
        with: {fetch-depth: 0}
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
      # A passing run also has failed episodes.
      - if: ${{ !cancelled() }}
        uses: actions/upload-artifact@v5
        with:
          name: episodes
          path: target/tmp/episodes

  # The images are old enough to lack security fixes and the newest kernel. Ubuntu redirects an old address to its archive, without TLS.
  cloud-image:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: Ubuntu 22.04
            url: https://cloud-images.ubuntu.com/releases/jammy/release-20261020/ubuntu-22.04-server-cloudimg-amd64.img
            checksum: sha256:2099e63da0b822ef8e05e3d596c1b402eaaae658fc08ab919cb8495bfcdc488b
          - name: Ubuntu 24.04
            url: https://cloud-images.ubuntu.com/releases/noble/release-20261017/ubuntu-24.04-server-cloudimg-amd64.img
            checksum: sha256:04e8f2461a16a44e78a370284471f29616cdd9baf1893df25807b71f985b6c94
          - name: RKE2 on Ubuntu 24.04
            url: https://cloud-images.ubuntu.com/releases/noble/release-20261017/ubuntu-24.04-server-cloudimg-amd64.img
            checksum: sha256:04e8f2461a16a44e78a370284471f29616cdd9baf1893df25807b71f985b6c94
            arguments: FILTER=a_cloud_image_gets_its_fixes SMARTUP_VM_RKE2=v1.36.2+rke2r1
          - name: Ubuntu 26.04
            url: https://cloud-images.ubuntu.com/releases/resolute/release-20261016/ubuntu-26.04-server-cloudimg-amd64.img
            checksum: sha256:5645d0318ad21f643ebb1ac4567514620e9893380b07b0201fda163baa5b7eb5
          - name: Debian 13
            url: https://cloud.debian.org/images/cloud/trixie/20261026-2643/debian-13-genericcloud-amd64-20261026-2643.qcow2
            checksum: sha512:3ace18e33bdd036edb49d1f79342bd01d2ab980e35194edb0b410435cd543538d286a0bd13bbb0835f7862306e3d385ce2f6a70d8ecf0bd961111166adbc1b8e
          - name: Rocky Linux 9
            url: https://dl.rockylinux.org/vault/rocky/9.7/images/x86_64/Rocky-9-GenericCloud-Base-9.7-20251123.2.x86_64.qcow2
            checksum: sha256:15d81d3434b298142b2fdd8fb54aef2662684db5c082cc191c3c79762ed6360c
    steps:
      - uses: actions/checkout@v5
      - name: Download the image
        env:
          URL: ${{ matrix.url }}
          CHECKSUM: ${{ matrix.checksum }}
        run: |
          curl -fsSL --retry 3 -o "$RUNNER_TEMP/cloud-image" "$URL"
          echo "${CHECKSUM#*:}  $RUNNER_TEMP/cloud-image" | "${CHECKSUM%%:*}sum" --check --strict
      - uses: ./.github/actions/make
        with: {arguments: "vm SMARTUP_VM_IMAGE=${{ runner.temp }}/cloud-image ${{ matrix.arguments }}"}
