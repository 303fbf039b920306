name: Toolchain
description: Installs the Rust version of Cargo.toml, and micromamba for the other tools

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        version=$(sed -n 's/^rust-version = "\(.*\)"/\1/p' Cargo.toml)
        rustup toolchain install "$version" --profile default
        rustup default "$version"
    - uses: mamba-org/setup-micromamba@v2
