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
      - uses: actions/checkout@v5
        # The releases are built from their commits.
        with: {persist-credentials: false, fetch-depth: 0}
      - run: rustup toolchain install 1.95 --profile default && rustup default 1.95
      - name: Let the checks download tools and make namespaces
        run: sudo apt-get update && sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/run

  release:
    if: github.ref_type == 'tag'
    needs: check
    runs-on: ubuntu-24.04
    # A binary that is built with this older glibc runs on more systems.
    container: rust:1.95-bookworm
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - run: |
          mkdir release && cd release
          ../.ci/sbom >tollkeeper.cdx.json
          ../deploy/package
      - uses: actions/upload-artifact@v5
        with: {name: tollkeeper, path: release}
