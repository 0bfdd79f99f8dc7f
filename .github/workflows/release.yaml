# Publishes a signed release, the operator image and the Helm chart for a tag such as v1.2.3. See
# docs/development/releases.md.
name: release
on:
  push:
    tags: ["v*"]
permissions:
  contents: read

jobs:
  prepare:
    runs-on: ubuntu-24.04
    outputs:
      registry: ${{ steps.names.outputs.registry }}
    steps:
      - name: Check that the signing key is set
        env: {HAS_KEY: "${{ secrets.RELEASE_KEY != '' }}"}
        run: test "$HAS_KEY" = true || { echo "the secret RELEASE_KEY is not set" >&2; exit 1; }
      # Image names must be lowercase.
      - id: names
        run: echo "registry=ghcr.io/${GITHUB_REPOSITORY_OWNER,,}" >> "$GITHUB_OUTPUT"

  test:
    needs: [prepare]
    uses: ./.github/workflows/test.yaml

  build:
    needs: [prepare]
    env:
      RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/${{ github.ref_name }}
      IMAGE: ${{ needs.prepare.outputs.registry }}/smartup-operator:${{ github.ref_name }}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/rust
      - uses: actions/setup-go@v6
        with: {go-version: stable, cache: false}
      - name: Check that the tag matches the crate version
        run: test "v$(cargo pkgid --locked -p smartup | sed 's/.*[@#]//')" = "$GITHUB_REF_NAME"
      - run: sudo apt-get update && sudo apt-get install --yes gcc-aarch64-linux-gnu
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: make dist ARCHES="x86_64 aarch64"
      - uses: actions/upload-artifact@v5
        with: {name: dist, path: target/dist, if-no-files-found: error}

  # The publish job packs this client with the Linux binaries. If this job fails, the release has no macOS client.
  macos:
    needs: [prepare]
    continue-on-error: true
    timeout-minutes: 60
    env:
      SMARTUP_RELEASE_IMAGE: ${{ needs.prepare.outputs.registry }}/smartup-operator:${{ github.ref_name }}
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/rust
      - run: cargo build --locked --release --target aarch64-apple-darwin -p smartup
      - run: cp target/aarch64-apple-darwin/release/smartup .
      - run: ./smartup config example > cluster.yaml && ./smartup config validate -f cluster.yaml
      - uses: actions/upload-artifact@v5
        with: {name: macos-client, path: smartup, if-no-files-found: error}

  # Each image is built on a runner of the same architecture, which also verifies that the binary runs there.
  image:
    needs: [prepare, build, test]
    env:
      IMAGE: ${{ needs.prepare.outputs.registry }}/smartup-operator:${{ github.ref_name }}
    permissions: {contents: read, packages: write}
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, arch: x86_64}
          - {runner: ubuntu-24.04-arm, arch: aarch64}
    runs-on: ${{ matrix.runner }}
    steps:
      - uses: actions/download-artifact@v6
        with: {name: dist}
      - run: tar --extract --strip-components 1 --file smartup-*-${{ matrix.arch }}.tar.gz
      - run: ./smartup config example > cluster.yaml && ./smartup config validate -f cluster.yaml
      - run: echo "${{ github.token }}" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
      - name: Push the operator image
        run: |
          ./smartup operator image image.tar
          loaded=$(docker load --quiet --input image.tar | sed 's/^Loaded image: //')
          docker tag "$loaded" "$IMAGE-${{ matrix.arch }}"
          docker push "$IMAGE-${{ matrix.arch }}"

  publish:
    needs: [prepare, image, macos]
    env:
      IMAGE: ${{ needs.prepare.outputs.registry }}/smartup-operator:${{ github.ref_name }}
    runs-on: ubuntu-24.04
    permissions: {contents: write, packages: write}
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v6
        with: {name: dist, path: dist}
      - uses: actions/download-artifact@v6
        with: {pattern: macos-client, path: macos-client, merge-multiple: true}
      - if: ${{ hashFiles('macos-client/smartup') != '' }}
        run: deploy/package/pack-macos macos-client/smartup dist
      - name: Sign the release artifacts
        env: {RELEASE_KEY: "${{ secrets.RELEASE_KEY }}"}
        run: |
          key=$(mktemp)
          trap 'rm -f "$key"' EXIT
          printf '%s\n' "$RELEASE_KEY" > "$key"
          SIGNING_KEY=$key .ci/sign dist
      - run: echo "${{ github.token }}" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
      - run: docker buildx imagetools create --tag "$IMAGE" "$IMAGE-x86_64" "$IMAGE-aarch64"
      - run: helm push dist/smartup-operator-*.tgz "oci://${IMAGE%/*}/charts"
      - name: Check that the image and the chart are public
        run: |
          docker logout ghcr.io
          docker manifest inspect "$IMAGE" > /dev/null
          helm show chart "oci://${IMAGE%/*}/charts/smartup-operator" --version "${GITHUB_REF_NAME#v}"
      - name: Publish the release
        env: {GH_TOKEN: "${{ github.token }}"}
        run: |
          version=${GITHUB_REF_NAME#v}
          printf '```sh\ncurl -fsSL %s/install.sh | sh\n```\n' "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME" > notes.md
          sed -n "/^## ${version//./\\.}\b/,/^## /{/^## /d;p}" CHANGELOG.md >> notes.md
          case $version in *-*) prerelease=true ;; *) prerelease=false ;; esac
          gh release create "$GITHUB_REF_NAME" --verify-tag --prerelease=$prerelease --title "smartup $version" --notes-file notes.md dist/*
