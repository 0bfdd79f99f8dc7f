name: make
description: Runs make as root, which the lab requires, with the Rust and Go toolchains.
inputs:
  arguments:
    description: The targets and variables for make.
    required: true
runs:
  using: composite
  steps:
    - uses: ./.github/actions/rust
    - uses: actions/setup-go@v6
      with: {go-version: stable, cache: false}
    - uses: mamba-org/setup-micromamba@v2
      with: {init-shell: none}
    - shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
      run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" make $ARGUMENTS
