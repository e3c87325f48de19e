name: CI
on:
  pull_request:
  push:
    branches: [main]
    tags: ["v*"]
permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        # The releases are built from their commits.
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: ./.github/actions/tools
      - run: .ci/run
        env:
          TOLLKEEPER_CI_STRICT: 1
      - uses: actions/upload-artifact@v7
        with: {name: site, path: target/site, if-no-files-found: error}

  platform:
    strategy:
      fail-fast: false
      matrix:
        include:
          # A binary that is built with this older glibc runs on more systems.
          - {name: linux-x86_64, runner: ubuntu-24.04, container: "rust:1.100-bookworm"}
          - {name: linux-aarch64, runner: ubuntu-24.04-arm, container: "rust:1.100-bookworm"}
          - {name: macos-x86_64, runner: macos-15-intel}
          - {name: macos-arm64, runner: macos-15}
    runs-on: ${{ matrix.runner }}
    container: ${{ matrix.container }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: actions/setup-node@v7
        with: {node-version: 26}
      # Threads race here on the real CPU.
      - run: cargo test --locked --package tollkeeper-engine --package tollkeeper-policy
      - if: runner.os == 'Linux'
        run: |
          rustup component add llvm-tools
          program=$(deploy/build-profiled)
          install -D "$program" target/dist/tollkeeper
      # macOS is only for development.
      - if: runner.os == 'macOS'
        run: cargo build --profile dist --locked
      - run: tests/transcript target/dist/tollkeeper tests/smoke.md docs/start/tutorial.md
      - run: deploy/tests/first-steps target/dist/tollkeeper
      # A .deb is made where its program runs.
      - if: matrix.container
        run: cd target/dist && ../../deploy/debian/build tollkeeper
      - uses: actions/upload-artifact@v7
        with:
          name: program-${{ matrix.name }}
          path: |
            target/dist/tollkeeper
            target/dist/*.deb

  release:
    if: github.ref_type == 'tag'
    needs: [check, platform]
    runs-on: ubuntu-24.04
    container: rust:1.100-bookworm
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false}
      - uses: actions/setup-python@v7
        with: {python-version-file: .python-version}
      - uses: actions/download-artifact@v8
        with: {pattern: program-*, path: programs}
      - uses: actions/download-artifact@v8
        with: {name: site, path: tollkeeper-manual}
      - run: |
          chmod +x programs/*/tollkeeper
          mkdir release && cd release
          cp ../programs/*/*.deb .
          tar -czf tollkeeper-manual.tar.gz -C .. tollkeeper-manual
          ../.ci/sbom >tollkeeper.cdx.json
          ../deploy/package ../programs/*/tollkeeper
      - uses: actions/upload-artifact@v7
        with: {name: tollkeeper, path: release}
