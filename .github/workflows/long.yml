name: Long checks
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read

jobs:
  long:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        part: [bugs, campaign, shares, outages, totals, bills, plans, seats, laws, assertions, chaos, ledger, lifecycle, upgrades, guards, ignored, redis, dist, package, recipes, fuzz]
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false, fetch-depth: 0}
      - run: rustup toolchain install 1.95 --profile default && rustup default 1.95
      - name: Let the checks download tools and make namespaces
        run: |
          sudo apt-get update && sudo apt-get install -y libfaketime
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: .ci/long ${{ matrix.part }}
        env:
          TOLLKEEPER_FUZZ_SECONDS: 120
          TOLLKEEPER_FUZZ_SANITIZER: address
