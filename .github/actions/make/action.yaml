name: make
description: Runs make as root, which the lab requires, with the Rust and Go toolchains.
inputs:
  arguments:
    description: The targets and variables for make.
    required: true
runs:
  using: composite
  steps:
    # A first build of the lab needs about 15 GB. A running lab needs another 5 GiB, and 5% of the file system.
    - name: Free up disk space
      if: runner.environment == 'github-hosted'
      shell: bash
      run: |
        free=$(df --block-size=1GB --output=avail . | tail -n 1)
        ((free >= 40)) || sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/hostedtoolcache/CodeQL
        df --human-readable .
    - uses: ./.github/actions/rust
    - uses: actions/setup-go@v6
      with: {go-version: stable, cache: false}
    - uses: mamba-org/setup-micromamba@v2
      with: {init-shell: none}
    - shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
      run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" make $ARGUMENTS
