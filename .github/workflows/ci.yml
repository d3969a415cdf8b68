name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 3 * * 1"
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 300
    # The tests need Debian's packages, and some need root.
    container:
      image: rust:1.100-bookworm
      # The tests run in a network namespace, and `test-all` also creates other namespaces and cgroups.
      options: >-
        --init --shm-size 4g --cap-add SYS_ADMIN --cap-add NET_ADMIN
        ${{ (github.ref_type == 'tag' || github.event_name == 'schedule') && '--privileged' || '' }}
    env:
      XDG_CACHE_HOME: /var/cache
    steps:
      - uses: actions/checkout@v7
        with:
          # `tidy` compares the migrations and the recorded releases with their history.
          fetch-depth: 0
          persist-credentials: false
      # The checkout belongs to another user than the container's.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - uses: actions/cache@v6
        with:
          path: /var/cache/forebay-dev
          key: check-${{ matrix.runner }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.ci/setup', '.ci/binaries') }}
      # Releases and the weekly run leave nothing out.
      - run: .ci/run ${{ (github.ref_type == 'tag' || github.event_name == 'schedule') && 'test-all' || 'check' }}

  # A release publishes these artifacts, so the job uses no cache.
  dist:
    name: dist (${{ matrix.platform }})
    strategy:
      fail-fast: false
      matrix:
        include:
          # The container has the oldest glibc that the binaries support.
          - { platform: linux-x64, runner: ubuntu-24.04, container: "almalinux:9" }
          - { platform: linux-arm64, runner: ubuntu-24.04-arm, container: "almalinux:9" }
          - { platform: darwin-x64, runner: macos-15-intel, container: "" }
          - { platform: darwin-arm64, runner: macos-15, container: "" }
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 150
    env:
      GLIBC_MAX: "2.34"
      MACOSX_DEPLOYMENT_TARGET: "13.0"
      REPOSITORY_URL: ${{ github.server_url }}/${{ github.repository }}
    steps:
      - name: Install the compilers
        if: matrix.container
        run: >-
          dnf install --assumeyes --enablerepo crb
          clang clang-devel findutils gcc-c++ git gzip libstdc++-static make openssl procps-ng tar
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-node@v7
        with:
          node-version: 26
          package-manager-cache: false
      - name: Install Rust
        shell: bash
        run: |
          if ! command -v rustup; then
            curl --fail --silent --show-error https://sh.rustup.rs | sh -s -- -y --default-toolchain none
            export PATH=$HOME/.cargo/bin:$PATH
            echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
          fi
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --target wasm32-wasip1
          rustup default "$version"
      - run: make dist && tests/deploy/packages/run target/dist
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.platform }}
          path: target/dist/forebay-*${{ matrix.platform }}*
          if-no-files-found: error
      - name: Upload the launcher and the SDK, which are the same on all platforms
        if: matrix.platform == 'linux-x64'
        uses: actions/upload-artifact@v7
        with:
          name: dist-any
          path: |
            target/dist/forebay-[0-9]*.tgz
            target/dist/forebay-sdk-*.tgz
          if-no-files-found: error

  image:
    name: image (${{ matrix.platform }})
    needs: dist
    strategy:
      fail-fast: false
      matrix:
        include:
          - { platform: linux-x64, runner: ubuntu-24.04 }
          - { platform: linux-arm64, runner: ubuntu-24.04-arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    env:
      PLATFORM: ${{ matrix.platform }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: dist-${{ matrix.platform }}
          path: target/dist
      - name: Build the image from the archive
        run: |
          mkdir target/archive
          tar -xzf target/dist/*.tar.gz --strip-components 1 -C target/archive
          docker build --file host/deploy/Containerfile --build-context archive=target/archive \
            --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
            --label "org.opencontainers.image.revision=$GITHUB_SHA" --tag "forebay:$PLATFORM" .
      - run: docker run --rm "forebay:$PLATFORM" demo
      - run: docker save --output "target/$PLATFORM.tar" "forebay:$PLATFORM"
      - uses: actions/upload-artifact@v7
        with:
          name: image-${{ matrix.platform }}
          path: target/${{ matrix.platform }}.tar
