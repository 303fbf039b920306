# Tests each push, and publishes a release for a tag such as v0.1.0. See docs/internals/publishing.md.
name: CI

on:
  push:
    branches: ["**"]
    tags: ["v*"]
  pull_request:

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/toolchain
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - run: .ci/run

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/toolchain
      - run: make build MODE=dev
      - run: cargo test --locked --no-run
      - run: python3 -m venv venv && venv/bin/pip install ./clients/python
      - name: Use a cluster
        run: |
          ./run_cluster.sh &
          ./rushkv-cli --timeout 60s put greeting hello
          ./rushkv-cli lock report -- echo "only one at a time"
          venv/bin/python -c 'import rushkv; assert rushkv.connect().get("greeting") == b"hello"'
          kill $! && wait

  build:
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/toolchain
      - name: Check that the tag is the version
        run: grep --max-count=1 '^version = ' Cargo.toml | grep --fixed-strings "\"${GITHUB_REF_NAME#v}\""
      - run: sudo make test-deps
      # If this failed in `make release`, it would build the standard library with unstable options.
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: make release
      - run: tests/with-python pytest tests/system/python/test_dist.py
      - uses: actions/upload-artifact@v4
        with: { name: dist, path: dist }

  # One job for each place, so that you can repeat one that has failed without the others.
  publish:
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    strategy:
      fail-fast: false
      matrix:
        place: [github, image, go, pypi, crates]
    permissions:
      contents: write
      packages: write
      id-token: write
    steps:
      - uses: actions/checkout@v5
      - uses: actions/download-artifact@v5
        with: { name: dist, path: dist }

      - if: matrix.place == 'github'
        run: |
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --verify-tag --notes "See the [changelog]($changelog)."
        env:
          GH_TOKEN: ${{ github.token }}

      - if: matrix.place == 'image'
        uses: docker/setup-qemu-action@v3
      - if: matrix.place == 'image'
        uses: docker/setup-buildx-action@v3
      - if: matrix.place == 'image'
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}
          for names in x86_64:amd64 aarch64:arm64; do
            tar --extract --file dist/rushkv-*-linux-"${names%:*}".tar.gz --one-top-level="prebuilt/${names#*:}" \
              --strip-components=2 --wildcards '*/bin/*'
          done
          cp dist/rushkv-*-licenses.txt THIRD-PARTY-LICENSES
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx build --target prebuilt --platform linux/amd64,linux/arm64 --tag "$image" --push .
        env:
          GH_TOKEN: ${{ github.token }}

      - if: matrix.place == 'go'
        run: git push origin "HEAD:refs/tags/clients/go/$GITHUB_REF_NAME"

      - if: matrix.place == 'pypi'
        run: mkdir wheels && cp dist/*.whl wheels
      - if: matrix.place == 'pypi'
        uses: pypa/gh-action-pypi-publish@release/v1
        with: { packages-dir: wheels }

      # `make release` has built the crates. Here, the build scripts of dependencies would see the credentials.
      - if: matrix.place == 'crates'
        run: cargo publish --locked --workspace --no-verify
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
