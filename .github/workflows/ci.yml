name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
    - cron: "17 4 * * 1" # with unpinned packages, and the newest agent frameworks
  workflow_dispatch:
    inputs:
      full:
        description: Run all tests instead of those for each commit
        type: boolean
        default: true
      unpinned:
        description: Install the newest Python packages instead of the pinned ones, and test the newest agent frameworks
        type: boolean

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  test:
    name: ${{ (github.event.schedule == '17 4 * * 1' || inputs.unpinned) && 'unpinned' || 'pinned' }}
    # This image includes Chromium, which Ubuntu's own packages offer only as a snap.
    runs-on: ubuntu-24.04
    timeout-minutes: 90 # ends a run that hangs; the budget is in CONTRIBUTING.md
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests extract the released builds from git
          persist-credentials: false
      # With the SDK's other Python versions on PATH, .ci/run needs no micromamba. The last version is the default.
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.13
            3.14
            3.15
          cache: pip
          cache-dependency-path: ops/pinned*.txt
      - uses: actions/setup-node@v5
        with:
          node-version: 26
          cache: npm
          cache-dependency-path: sdk/typescript/package-lock.json
      - run: .ci/run ${{ (github.event_name == 'schedule' || github.ref_type == 'tag' || inputs.full) && '--full' || '' }}
        env:
          UNPINNED: ${{ (github.event.schedule == '17 4 * * 1' || inputs.unpinned) && '1' || '' }}

  frameworks:
    if: github.event.schedule == '17 4 * * 1' || inputs.unpinned
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: |
            3.13
            3.15
      - uses: actions/setup-node@v5
        with:
          node-version: 26
      - run: make test-frameworks
