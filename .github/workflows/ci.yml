# Tests each push, and publishes a release for a tag such as v0.1.0. See docs/internals/publishing.md.
name: CI

on:
  push:
    branches: ["**"]
    tags: ["v*"]
  pull_request:

permissions: {}

# Runs of one branch or tag take turns. A newer push cancels only those of a pull request.
concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: Test
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        # The upgrade test builds the previous release.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: { environment-name: ci, create-args: python=3.15 nodejs=26 openjdk=25 maven }
      - run: echo "$MAMBA_ROOT_PREFIX/envs/ci/bin" >> "$GITHUB_PATH"
      - run: .github/install-rust
      - run: sudo apt-get update && sudo apt-get install --yes debian-archive-keyring
      - run: make verify

  macos:
    name: Try macOS
    runs-on: macos-15
    timeout-minutes: 60
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: { environment-name: ci, create-args: python=3.15 nodejs=26 }
      - run: echo "$MAMBA_ROOT_PREFIX/envs/ci/bin" >> "$GITHUB_PATH"
      - run: .github/install-rust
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
    name: Build the release
    if: github.ref_type == 'tag'
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: { environment-name: ci, create-args: python=3.15 nodejs=26 openjdk=25 maven }
      - run: echo "$MAMBA_ROOT_PREFIX/envs/ci/bin" >> "$GITHUB_PATH"
      - run: .github/install-rust
      - name: Check that the tag is the version
        run: grep --max-count=1 '^version = ' Cargo.toml | grep --fixed-strings "\"${GITHUB_REF_NAME#v}\""
      - run: sudo make test-deps
      # If this failed in `make release`, it would build the standard library with unstable options.
      - run: rustup target add aarch64-unknown-linux-gnu
      - run: make release
      - run: tests/with-python pytest tests/system/python/test_dist.py
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with: { name: dist, path: dist }

  # The build runs the code of dependencies, so it may not sign.
  attest:
    name: Attest the files
    needs: [test, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      id-token: write # signs the attestation
      attestations: write # stores it
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with: { subject-path: dist/* }

  # One job for each place, so that each has only its permissions, and you can repeat one that has failed.
  github:
    name: Publish on GitHub
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: write # creates the release
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - run: |
          changelog=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md
          gh release create "$GITHUB_REF_NAME" dist/* --repo "$GITHUB_REPOSITORY" --verify-tag --notes "See the [changelog]($changelog)."
        env:
          GH_TOKEN: ${{ github.token }}

  image:
    name: Publish the image
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: read
      packages: write # pushes the image
      id-token: write # signs the attestation
      attestations: write # stores it
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - uses: docker/setup-qemu-action@96fe6ef7f33517b61c61be40b68a1882f3264fb8 # v4.2.0
        with: { cache-image: false }
      - uses: docker/setup-buildx-action@37fe631027851001ddb9b187196cc803df7f5f0e # v4.3.0
        with: { cache-binary: false }
      - id: push
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}
          for names in x86_64:amd64 aarch64:arm64; do
            tar --extract --file "dist/rushkv-${GITHUB_REF_NAME#v}-linux-${names%:*}.tar.gz" --one-top-level="prebuilt/${names#*:}" \
              --strip-components=2 --wildcards '*/bin/*'
          done
          cp dist/rushkv-*-licenses.txt THIRD-PARTY-LICENSES
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx build --target prebuilt --platform linux/amd64,linux/arm64 --tag "$image:${GITHUB_REF_NAME#v}" \
            --metadata-file image.json --push .
          echo "name=$image" >>"$GITHUB_OUTPUT"
          echo "digest=$(jq --raw-output '."containerimage.digest"' image.json)" >>"$GITHUB_OUTPUT"
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false

  etcd-image:
    name: Publish the image of the gateway for etcd
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: read
      packages: write # pushes the image
      id-token: write # signs the attestation
      attestations: write # stores it
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - uses: docker/setup-qemu-action@96fe6ef7f33517b61c61be40b68a1882f3264fb8 # v4.2.0
        with: { cache-image: false }
      - uses: docker/setup-buildx-action@37fe631027851001ddb9b187196cc803df7f5f0e # v4.3.0
        with: { cache-binary: false }
      - id: push
        run: |
          image=ghcr.io/${GITHUB_REPOSITORY,,}-etcd
          for names in x86_64:amd64 aarch64:arm64; do
            tar --extract --file "dist/rushkv-etcd-${GITHUB_REF_NAME#v}-linux-${names%:*}.tar.gz" \
              --one-top-level="prebuilt/${names#*:}" --strip-components=1
          done
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          docker buildx build --file gateways/etcd/packaging/Dockerfile --platform linux/amd64,linux/arm64 --tag "$image:${GITHUB_REF_NAME#v}" \
            --metadata-file image.json --push .
          echo "name=$image" >>"$GITHUB_OUTPUT"
          echo "digest=$(jq --raw-output '."containerimage.digest"' image.json)" >>"$GITHUB_OUTPUT"
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false

  go:
    name: Tag the Go module
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: write # creates the tag
    steps:
      - run: gh api "repos/$GITHUB_REPOSITORY/git/refs" --raw-field "ref=refs/tags/clients/go/$GITHUB_REF_NAME" --raw-field "sha=$GITHUB_SHA"
        env:
          GH_TOKEN: ${{ github.token }}

  pypi:
    name: Publish on PyPI
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      id-token: write # identifies the trusted publisher
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { name: dist, path: dist }
      - run: pipx run twine==7.0.0 upload --non-interactive dist/*.whl

  crates:
    name: Publish on crates.io
    needs: attest
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    environment: release
    permissions:
      contents: read
      id-token: write # signs the attestation
      attestations: write # stores it
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      # `make release` has built the crates. Here, the build scripts of dependencies would see the credentials.
      - run: cargo package --locked --no-verify --package=rushkv{,-base,-client,-protocol,-raft,-state,-storage,-tools}
      - uses: actions/attest@1e69f48acb82d1966a394da916b4c1698aa569d6 # v4.2.2
        with: { subject-path: target/package/*.crate }
      # A trusted publisher can't create a crate, so this needs a token.
      - run: cargo publish --locked --workspace --no-verify
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
