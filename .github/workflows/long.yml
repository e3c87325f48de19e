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
        part: [bugs, rules, models, campaign, shares, outages, totals, bills, plans, early, priorities, replace, connections, waits, properties, assertions, chaos, ledger, lifecycle, differential, gateway-cases, ignored, clients, redis, speed, dist, package, recipes, litellm, languages, fuzz]
    steps:
      - uses: actions/checkout@v7
        with: {persist-credentials: false, fetch-depth: 0}
      - uses: ./.github/actions/tools
      - run: .ci/long ${{ matrix.part }}
        env:
          TOLLKEEPER_CI_STRICT: 1
          TOLLKEEPER_FUZZ_SECONDS: 120
          TOLLKEEPER_FUZZ_SANITIZER: address
