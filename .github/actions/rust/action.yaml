name: rust
description: Selects a fixed Rust version, because each new version of Clippy adds warnings.
runs:
  using: composite
  steps:
    - shell: bash
      env: {VERSION: 1.100.1}
      run: |
        rustup toolchain install "$VERSION" --profile minimal --component clippy,rustfmt --no-self-update
        rustup default "$VERSION"
